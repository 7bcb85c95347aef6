"""What idle edges cost, and whether a cluster of that size works."""
import pathlib, random, signal, statistics, time
from concurrent.futures import ThreadPoolExecutor

import nodes
from visitors import Visitors

MONTH_S, ETHERNET_BYTES = 30 * 86400, 14
# New nodes measure their distances more often, and open their warm links.
SETTLE_S = 75
DNS_MAX_S = 5


def sent_max_gb(edges):
    return 8 if edges <= 3 else 30


def sent_bytes(edges):
    """Returns the bytes that the hosts of these edges have sent. Edges on one host reach each other over loopback."""
    total = 0
    for edge in {edge.host.name: edge for edge in edges}.values():
        is_alone = sum(other.host is edge.host for other in edges) == 1
        for line in pathlib.Path(f"/proc/{edge.process.pid}/net/dev").read_text().splitlines()[2:]:
            device, *counters = line.split()
            if device == "lo:" and is_alone:
                continue  # the edge's probes of its own ports
            total += int(counters[8]) + (ETHERNET_BYTES * int(counters[9]) if device == "wan0:" else 0)
    return total


def false_alarms(cluster):
    lines = (line for node in [cluster.control, *cluster.edges] for line in node.log.read_text().splitlines())
    return sum("node stopped responding" in line for line in lines)


def measure_idle(cluster, seconds):
    edges = cluster.edges
    before = sent_bytes(edges), [edge.cpu_s() for edge in edges]
    time.sleep(seconds)
    sent_gb = (sent_bytes(edges) - before[0]) / len(edges) / seconds * MONTH_S / 1e9
    cpu = statistics.mean(edge.cpu_s() - start for edge, start in zip(edges, before[1])) / seconds
    memory = statistics.median(edge.memory_mib() for edge in edges)
    print(f"an idle edge sends {sent_gb:.1f} GB a month, and uses {cpu:.2%} of a core and {memory:.0f} MiB")
    return [f"more than {sent_max_gb(len(edges))} GB a month"] * (sent_gb > sent_max_gb(len(edges)))


def check_work(cluster):
    purge = cluster.purge("www", urls=["/image/0"])
    print(f"{len(purge['nodes'])} edges acknowledge a purge in {purge['elapsed_ms']} ms")
    time.sleep(len(cluster.edges) / 10)  # gossip spreads the new positions in the purge log
    visitors = Visitors(cluster)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda edge: visitors.visit(edge, "www", ["/image/1"], random.Random(edge.name)), cluster.edges))
    requests = cluster.origin.requests["www"]
    print(f"origin requests for an object that all edges serve: {requests}")
    return visitors.finish() + ["the purge is not complete"] * (not purge["complete"]) + ["more than one origin request"] * (requests != 1)


def check_crash(cluster):
    """Kills the last edge, and waits until the name server has dropped it."""
    server, edge = cluster.edges[0], cluster.edges[-1]
    edge.stop(signal.SIGKILL)
    is_dropped = lambda: any("node stopped responding" in line and f"node={edge.name} " in line for line in server.log.read_text().splitlines())
    took = nodes.wait_until("the name server drops the edge", is_dropped)
    print(f"the name server drops a killed edge after {took:.1f} s")
    return [f"a killed edge stays for more than {DNS_MAX_S} s"] * (took > DNS_MAX_S)


def run(work, programs, edges, seconds):
    with nodes.cluster(work, programs, edges) as cluster:
        began = time.monotonic()
        cluster.start()
        print(f"{edges} edges have started and see each other after {time.monotonic() - began:.0f} s", flush=True)
        time.sleep(SETTLE_S)
        problems = measure_idle(cluster, seconds) + check_work(cluster)
        if count := false_alarms(cluster):
            problems.append(f"a running node counted as dead {count} times")
        return problems + check_crash(cluster)
