"""An HTTP/1.1 client that chooses its source address. Each request has its own connection."""
import asyncio
import gzip
from dataclasses import dataclass

SITE = "www.example.test"
# The ways in which an exchange can fail. OSError includes TimeoutError.
FAILURES = (OSError, asyncio.IncompleteReadError)

Endpoint = tuple[str, int]
Headers = dict[str, str]


@dataclass
class Response:
    status: int
    headers: Headers
    set_cookies: list[str]
    body: bytes = b""

    def text(self) -> str:
        if self.headers.get("content-encoding") == "gzip":
            return gzip.decompress(self.body).decode(errors="replace")
        return self.body.decode(errors="replace")


async def exchange(server: Endpoint, source: str, path: str, headers: Headers, body: bytes | None = None) -> Response:
    """Sends a GET request, or a POST request if there is a body, and reads the whole response."""
    method = "GET" if body is None else "POST"
    lines = [f"{method} {path} HTTP/1.1", f"Host: {SITE}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    if body is not None:
        lines.append(f"Content-Length: {len(body)}")
    head = "\r\n".join(lines) + "\r\n\r\n"

    reader, writer = await asyncio.open_connection(*server, local_addr=(source, 0))
    try:
        writer.write(head.encode() + (body or b""))
        response = await read_head(reader)
        while response.status < 200:
            response = await read_head(reader)
        response.body = await read_body(reader, response)
        return response
    finally:
        writer.close()


async def read_head(reader: asyncio.StreamReader) -> Response:
    head = await reader.readuntil(b"\r\n\r\n")
    status_line, *lines = head.decode("latin-1").rstrip().split("\r\n")
    response = Response(int(status_line.split()[1]), {}, [])
    for line in lines:
        name, _, value = line.partition(":")
        if name.lower() == "set-cookie":
            response.set_cookies.append(value.strip())
        else:
            response.headers[name.lower()] = value.strip()
    return response


async def read_body(reader: asyncio.StreamReader, response: Response) -> bytes:
    if response.status in (204, 304):
        return b""
    if "content-length" in response.headers:
        return await reader.readexactly(int(response.headers["content-length"]))
    if response.headers.get("transfer-encoding") != "chunked":
        return await reader.read()
    chunks = []
    while size := int(await reader.readuntil(b"\r\n"), 16):
        chunks.append(await reader.readexactly(size))
        await reader.readexactly(2)
    return b"".join(chunks)
