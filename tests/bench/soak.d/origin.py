"""An origin whose bodies follow from their URL and version, so that a visitor can check each byte."""
import collections, http.server, random, threading, zlib

_rng = random.Random(1)
_words = [_rng.randbytes(_rng.randint(2, 5)).hex() for _ in range(4000)]
TEXT, BYTES = " ".join(_rng.choices(_words, k=200_000)).encode(), _rng.randbytes(48 << 20)
# By the first segment of the path: the content type, the source of the bytes, and the range of sizes.
KINDS = {"page": ("text/html", TEXT, 2_000, 400_000), "image": ("image/png", BYTES, 1_000, 200_000),
         "private": ("text/html", TEXT, 2_000, 100_000), "download": ("application/zip", BYTES, 4 << 20, 32 << 20)}


def body(host, path, version):
    """The first line is the version."""
    _, source, least, most = KINDS[path.split("/")[1]]
    rng = random.Random(zlib.crc32(f"{host}{path} {version}".encode()))
    size = int(least * (most / least) ** rng.random())
    start = rng.randrange(len(source) - size)
    return b"%d\n" % version + source[start:start + size]


class Origin:
    def __init__(self, world, host):
        # The version of each site's objects, and the number of requests for each site.
        self.versions, self.requests, origin = collections.Counter(), collections.Counter(), self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self):
                site = self.headers["Host"].split(".")[0]
                kind = self.path.split("/")[1]
                if kind not in KINDS:
                    return self.send_error(404)
                origin.requests[site] += 1
                version = origin.versions[site]
                content = body(site, self.path, version)
                self.send_response(200)
                self.send_header("Content-Type", KINDS[kind][0])
                self.send_header("Content-Length", len(content))
                self.send_header("Cache-Control", "private" if kind == "private" else "max-age=86400")
                self.send_header("ETag", f'"{version}"')
                self.end_headers()
                self.wfile.write(content)

            def log_message(self, *_):
                pass

        class Server(http.server.ThreadingHTTPServer):
            request_queue_size = 512

            def handle_error(self, *_):
                """An edge that is stopped closes its connections."""

        with world.at(host):
            server = Server((host.ip, 8000), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.url = f"http://{host.ip}:8000"
