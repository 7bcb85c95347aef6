"""The kinds of scraper. All send Chrome's headers and follow redirects."""
from typing import NamedTuple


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


SCRAPERS: dict[str, Scraper | None] = {
    "none": None,
    "plain": Scraper(),
    "solving": Scraper(solves_challenges=True),
    "mimic": Scraper(factor=4, expensive_share=0.5, addresses=3000, reuses_addresses=True, solves_challenges=True, loads_style_sheet=True),
}
