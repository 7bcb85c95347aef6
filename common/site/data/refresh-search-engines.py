#!/usr/bin/env python3
"""Updates search-engines.txt from the URL in each of its headings. If a download fails, the file stays as it is."""

import argparse
import ipaddress
import json
import re
import sys
import urllib.request
from pathlib import Path

TIMEOUT_SECONDS = 30
LIST_BYTES_MAX = 1 << 20
# By IP version. These networks pass access rules, so a larger one is taken for a mistake.
PREFIX_MIN = {4: 16, 6: 32}
SECTION = re.compile(r"^(# \w+: (\S+)\n)[^#]*", re.MULTILINE)


def networks(published: bytes) -> list[str]:
    """Returns the merged networks of a list in the format of Google's, which the other companies use too."""
    entries = json.loads(published)["prefixes"]
    found = [ipaddress.ip_network(entry.get("ipv4Prefix") or entry["ipv6Prefix"], strict=False) for entry in entries]
    if not found:
        raise ValueError("the list is empty")
    for network in found:
        if network.prefixlen < PREFIX_MIN[network.version] or not network.is_global:
            raise ValueError(f"{network} is too large or not public")
    families = ([network for network in found if network.version == version] for version in PREFIX_MIN)
    return [str(network) for family in families for network in ipaddress.collapse_addresses(family)]


def refreshed(section: re.Match[str]) -> str:
    heading, url = section.groups()
    try:
        request = urllib.request.Request(url, headers={"User-Agent": "skerry-release"})
        with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
            return heading + "".join(f"{network}\n" for network in networks(response.read(LIST_BYTES_MAX)))
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        sys.exit(f"cannot use {url}: {error!r}. If the list has moved, correct its heading")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, default=Path(__file__).with_name("search-engines.txt"))
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if the file is outdated")
    arguments = parser.parse_args()
    old = arguments.file.read_text()
    new = SECTION.sub(refreshed, old)
    if not arguments.check:
        arguments.file.write_text(new)
    elif new != old:
        sys.exit(f"{arguments.file} is outdated: run {parser.prog}, and commit the result")


if __name__ == "__main__":
    main()
