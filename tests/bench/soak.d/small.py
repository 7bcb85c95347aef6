"""A name server with default settings in a small cgroup."""
import contextlib, os, pathlib, time

import nodes
from visitors import Visitors

LIMIT_MIB = 256
# By default, the memory tier has a quarter of the limit.
IDLE_MAX_MIB, BUSY_MAX_MIB = 64, LIMIT_MIB // 4 + 96
SLOW_CLIENTS = 24


@contextlib.contextmanager
def cgroup():
    """Yields a new cgroup with the memory limit: below this process's with version 1, and at the top with version 2."""
    own = dict(line.split(":")[1:] for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines())
    parent, limit = (f"memory{own['memory']}", "memory.limit_in_bytes") if "memory" in own else ("", "memory.max")
    group = pathlib.Path("/sys/fs/cgroup", parent, f"soak-{os.getpid()}")
    group.mkdir()
    try:
        (group / limit).write_text(str(LIMIT_MIB << 20))
        yield group
    finally:
        group.rmdir()


def run(work, programs, edges, seconds):
    with cgroup() as group, nodes.cluster(work, programs, edges) as cluster:
        cluster.start("sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh")
        edge, visitors = cluster.edges[0], Visitors(cluster)
        nodes.wait_until("the name server responds", cluster.resolve)
        time.sleep(20)
        idle = edge.memory_mib()

        def resolve(_):
            if not cluster.resolve():
                visitors.problems.append("the name server gave no address")
        visitors.repeat(resolve, 2)
        visitors.repeat(lambda rng: visitors.view_page(edge, "www", rng), 3, threads=6)
        visitors.repeat(lambda rng: visitors.view_page(rng.choice(cluster.edges[1:]), "www", rng), 3)
        visitors.repeat(lambda rng: visitors.download(edge, rng, "200k"), 20, threads=SLOW_CLIENTS)
        time.sleep(seconds)
        problems = visitors.finish()
        if edge.process.poll() is not None:
            return [f"the name server ended with status {edge.process.returncode}", *problems]
        peak = edge.memory_mib("VmHWM")
    print(f"resident memory: {idle:.0f} MiB when idle, {peak:.0f} MiB at the peak")
    limits = [("when idle", idle, IDLE_MAX_MIB), ("at the peak", peak, BUSY_MAX_MIB)]
    return problems + [f"more than {most} MiB {when}" for when, mib, most in limits if mib > most]
