"""What the benchmark needs to know about an origin."""
from abc import ABC, abstractmethod
from pathlib import Path
from random import Random
from typing import NamedTuple

from cpu_share import CpuShare
from processes import Processes

# The address of the first host of a world.
ENDPOINT = ("10.77.0.1", 3000)
WORKERS = 4
USERS = [f"user{number}" for number in range(10)]
PASSWORD = "a-long-benchmark-password"


class Login(NamedTuple):
    path: str
    fields: dict[str, str]


class Repository(NamedTuple):
    """A git repository, the commit that a client fetches, and one that it already has."""
    path: str
    want: str
    have: str


class Capacity(NamedTuple):
    """What a saturated origin completes per second, for each kind of work."""
    cheap: float
    expensive: float
    tools: float

    def pages(self, expensive_share: float) -> float:
        """Returns the capacity for a mix of pages."""
        return 1 / (expensive_share / self.expensive + (1 - expensive_share) / self.cheap)

    def __str__(self) -> str:
        return f"{self.expensive:.1f} expensive pages, {self.cheap:.1f} cheap pages or {self.tools:.1f} fetches and feeds per second"


class Origin(ABC):
    """An application that listens on ENDPOINT. `installed` is its directory in the cache, which runs only read."""

    # For HAProxy's rules: the cookie of a signed-in user, and regular expressions for URLs.
    session_cookie: str
    expensive_urls: str
    static_urls: str
    workers = WORKERS
    # None if the capacity has to be measured.
    known_capacity: Capacity | None = None

    def __init__(self, installed: Path) -> None:
        self.installed = installed

    def install(self, processes: Processes) -> None:
        """Creates the application's users and content in `installed`."""

    @abstractmethod
    def start(self, processes: Processes) -> None:
        """Starts the application with a copy of its data, and waits until it accepts connections."""

    @abstractmethod
    def cheap_page(self, rng: Random) -> str: ...

    @abstractmethod
    def expensive_page(self, rng: Random) -> str: ...

    @abstractmethod
    def feed(self, rng: Random) -> str: ...

    @abstractmethod
    def login(self, user: str) -> Login: ...

    def repository(self) -> Repository | None:
        return None

    def page(self, rng: Random, expensive_share: float) -> str:
        if rng.random() < expensive_share:
            return self.expensive_page(rng)
        return self.cheap_page(rng)

    def confine(self, processes: Processes, share: CpuShare) -> None:
        share.confine(processes)

    def busy_s(self, processes: Processes, share: CpuShare) -> float:
        """Returns a counter that grows by 1 per second while the origin is fully busy."""
        return share.busy_s(processes)
