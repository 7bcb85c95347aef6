"""Installs an origin once, and measures its capacity."""
import asyncio
import fcntl
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

from cpu_share import CpuShare
from origin import ENDPOINT, WORKERS, Capacity, Origin
from processes import Processes
from visitors import Browser, Tool

WARM_UP_ROUNDS = 8

# Sends one page's or one tool's requests to the origin, and returns the status.
Job = Callable[[], Awaitable[int]]


def prepare(origin: Origin) -> Capacity:
    """Returns the origin's capacity. The first call installs the origin and measures it; delete its directory to repeat that."""
    if origin.known_capacity:
        return origin.known_capacity
    saved = origin.installed / "capacity.json"
    origin.installed.parent.mkdir(parents=True, exist_ok=True)
    with open(origin.installed.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not saved.exists():
            print(f"installing into {origin.installed}", file=sys.stderr)
            install(origin)
            saved.write_text(json.dumps(measure(origin)._asdict()))
    return Capacity(**json.loads(saved.read_text()))


def start(origin: Origin, processes: Processes, share: CpuShare) -> None:
    """Starts the origin, lets it compile its code and templates, and then limits its CPU time."""
    origin.start(processes)
    if not origin.known_capacity:
        asyncio.run(warm_up(origin))
    origin.confine(processes, share)


def install(origin: Origin) -> None:
    shutil.rmtree(origin.installed, ignore_errors=True)
    origin.installed.mkdir()
    with tempfile.TemporaryDirectory(prefix="overload-") as work, Processes(Path(work)) as processes:
        origin.install(processes)


def measure(origin: Origin) -> Capacity:
    with tempfile.TemporaryDirectory(prefix="overload-") as work, Processes(Path(work)) as processes, CpuShare() as share:
        start(origin, processes, share)
        rng = Random(1)
        return Capacity(
            cheap=asyncio.run(closed_loop(lambda: view(origin.cheap_page(rng)), seconds=4)),
            expensive=asyncio.run(closed_loop(lambda: view(origin.expensive_page(rng)), seconds=15)),
            tools=asyncio.run(closed_loop(lambda: use_tool(origin, rng), seconds=4)),
        )


async def warm_up(origin: Origin) -> None:
    rng = Random(0)
    for _ in range(WARM_UP_ROUNDS):
        require_ok(await view(origin.cheap_page(rng)))
        require_ok(await view(origin.expensive_page(rng)))
        require_ok(await use_tool(origin, rng))


async def closed_loop(job: Job, seconds: float) -> float:
    """Returns the jobs completed per second, with one client per worker."""
    began = time.monotonic()

    async def client() -> int:
        completed = 0
        while time.monotonic() < began + seconds:
            require_ok(await job())
            completed += 1
        return completed

    counts = await asyncio.gather(*(client() for _ in range(WORKERS)))
    return sum(counts) / (time.monotonic() - began)


async def view(path: str) -> int:
    browser = Browser("setup", "127.0.0.1", ENDPOINT, log=[], solver=None)
    response = await browser.navigate(path)
    return response.status


async def use_tool(origin: Origin, rng: Random) -> int:
    tool = Tool("setup", "127.0.0.1", ENDPOINT, log=[])
    repository = origin.repository()
    if repository and rng.random() < 0.5:
        return await tool.git_fetch(repository)
    return await tool.read_feed(origin.feed(rng))


def require_ok(status: int) -> None:
    if status != 200:
        raise RuntimeError(f"the origin returned {status} without overload; delete its directory in the cache to install it again")
