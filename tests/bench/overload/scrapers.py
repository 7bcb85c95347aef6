"""The kinds of scraper. All follow redirects."""
from collections.abc import Callable
from random import Random
from string import ascii_lowercase
from typing import NamedTuple

from client import SITE, Headers
from origin import Origin
from visitors import NAVIGATION

GOOGLEBOT = "Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)"


def chrome(origin: Origin, rng: Random) -> Headers:
    return NAVIGATION


def forged(origin: Origin, rng: Random) -> Headers:
    """Claims to be Googlebot, to have a session, and to follow a link of the site."""
    return NAVIGATION | {
        "User-Agent": GOOGLEBOT,
        "Cookie": f"{origin.session_cookie}={rng.randbytes(16).hex()}",
        "Referer": f"http://{SITE}{origin.cheap_page(rng)}",
        "Sec-Fetch-Site": "same-origin",
    }


def http_library(origin: Origin, rng: Random) -> Headers:
    return {"User-Agent": "python-requests/2.32.3", "Accept": "*/*", "Accept-Encoding": "gzip, deflate"}


def with_random_parameter(path: str, rng: Random) -> str:
    separator = "&" if "?" in path else "?"
    return f"{path}{separator}{''.join(rng.choices(ascii_lowercase, k=6))}=1"


class Scraper(NamedTuple):
    # Its rate, as a multiple of the origin's capacity for its mix of pages.
    factor: float = 20
    expensive_share: float = 1
    addresses: int = 100_000
    # Whether each page has a random address of the pool. Otherwise it has the next unused one.
    reuses_addresses: bool = False
    solves_challenges: bool = False
    loads_style_sheet: bool = False
    # Whether an address keeps its cookies and its cache for its next page.
    keeps_state: bool = False
    # Returns the headers of a new client's page requests.
    headers: Callable[[Origin, Random], Headers] = chrome
    # Whether each URL has a parameter with a new name, which the origin ignores.
    varies_urls: bool = False
    # Whether a new client first submits the login form with a wrong password.
    tries_login: bool = False


SCRAPERS: dict[str, Scraper | None] = {
    "none": None,
    "plain": Scraper(),
    "solving": Scraper(solves_challenges=True),
    "mimic": Scraper(factor=4, expensive_share=0.5, addresses=3000, reuses_addresses=True, solves_challenges=True, loads_style_sheet=True),
    "forging": Scraper(headers=forged),
    "script": Scraper(headers=http_library, varies_urls=True),
    "patient": Scraper(
        factor=4, addresses=300, reuses_addresses=True, solves_challenges=True, loads_style_sheet=True, keeps_state=True, tries_login=True,
    ),
}
