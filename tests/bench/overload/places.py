"""Where the edges run: beside the origin, or in cities around the world. Visitors are beside their edge."""
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import addresses
from origin import ENDPOINT

sys.path.append(str(Path(__file__).resolve().parents[1] / "world"))
from network import PLACE, Host, World

ORIGIN_CITY = "eastus"
# A single edge is an ocean away from the origin. The second is in its city.
CITIES = ["germanywestcentral", ORIGIN_CITY, "southeastasia", "westus", "brazilsouth", "australiaeast"]


class Place(NamedTuple):
    city: str
    # The edge's addresses for visitors and for other nodes.
    public: str
    private: str
    # The start of a command that runs there.
    prefix: list[str]

    @property
    def position(self) -> tuple[float, float]:
        return PLACE[self.city]


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def set_up_loopback() -> None:
    """Makes the addresses of the clients and of the origin local."""
    ip("link set lo up")
    ip(f"route add local {addresses.ALL} dev lo")
    ip(f"address add {ENDPOINT[0]}/32 dev lo")


@contextmanager
def near(edges: int, work: Path) -> Iterator[list[Place]]:
    loopback = [f"127.0.0.{11 + number}" for number in range(edges)]
    yield [Place(ORIGIN_CITY, address, address, []) for address in loopback]


@contextmanager
def distant(edges: int, work: Path) -> Iterator[list[Place]]:
    """Moves this program to the origin's host, from which its clients reach each edge over a link without delay."""
    origin = Host("origin", ORIGIN_CITY)
    hosts = [Host(f"edge{number}", city) for number, city in enumerate(CITIES[:edges])]
    with World([origin, *hosts], work) as world, world.at(origin):
        set_up_loopback()
        places = []
        for number, host in enumerate(hosts):
            network = f"10.78.{number}"
            ip(f"link add {host.name} up type veth peer name visitors netns {host.ns}")
            ip(f"address add {network}.1/24 dev {host.name}")
            ip(f"-n {host.ns} address add {network}.2/24 dev visitors")
            ip(f"-n {host.ns} link set visitors up")
            ip(f"-n {host.ns} route add {addresses.ALL} via {network}.1")
            places.append(Place(host.city, f"{network}.2", host.ip, ["ip", "netns", "exec", host.ns]))
        yield places
