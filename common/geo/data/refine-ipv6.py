#!/usr/bin/env python3
"""Restores IPv6 detail in the built-in geo database: refine-ipv6.py DATABASE.mmdb dbip-city-ipv6.mmdb OUTPUT.mmdb

Each network down to /48 that DB-IP places far from its location in DATABASE gets the nearest anchor city in its own country.
The networks of public resolvers keep more detail, because they stand for all their users. Needs `pip install maxminddb`. Compress the output with `zstd -19`.
"""
import collections, functools, ipaddress, math, sys
import maxminddb

FAR_KM, RESOLVER_FAR_KM, PREFIX_MAX, METADATA = 5000, 150, 48, b"\xab\xcd\xefMaxMind.com"
# Cloudflare; Google; OpenDNS; Quad9.
RESOLVERS = """2400:cb00::/32 2606:4700::/32 2a06:98c0::/29
2001:4860::/32 2404:6800::/32 2607:f8b0::/32 2800:3f0::/32 2a00:1450::/32 2c0f:fb50::/32
2620:0::/32 2620:119::/32 2a04:e4c0::/29
2001:500::/32 2620:171::/32""".split()
RESOLVERS = {(int(block.network_address) >> (128 - block.prefixlen), block.prefixlen) for block in map(ipaddress.ip_network, RESOLVERS)}


class Tree:
    """The search tree of a database. A reference below `size` is a node, `size` is no data, and the rest are records."""

    def __init__(self, path):
        self.reader = maxminddb.open_database(path, maxminddb.MODE_MEMORY)
        self.size, self.bits = self.reader.metadata().node_count, self.reader.metadata().record_size
        self.record = functools.cache(self.reader._resolve_data_pointer)

    def child(self, reference, bit):
        return self.reader._read_node(reference, bit) if reference < self.size else reference


def km(a, b):
    (lat1, lon1), (lat2, lon2) = map(math.radians, a), map(math.radians, b)
    h = math.sin((lat2 - lat1) / 2) ** 2 + math.cos(lat1) * math.cos(lat2) * math.sin((lon2 - lon1) / 2) ** 2
    return 12742 * math.asin(min(1, math.sqrt(h)))


base, source = Tree(sys.argv[1]), Tree(sys.argv[2])
# New nodes get negative references until the size of the new tree is known.
nodes, added = [[base.child(node, 0), base.child(node, 1)] for node in range(base.size)], []
points, anchors = {}, collections.defaultdict(list)
for reference in sorted({child for node in nodes for child in node if child > base.size}):
    record = base.record(reference)
    points[reference] = record["location"]["latitude"], record["location"]["longitude"]
    anchors[record["country"]["iso_code"]].append(reference)


@functools.cache
def anchor_of(reference):
    record = source.record(reference)
    point = record["latitude"], record["longitude"]
    return min(anchors[record["country_code"]], key=lambda anchor: km(point, points[anchor]), default=None)


@functools.cache
def corrected(current, theirs, far_km):
    anchor = anchor_of(theirs) if theirs > source.size else None
    return anchor if anchor and km(points[current], points[anchor]) > far_km else current


def refined(current, theirs, bits, prefix, far_km):
    """Returns the reference for the network that has the reference `current` in the database, and `theirs` in the source."""
    if current == base.size:
        return current
    if (bits, prefix) in RESOLVERS:
        far_km = RESOLVER_FAR_KM
    half = lambda reference, bit: refined(reference, source.child(theirs, bit), 2 * bits + bit, prefix + 1, far_km)
    if current < base.size:
        nodes[current] = [half(nodes[current][bit], bit) for bit in (0, 1)]
        return current
    while prefix >= PREFIX_MAX and theirs < source.size:
        theirs = source.child(theirs, 0)
    if theirs >= source.size:
        return corrected(current, theirs, far_km)
    children = [half(current, bit) for bit in (0, 1)]
    if children[0] == children[1]:
        return children[0]
    added.append(children)
    return -len(added)


def global_unicast(tree):
    """Returns the node of 2000::/3. IPv4 lies elsewhere in the tree."""
    return tree.child(tree.child(tree.child(0, 0), 0), 1)


refined(global_unicast(base), global_unicast(source), 1, 3, FAR_KM)
size = base.size + len(added)
assert base.bits == 24
final = lambda reference: base.size - reference - 1 if reference < 0 else reference + len(added) * (reference >= base.size)
tree = b"".join(final(child).to_bytes(3, "big") for node in nodes + added for child in node)
data, metadata = open(sys.argv[1], "rb").read()[base.size * 6:].rsplit(METADATA, 1)
count = lambda nodes: b"node_count\xc3" + nodes.to_bytes(3, "big")
assert count(base.size) in metadata
open(sys.argv[3], "wb").write(tree + data + METADATA + metadata.replace(count(base.size), count(size)))
print(f"{len(anchors)} countries, {len(points)} anchor cities, {base.size} nodes before, {size} after")
