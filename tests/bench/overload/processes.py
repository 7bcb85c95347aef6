"""Starts and stops servers."""
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from client import Endpoint

START_TIMEOUT_S = 60


class Process(NamedTuple):
    id: int
    cpu_s: float
    has_exited: bool


class Processes:
    """Servers that log to `work`. Each has its own session. Leaving the context kills all processes of these sessions."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.servers: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        while running := self.running():
            for process_id in running:
                with suppress(ProcessLookupError):
                    os.kill(process_id, signal.SIGKILL)
            time.sleep(0.05)
        for server in self.servers.values():
            server.wait()

    def start(self, name: str, *command: str | Path, env: dict[str, str] | None = None) -> None:
        environment = os.environ | (env or {})
        with open(self.work / f"{name}.log", "ab") as log:
            self.servers[name] = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    def wait_for_port(self, endpoint: Endpoint) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            self.check()
            with suppress(OSError), socket.create_connection(endpoint, timeout=1):
                return
            time.sleep(0.05)
        raise RuntimeError(f"nothing listens on {endpoint} after {START_TIMEOUT_S} s; use --keep to see the logs")

    def check(self) -> None:
        """Raises an error if a server has exited."""
        for name, server in self.servers.items():
            if server.poll() is not None:
                log = (self.work / f"{name}.log").read_text(errors="replace")
                raise RuntimeError(f"{name} exited with status {server.returncode}:\n{log[-2000:]}")

    def running(self) -> list[int]:
        return [process.id for process in self.members() if not process.has_exited]

    def cpu_s(self) -> float:
        """Returns the CPU time of the servers and their children, including those that have exited."""
        return sum(process.cpu_s for process in self.members())

    def members(self) -> Iterator[Process]:
        sessions = {server.pid for server in self.servers.values()}
        for name in filter(str.isdigit, os.listdir("/proc")):
            try:
                if os.getsid(int(name)) not in sessions:
                    continue
                stat = Path(f"/proc/{name}/stat").read_text()
            except OSError:
                continue
            fields = stat.rpartition(")")[2].split()  # see proc(5); the first is the state
            ticks = sum(map(int, fields[11:15]))
            yield Process(int(name), ticks / os.sysconf("SC_CLK_TCK"), fields[0] == "Z")
