"""A model of an application with a fixed pool of workers. Like PHP-FPM, it finishes requests whose clients have left."""
import asyncio
import random
import secrets
import sys
import time
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import parse_qs

from client import FAILURES, Headers
from origin import ENDPOINT, PASSWORD

# The mean time of other requests, as a share of that of a commit page. The distribution is log-normal.
CHEAP_SHARE = 0.1
SIGMA = 0.5

HEAD = '<!DOCTYPE html><html><head><title>Model</title><link rel="stylesheet" href="/site.css"></head>'
PAGE = HEAD + "<body>" + "<p>A paragraph of the page.</p>" * 100 + "</body></html>"
LOGIN_FORM = HEAD + '<body><form method="post"><input name="user"><input name="password" type="password"></form></body></html>'
PRIVATE = {"Content-Type": "text/html; charset=utf-8", "Cache-Control": "private, max-age=0"}


class Size(NamedTuple):
    workers: int = 4
    pages_per_s: int = 10
    # Further waiting requests get 502.
    backlog: int = 511


class Request(NamedTuple):
    method: str
    path: str
    headers: Headers
    body: bytes


class Reply(NamedTuple):
    status: int
    headers: Headers
    body: str = ""

    def encode(self) -> bytes:
        lines = [f"HTTP/1.1 {self.status} {HTTPStatus(self.status).phrase}", f"Content-Length: {len(self.body)}"]
        lines += [f"{name}: {value}" for name, value in self.headers.items()]
        return "\r\n".join([*lines, "", self.body]).encode()


class Pool:
    """The workers. A request is assigned to the one that becomes free first."""

    def __init__(self, size: Size) -> None:
        self.size = size
        self.free_at = [0.0] * size.workers
        self.requests = 0
        self.assigned_s = 0.0
        self.rng = random.Random(1)

    def is_full(self) -> bool:
        return self.requests >= self.size.workers + self.size.backlog

    async def work(self, mean_s: float) -> None:
        cost_s = mean_s * self.rng.lognormvariate(-SIGMA**2 / 2, SIGMA)
        now = time.monotonic()
        worker = self.free_at.index(min(self.free_at))
        self.free_at[worker] = max(now, self.free_at[worker]) + cost_s
        self.assigned_s += cost_s
        self.requests += 1
        await asyncio.sleep(self.free_at[worker] - now)
        self.requests -= 1

    def busy_s(self) -> float:
        """Returns how long the average worker has worked."""
        now = time.monotonic()
        remaining_s = sum(max(0, free_at - now) for free_at in self.free_at)
        return (self.assigned_s - remaining_s) / self.size.workers


async def main() -> None:
    pool = Pool(Size(*map(int, sys.argv[1:])))

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                reply = await respond(pool, await read_request(reader))
                writer.write(reply.encode())
        except FAILURES:
            writer.close()

    server = await asyncio.start_server(serve, *ENDPOINT, backlog=4096)
    await server.serve_forever()


async def respond(pool: Pool, request: Request) -> Reply:
    if request.path == "/site.css":
        return Reply(200, {"Content-Type": "text/css", "Cache-Control": "max-age=3600"}, "p { margin: 1em }")
    if request.path == "/busy":
        return Reply(200, PRIVATE, str(pool.busy_s()))
    if pool.is_full():
        return Reply(502, PRIVATE)
    await pool.work(pool.size.workers / pool.size.pages_per_s * (1 if request.path.startswith("/commit/") else CHEAP_SHARE))
    if request.path == "/login":
        return log_in(request)
    if request.path == "/feed/":
        return Reply(200, PRIVATE | {"Content-Type": "application/atom+xml"}, "<feed/>")
    if request.path.startswith("/repo.git/"):
        kind = "advertisement" if request.method == "GET" else "result"
        return Reply(200, PRIVATE | {"Content-Type": f"application/x-git-upload-pack-{kind}"}, "0000")
    return Reply(200, PRIVATE, PAGE)


def log_in(request: Request) -> Reply:
    """The form starts an anonymous session, and the right password replaces it with a new one."""
    new_session = {"Set-Cookie": f"session={secrets.token_hex(16)}; Path=/; HttpOnly; SameSite=Lax"}
    form = parse_qs(request.body.decode())
    if request.method == "POST" and form.get("password") == [PASSWORD]:
        return Reply(303, PRIVATE | new_session | {"Location": "/"})
    if request.method == "GET" and "session=" not in request.headers.get("cookie", ""):
        return Reply(200, PRIVATE | new_session, LOGIN_FORM)
    return Reply(200, PRIVATE, LOGIN_FORM)


async def read_request(reader: asyncio.StreamReader) -> Request:
    head = await reader.readuntil(b"\r\n\r\n")
    request_line, *lines = head.decode("latin-1").rstrip().split("\r\n")
    method, path, _ = request_line.split()
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    return Request(method, path, headers, body)


if __name__ == "__main__":
    asyncio.run(main())
