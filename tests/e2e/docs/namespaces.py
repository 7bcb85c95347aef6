"""Isolates a test script from the machine."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

# The same long timeouts between nodes as in the other end-to-end tests.
TIMEOUT_SLACK_MS = 10_000


def isolate(edge_node, control_plane):
    """Continues the script in its own namespaces and in a temporary directory, with both programs in PATH."""
    if os.getpid() == 1:
        os.chdir(os.environ["HOME"])
        return
    # Every process, mount and interface of the test ends with the namespaces. Until then, nodes write to the directory,
    # so it can only be removed from outside.
    with tempfile.TemporaryDirectory() as home:
        programs = Path(home, "bin")
        programs.mkdir()
        for name, program in (("edge-node", edge_node), ("control-plane", control_plane), ("python3", sys.executable)):
            (programs / name).symlink_to(Path(program).resolve())
        env = {"PATH": f"{programs}:{os.environ['PATH']}:/usr/sbin", "HOME": home, "CDN_TEST_TIMEOUT_SLACK": str(TIMEOUT_SLACK_MS)}
        kinds = ["--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        as_root = ["--map-root-user"] if os.geteuid() else []
        sys.exit(subprocess.call(["unshare", *kinds, *as_root, sys.executable, *sys.argv], env=env))
