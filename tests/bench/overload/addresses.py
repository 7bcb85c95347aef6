"""The clients' addresses. They look public, because an edge assumes that a private address may be a proxy for many clients."""
import random
from ipaddress import IPv4Network

ALL = IPv4Network("11.0.0.0/8")
PEOPLE = IPv4Network("11.0.0.0/10")
TOOLS = IPv4Network("11.64.0.0/10")
SCRAPERS = IPv4Network("11.128.0.0/9")


def sample(network: IPv4Network, count: int, rng: random.Random) -> list[str]:
    """Returns distinct addresses, scattered over the network."""
    offsets = rng.sample(range(1, network.num_addresses - 1), count)
    return [str(network[offset]) for offset in offsets]
