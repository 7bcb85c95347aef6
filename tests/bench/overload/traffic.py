"""The traffic of one run. Visitors arrive at random times, however late earlier responses are."""
import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import NamedTuple

import addresses
from challenge import Solver
from client import FAILURES
from fronts import Front
from origin import USERS, Capacity, Origin, Repository
from processes import START_TIMEOUT_S
from scrapers import Scraper, with_random_parameter
from visitors import TIMEOUT_S, Browser, Record, Tool, Visitor

# A page is on time if it arrives within ON_TIME_S. The first SETTLE_S of the flood are not counted.
ON_TIME_S = 3
SETTLE_S = 5
# The share of the origin's capacity that people and tools use together.
NORMAL_LOAD = 0.3
PAGES_PER_READER = 4
READING_S = 1.5
EXPENSIVE_FIRST_PAGES = 0.3
EXPENSIVE_LATER_PAGES = 0.5
TOOLS = 10
LOGIN_RETRY_S = 1
# How long the scraper runs before a cold front starts.
HEAD_START_S = 1
LAG_PROBE_S = 0.05

Activity = Coroutine[None, None, None]


class Plan(NamedTuple):
    scraper: Scraper | None
    # Overrides the scraper's own factor.
    factor: float | None
    calm_s: float
    flood_s: float
    is_cold: bool
    seed: int


class Member(NamedTuple):
    browser: Browser
    signed_in: asyncio.Event


class Traffic:
    def __init__(self, plan: Plan, origin: Origin, capacity: Capacity, front: Front, solver: Solver) -> None:
        self.plan = plan
        self.origin = origin
        self.capacity = capacity
        self.front = front
        self.solver = solver
        self.tasks: set[asyncio.Task[None]] = set()
        self.errors: list[BaseException] = []
        self.members: list[Member] = []
        address_count = plan.scraper.addresses if plan.scraper else 0
        self.scraper_addresses = addresses.sample(addresses.SCRAPERS, address_count, self.rng("addresses"))
        # The results.
        self.requests: list[Record] = []
        self.pages: list[Record] = []
        self.flood_began = 0.0
        self.origin_busy = 0.0
        self.lag_s = 0.0

    async def run(self, origin_busy_s: Callable[[], float]) -> None:
        if self.plan.is_cold:
            self.spawn(self.scrape(delay_s=0))
            await asyncio.sleep(HEAD_START_S)
            await asyncio.to_thread(self.front.start)
        else:
            await asyncio.to_thread(self.front.start)
            await self.wait_until_serving()
            self.spawn(self.scrape(delay_s=self.plan.calm_s))
        self.flood_began = time.monotonic() + self.plan.calm_s
        for activity in (self.watch_lag(), self.readers(), self.logins(), self.signed_in_users(), self.tools()):
            self.spawn(activity)

        await asyncio.sleep(self.plan.calm_s + SETTLE_S)
        busy_before_s = await asyncio.to_thread(origin_busy_s)
        counted_from = time.monotonic()
        await asyncio.sleep(self.flood_began + self.plan.flood_s - counted_from)
        busy_after_s = await asyncio.to_thread(origin_busy_s)
        self.origin_busy = (busy_after_s - busy_before_s) / (time.monotonic() - counted_from)

        # The flood continues until the last counted page is either on time or late.
        await asyncio.sleep(ON_TIME_S)
        for task in self.tasks:
            task.cancel()
        if self.errors:
            raise self.errors[0]

    async def wait_until_serving(self) -> None:
        """Waits until each endpoint has the site's configuration."""
        path = self.origin.cheap_page(self.rng("probe"))
        async with asyncio.timeout(START_TIMEOUT_S):
            for endpoint in self.front.endpoints:
                probe = Browser("probe", str(addresses.PEOPLE[1]), endpoint, log=[], solver=self.solver)
                while (await probe.navigate(path)).status != 200:
                    await asyncio.sleep(0.2)

    async def readers(self) -> None:
        rng = self.rng("readers")
        async for _ in self.arrivals(self.visits_per_s(), rng):
            address = addresses.sample(addresses.PEOPLE, 1, rng)[0]
            first = self.origin.page(rng, EXPENSIVE_FIRST_PAGES)
            later = [self.origin.page(rng, EXPENSIVE_LATER_PAGES) for _ in range(PAGES_PER_READER - 1)]
            self.spawn(self.read(self.browser("first page", address, self.solver), first, later))

    async def read(self, browser: Browser, first: str, later: list[str]) -> None:
        await self.view(browser, first)
        browser.who = "later page"
        for path in later:
            await asyncio.sleep(READING_S)
            await self.view(browser, path)

    async def logins(self) -> None:
        """Spreads the logins over most of the calm phase or, without one, over the seconds that are not counted."""
        period_s = 0.7 * (self.plan.calm_s or SETTLE_S)
        for user, address in zip(USERS, addresses.sample(addresses.PEOPLE, len(USERS), self.rng("logins"))):
            member = Member(self.browser("login", address, self.solver), asyncio.Event())
            self.members.append(member)
            self.spawn(self.log_in(member, user))
            await asyncio.sleep(period_s / len(USERS))

    async def log_in(self, member: Member, user: str) -> None:
        while True:
            with suppress(*FAILURES):
                if await member.browser.log_in(self.origin.login(user)):
                    break
            await asyncio.sleep(LOGIN_RETRY_S)
        member.browser.who = "signed in"
        member.signed_in.set()

    async def signed_in_users(self) -> None:
        rng = self.rng("signed in")
        async for _ in self.arrivals(self.visits_per_s(), rng):
            member = self.members[rng.randrange(len(USERS)) % len(self.members)]
            self.spawn(self.view_signed_in(member, self.origin.page(rng, EXPENSIVE_LATER_PAGES)))

    async def view_signed_in(self, member: Member, path: str) -> None:
        """Loads a page. Waiting for an unfinished login counts toward its time."""
        async with self.timed("signed in", member.browser, path) as page:
            await member.signed_in.wait()
            response = await member.browser.navigate(path)
            page.status = response.status

    async def tools(self) -> None:
        """Half of the tools are git, if the origin has a repository. The others are feed readers."""
        rng = self.rng("tools")
        pool = addresses.sample(addresses.TOOLS, TOOLS, rng)
        repository = self.origin.repository()
        async for _ in self.arrivals(self.visits_per_s(), rng):
            number = rng.randrange(TOOLS)
            address = pool[number]
            endpoint = self.front.endpoint_for(address)
            if repository and number % 2 == 0:
                self.spawn(self.git_fetch(Tool("git", address, endpoint, self.requests), repository))
            else:
                self.spawn(self.read_feed(Tool("feed", address, endpoint, self.requests), self.origin.feed(rng)))

    async def git_fetch(self, tool: Tool, repository: Repository) -> None:
        async with self.timed(tool.who, tool, repository.path) as page:
            page.status = await tool.git_fetch(repository)

    async def read_feed(self, tool: Tool, path: str) -> None:
        async with self.timed(tool.who, tool, path) as page:
            page.status = await tool.read_feed(path)

    async def scrape(self, delay_s: float) -> None:
        scraper = self.plan.scraper
        if scraper is None:
            return
        rng = self.rng("scraper")
        solver = self.solver if scraper.solves_challenges else None
        browsers: dict[str, Browser] = {}
        unused = itertools.cycle(self.scraper_addresses)
        await asyncio.sleep(delay_s)
        async for _ in self.arrivals(self.scraper_per_s(), rng):
            address = rng.choice(self.scraper_addresses) if scraper.reuses_addresses else next(unused)
            browser = browsers.get(address)
            tries_login = scraper.tries_login and browser is None
            if browser is None:
                browser = self.browser("scraper", address, solver)
                browser.page_headers = scraper.headers(self.origin, rng)
            if scraper.keeps_state:
                browsers[address] = browser
            path = self.origin.page(rng, scraper.expensive_share)
            if scraper.varies_urls:
                path = with_random_parameter(path, rng)
            self.spawn(self.scrape_page(browser, path, scraper.loads_style_sheet, tries_login))

    async def scrape_page(self, browser: Browser, path: str, loads_style_sheet: bool, tries_login: bool) -> None:
        if tries_login:
            login = self.origin.login("nobody")
            with suppress(*FAILURES):
                await browser.log_in(login._replace(fields=dict.fromkeys(login.fields, "wrong")))
        await self.view(browser, path, loads_style_sheet)

    async def view(self, browser: Browser, path: str, loads_style_sheet: bool = True) -> None:
        """Loads a page and then its style sheet. Only the page is timed."""
        async with self.timed(browser.who, browser, path) as page:
            response = await browser.navigate(path)
            page.status = response.status
        if page.status == 200 and loads_style_sheet:
            await browser.load_style_sheet(response)

    @asynccontextmanager
    async def timed(self, who: str, visitor: Visitor, path: str) -> AsyncIterator[Record]:
        """Records a page, which fails at a network error or after TIMEOUT_S."""
        page = Record(who, visitor.address, path)
        self.pages.append(page)
        challenges_before = visitor.challenges
        try:
            with suppress(*FAILURES):
                async with asyncio.timeout(TIMEOUT_S):
                    yield page
        finally:
            page.challenges = visitor.challenges - challenges_before
            page.finish()

    async def arrivals(self, per_s: float, rng: Random) -> AsyncIterator[None]:
        """Yields at the times of a Poisson process. After a delay, it catches up at once."""
        due = time.monotonic()
        while True:
            due += rng.expovariate(per_s)
            wait_s = due - time.monotonic()
            if wait_s > 0:
                await asyncio.sleep(wait_s)
            self.lag_s = max(self.lag_s, time.monotonic() - due)
            yield

    async def watch_lag(self) -> None:
        while True:
            due = time.monotonic() + LAG_PROBE_S
            await asyncio.sleep(LAG_PROBE_S)
            self.lag_s = max(self.lag_s, time.monotonic() - due)

    def visits_per_s(self) -> float:
        """Returns the rate of new readers, which is also that of signed-in users' pages and of tools."""
        first_page_s = 1 / self.capacity.pages(EXPENSIVE_FIRST_PAGES)
        later_page_s = 1 / self.capacity.pages(EXPENSIVE_LATER_PAGES)
        reader_s = first_page_s + (PAGES_PER_READER - 1) * later_page_s
        return NORMAL_LOAD / (reader_s + later_page_s + 1 / self.capacity.tools)

    def scraper_per_s(self) -> float:
        scraper = self.plan.scraper
        if scraper is None:
            return 0
        return (self.plan.factor or scraper.factor) * self.capacity.pages(scraper.expensive_share)

    def browser(self, who: str, address: str, solver: Solver | None) -> Browser:
        return Browser(who, address, self.front.endpoint_for(address), self.requests, solver)

    def rng(self, purpose: str) -> Random:
        """Returns a separate generator, so that every front gets the same visitors."""
        return Random(f"{self.plan.seed} {purpose}")

    def spawn(self, activity: Activity) -> None:
        task = asyncio.create_task(activity)
        self.tasks.add(task)
        task.add_done_callback(self.reap)

    def reap(self, task: asyncio.Task[None]) -> None:
        self.tasks.remove(task)
        if not task.cancelled() and (error := task.exception()):
            self.errors.append(error)
