"""The model origin, as the benchmark sees it. The server is model_server.py."""
import asyncio
import sys
from pathlib import Path
from random import Random

import model_server
from client import exchange
from cpu_share import CpuShare
from model_server import CHEAP_SHARE, Size
from origin import ENDPOINT, PASSWORD, Capacity, Login, Origin, Repository
from processes import Processes


class Model(Origin):
    session_cookie = "session"
    expensive_urls = "^/commit/"
    static_urls = "^/site.css"

    def __init__(self, installed: Path, size: Size) -> None:
        super().__init__(installed)
        self.size = size
        self.workers = size.workers
        cheap = size.pages_per_s / CHEAP_SHARE
        # A fetch is three requests and a feed is one, so a tool averages two.
        self.known_capacity = Capacity(cheap=cheap, expensive=size.pages_per_s, tools=cheap / 2)

    def start(self, processes: Processes) -> None:
        processes.start("model", sys.executable, "-B", model_server.__file__, *map(str, self.size))
        processes.wait_for_port(ENDPOINT)

    def cheap_page(self, rng: Random) -> str:
        return f"/wiki/{rng.randrange(10**6)}"

    def expensive_page(self, rng: Random) -> str:
        return f"/commit/{rng.randbytes(20).hex()}"

    def feed(self, rng: Random) -> str:
        return "/feed/"

    def login(self, user: str) -> Login:
        return Login("/login", {"user": user, "password": PASSWORD})

    def repository(self) -> Repository:
        return Repository("/repo.git", want="1" * 40, have="2" * 40)

    def confine(self, processes: Processes, share: CpuShare) -> None:
        """Does nothing, because the model's workers only sleep."""

    def busy_s(self, processes: Processes, share: CpuShare) -> float:
        response = asyncio.run(exchange(ENDPOINT, "127.0.0.1", "/busy", {}))
        return float(response.text())
