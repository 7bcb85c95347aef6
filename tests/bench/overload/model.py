"""The model origin, as the benchmark sees it. The server is model_server.py."""
import asyncio
import sys
from random import Random

import model_server
from client import exchange
from cpu_share import CpuShare
from model_server import ARTICLE_S, COMMIT_S
from origin import ENDPOINT, PASSWORD, WORKERS, Capacity, Login, Origin, Repository
from processes import Processes


class Model(Origin):
    session_cookie = "session"
    expensive_urls = "^/commit/"
    static_urls = "^/site.css"
    # A fetch is three requests and a feed is one, so a tool averages two.
    known_capacity = Capacity(cheap=WORKERS / ARTICLE_S, expensive=WORKERS / COMMIT_S, tools=WORKERS / ARTICLE_S / 2)

    def start(self, processes: Processes) -> None:
        processes.start("model", sys.executable, "-B", model_server.__file__)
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
