"""Isolates a test script from the machine."""

import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

# The time that is added to every timeout. It is shorter than in other tests, because `doctor` waits for several in a row.
TIMEOUT_SLACK_MS = 3_000
# The pausing mode, as in tests/src/nodes/pauses.rs.
PAUSES_SWITCH, PAUSE_INTERVAL_S, PAUSE_S = "TESTS_PAUSES", 1, 0.3
pausing, frozen = threading.Lock(), set()


def isolate(edge_node, control_plane):
    """Continues the script in its own namespaces and in a temporary directory, with both programs in PATH."""
    if os.getpid() == 1:
        os.chdir(os.environ["HOME"])
        if PAUSES_SWITCH in os.environ:
            threading.Thread(target=pause_regularly, daemon=True).start()
        return
    # Every process, mount and interface of the test ends with the namespaces. Until then, nodes write to the directory,
    # so it can only be removed from outside.
    with tempfile.TemporaryDirectory() as home:
        programs = Path(home, "bin")
        programs.mkdir()
        for name, program in (("edge-node", edge_node), ("control-plane", control_plane), ("python3", sys.executable)):
            (programs / name).symlink_to(Path(program).resolve())
        env = {"PATH": f"{programs}:{os.environ['PATH']}:/usr/sbin", "HOME": home, "CDN_TEST_TIMEOUT_SLACK": str(TIMEOUT_SLACK_MS)}
        env |= {name: value for name, value in os.environ.items() if name == PAUSES_SWITCH}
        kinds = ["--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        as_root = ["--map-root-user"] if os.geteuid() else []
        sys.exit(subprocess.call(["unshare", *kinds, *as_root, sys.executable, *sys.argv], env=env))


def freeze(pid):
    """Stops a node for good: the end of a pause does not resume it."""
    with pausing:
        frozen.add(pid)
        os.kill(pid, signal.SIGSTOP)


def nodes():
    """Yields the process IDs of the nodes in this namespace."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            program, *arguments = (process / "cmdline").read_text().split("\0")
            if program.endswith("edge-node") or (program.endswith("control-plane") and "serve" in arguments):
                yield int(process.name)


def pause_regularly():
    while True:
        time.sleep(PAUSE_INTERVAL_S - PAUSE_S)
        with pausing, contextlib.suppress(ProcessLookupError):
            if running := list(set(nodes()) - frozen):
                pid = random.choice(running)
                os.kill(pid, signal.SIGSTOP)
                time.sleep(PAUSE_S)
                os.kill(pid, signal.SIGCONT)
