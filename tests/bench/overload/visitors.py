"""The clients of a site: browsers, git and feed readers."""
import asyncio
import html
import re
import time
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import urlencode

from challenge import COOKIE, Solver, challenge_in
from client import FAILURES, SITE, Endpoint, Headers, Response, exchange
from origin import Login, Repository

TIMEOUT_S = 10
REDIRECTS = (301, 302, 303, 307, 308)
# Redirects and challenges in one navigation.
HOPS_MAX = 6

# Chrome's headers, without the encodings that Python cannot decode.
CHROME = {
    "sec-ch-ua": '"Google Chrome";v="141", "Not?A_Brand";v="8", "Chromium";v="141"',
    "sec-ch-ua-mobile": "?0",
    "sec-ch-ua-platform": '"Windows"',
    "User-Agent": "Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/141.0.0.0 Safari/537.36",
    "Accept-Encoding": "gzip, deflate",
    "Accept-Language": "en-US,en;q=0.9",
}
NAVIGATION = CHROME | {
    "Upgrade-Insecure-Requests": "1",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8,"
              "application/signed-exchange;v=b3;q=0.7",
    "Sec-Fetch-Site": "none",
    "Sec-Fetch-Mode": "navigate",
    "Sec-Fetch-User": "?1",
    "Sec-Fetch-Dest": "document",
}
STYLE_SHEET = CHROME | {"Accept": "text/css,*/*;q=0.1", "Sec-Fetch-Mode": "no-cors", "Sec-Fetch-Dest": "style"}
FORM = {"Origin": f"http://{SITE}", "Content-Type": "application/x-www-form-urlencoded"}
FEED_READER = {
    "User-Agent": "Mozilla/5.0 (compatible; Miniflux/2.2.5; +https://miniflux.app)",
    "Accept": "application/xml, application/atom+xml, application/rss+xml, application/rdf+xml, application/feed+json, text/html, */*;q=0.9",
    "Accept-Encoding": "gzip",
}
GIT = {"User-Agent": "git/2.47.3", "Accept": "*/*", "Accept-Encoding": "deflate, gzip", "Git-Protocol": "version=2"}
GIT_COMMAND = GIT | {"Content-Type": "application/x-git-upload-pack-request", "Accept": "application/x-git-upload-pack-result"}


@dataclass
class Record:
    """One request or one page. The status is 0 if there was no complete response."""
    who: str
    address: str
    path: str
    started: float = field(default_factory=time.monotonic)
    status: int = 0
    seconds: float = float("inf")
    challenges: int = 0

    def finish(self) -> None:
        self.seconds = time.monotonic() - self.started


class Visitor:
    """A client with one address and a cookie jar. It appends its requests to `log`."""

    def __init__(self, who: str, address: str, server: Endpoint, log: list[Record]) -> None:
        self.who = who
        self.address = address
        self.server = server
        self.log = log
        self.cookies: dict[str, str] = {}
        self.challenges = 0

    async def request(self, path: str, headers: Headers, body: bytes | None = None) -> Response:
        record = Record(self.who, self.address, path)
        self.log.append(record)
        if self.cookies:
            headers = headers | {"Cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items())}
        try:
            response = await exchange(self.server, self.address, path, headers, body)
        finally:
            record.finish()
        record.status = response.status
        if challenge_in(response):
            record.challenges = 1
            self.challenges += 1
        for line in response.set_cookies:
            self.store_cookie(line)
        return response

    def store_cookie(self, line: str) -> None:
        pair, _, attributes = line.partition(";")
        name, _, value = pair.partition("=")
        if "max-age=0" in attributes.lower():
            self.cookies.pop(name, None)
        else:
            self.cookies[name] = value


class Tool(Visitor):
    """git or a feed reader. Neither solves challenges or keeps cookies."""

    def store_cookie(self, line: str) -> None:
        pass

    async def read_feed(self, path: str) -> int:
        response = await self.request(path, FEED_READER)
        return response.status

    async def git_fetch(self, repository: Repository) -> int:
        """Fetches the newest commit with protocol version 2. Returns the status of the last request."""
        response = await self.request(f"{repository.path}/info/refs?service=git-upload-pack", GIT)
        commands = [
            git_command("ls-refs", "peel", "symrefs", "ref-prefix refs/heads/"),
            git_command("fetch", "thin-pack", "ofs-delta", f"want {repository.want}", f"have {repository.have}", "done"),
        ]
        for command in commands:
            if response.status != 200:
                break
            response = await self.request(f"{repository.path}/git-upload-pack", GIT_COMMAND, command)
        return response.status


class Browser(Visitor):
    """Chrome, or a scraper that poses as Chrome. Without a solver, it runs no script."""

    def __init__(self, who: str, address: str, server: Endpoint, log: list[Record], solver: Solver | None) -> None:
        super().__init__(who, address, server, log)
        self.solver = solver
        self.page_headers = NAVIGATION
        self.current_path: str | None = None
        self.cached_style_sheet: str | None = None

    async def navigate(self, path: str) -> Response:
        """Loads a page, through redirects and challenges."""
        for _ in range(HOPS_MAX):
            response = await self.request(path, self.page_headers | self.referrer())
            challenge = challenge_in(response)
            if response.status in REDIRECTS:
                path = local_path(response.headers["location"])
            elif challenge and self.solver:
                self.cookies[COOKIE] = await self.solver.cookie(challenge)
                self.current_path = path  # the challenge page reloads itself
            else:
                break
        self.current_path = path
        return response

    async def load_style_sheet(self, page: Response) -> None:
        """Loads the page's first style sheet, unless the browser has already cached one."""
        if self.cached_style_sheet or page.status != 200:
            return
        link = re.search(r'<link rel="stylesheet" href="([^"]+)"', page.text())
        if not link:
            return
        path = local_path(html.unescape(link[1]))
        with suppress(*FAILURES):
            async with asyncio.timeout(TIMEOUT_S):
                response = await self.request(path, STYLE_SHEET | self.referrer())
            if response.status == 200:
                self.cached_style_sheet = path

    async def log_in(self, login: Login) -> bool:
        """Loads the login form and submits it. Returns whether the site accepted the password."""
        async with asyncio.timeout(TIMEOUT_S):
            form = await self.navigate(login.path)
        if form.status != 200:
            return False
        await self.load_style_sheet(form)
        body = urlencode(hidden_fields(form.text()) | login.fields).encode()
        async with asyncio.timeout(TIMEOUT_S):
            response = await self.request(login.path, NAVIGATION | self.referrer() | FORM, body)
        if response.status not in REDIRECTS:
            return False
        with suppress(*FAILURES):
            async with asyncio.timeout(TIMEOUT_S):
                await self.navigate(local_path(response.headers["location"]))
        return True

    def referrer(self) -> Headers:
        if self.current_path is None:
            return {}
        return {"Sec-Fetch-Site": "same-origin", "Referer": f"http://{SITE}{self.current_path}"}


def local_path(url: str) -> str:
    return url.removeprefix(f"http://{SITE}")


def hidden_fields(page: str) -> dict[str, str]:
    """Returns the page's hidden inputs, such as CSRF tokens. If a name repeats, the first value is used."""
    fields: dict[str, str] = {}
    for tag in re.findall(r"<input [^>]*>", page):
        attributes = dict(re.findall(r'(\w+)="([^"]*)"', tag))
        if attributes.get("type") == "hidden" and "name" in attributes:
            fields.setdefault(attributes["name"], html.unescape(attributes.get("value", "")))
    return fields


def git_command(name: str, *arguments: str) -> bytes:
    """Encodes a command of git's protocol version 2."""
    def packet(line: str) -> str:
        return f"{len(line) + 5:04x}{line}\n"
    packets = [packet(f"command={name}"), "0001", *map(packet, arguments), "0000"]
    return "".join(packets).encode()
