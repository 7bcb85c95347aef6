"""What runs in front of the origin: a cluster, nginx, HAProxy or nothing."""
import secrets
import zlib
from abc import ABC, abstractmethod
from pathlib import Path

from client import SITE, Endpoint
from nginx import start_nginx
from origin import ENDPOINT, Origin
from places import Place
from processes import Processes

ORIGIN = f"{ENDPOINT[0]}:{ENDPOINT[1]}"
PORT = 8080

CONTROL_PLANE = """
[node]
id = "control"
data_dir = "{work}/control"
[listen]
http = "{control}:7900"
gossip = "{control}:7946"
[cluster]
name = "overload"
secret_file = "{work}/secret"
[[site]]
name = "www"
hosts = ["{site}"]
origins = ["http://{origin}"]
"""
EDGE = """
[node]
id = "{name}"
region = "{place.city}"
latitude = {place.position[0]}
longitude = {place.position[1]}
data_dir = "{work}/{name}"
[listen]
http = "{place.public}:{port}"
admin = "{place.private}:9090"
peer = "{place.private}:7947"
gossip = "{place.private}:7946"
[cluster]
name = "overload"
secret_file = "{work}/secret"
seeds = ["{control}:7946"]
control_plane = ["http://{control}:7900"]
"""
NGINX = """
    limit_req_zone $binary_remote_addr zone=clients:20m rate=2r/s;
    proxy_cache_path {work}/nginx-cache keys_zone=files:10m;
    upstream origin {{
        server {origin};
        keepalive 32;
    }}
    server {{
        listen 127.0.0.1:{port} backlog=4096;
        location / {{
            limit_req zone=clients burst=20 nodelay;
            proxy_pass http://origin;
            proxy_cache files;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_set_header Host $host;
            proxy_set_header X-Forwarded-For $remote_addr;
        }}
    }}
"""
HAPROXY = """
global
    maxconn 4000
defaults
    mode http
    option forwardfor
    option abortonclose
    timeout connect 3s
    timeout client 30s
    timeout server 30s
    timeout queue 5s
cache files
    total-max-size 64
    max-object-size 4000000
    max-age 3600
    process-vary on
frontend site
    bind 127.0.0.1:{port}
    acl has_session req.cook({session_cookie}) -m found
    acl is_expensive url_reg '{expensive_urls}'
    acl is_static url_reg '{static_urls}'
    http-request set-priority-class int(-10) if has_session
    http-request set-priority-class int(10) if is_expensive !has_session
    use_backend static if is_static
    default_backend application
backend application
    server origin {origin} maxconn {workers}
backend static
    http-request cache-use files
    http-response cache-store files
    server origin {origin}
"""


class Front(ABC):
    endpoints: list[Endpoint] = [("127.0.0.1", PORT)]

    def __init__(self, processes: Processes, origin: Origin, programs: Path, places: list[Place]) -> None:
        self.processes = processes
        self.origin = origin
        self.programs = programs
        self.places = places

    def start(self) -> None:
        """Returns as soon as all endpoints accept connections."""
        self.launch()
        for endpoint in self.endpoints:
            self.processes.wait_for_port(endpoint)

    @abstractmethod
    def launch(self) -> None: ...

    def endpoint_for(self, address: str) -> Endpoint:
        return self.endpoints[zlib.crc32(address.encode()) % len(self.endpoints)]


class Skerry(Front):
    """A control plane beside the origin, and the edges, with default site settings."""

    @property
    def endpoints(self) -> list[Endpoint]:
        return [(place.public, PORT) for place in self.places]

    def site_settings(self) -> str:
        return ""

    def launch(self) -> None:
        work = self.processes.work
        secret = work / "secret"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(16))
        config = work / "control.toml"
        config.write_text(CONTROL_PLANE.format(work=work, control=ENDPOINT[0], site=SITE, origin=ORIGIN) + self.site_settings())
        self.processes.start("control", self.programs / "control-plane", "serve", "--config", config)
        self.processes.wait_for_port((ENDPOINT[0], 7900))
        for number, place in enumerate(self.places, start=1):
            name = f"edge{number}"
            config = work / f"{name}.toml"
            config.write_text(EDGE.format(work=work, name=name, control=ENDPOINT[0], place=place, port=PORT))
            self.processes.start(name, *place.prefix, self.programs / "edge-node", "--config", config)


class Declared(Skerry):
    """The same with the origin's number of workers."""

    def site_settings(self) -> str:
        return f"origin_workers = {self.origin.workers}\n"


class Nginx(Front):
    """A cache with a rate limit per address."""

    def launch(self) -> None:
        start_nginx(self.processes, "nginx", NGINX.format(work=self.processes.work, origin=ORIGIN, port=PORT))


class Haproxy(Front):
    """A queue tuned for the origin: sessions first, expensive pages last. Static files are cached and bypass it."""

    def launch(self) -> None:
        config = self.processes.work / "haproxy.conf"
        config.write_text(HAPROXY.format(
            port=PORT,
            origin=ORIGIN,
            workers=self.origin.workers,
            session_cookie=self.origin.session_cookie,
            expensive_urls=self.origin.expensive_urls,
            static_urls=self.origin.static_urls,
        ))
        self.processes.start("haproxy", "haproxy", "-db", "-f", config)


class Direct(Front):
    endpoints = [ENDPOINT]

    def launch(self) -> None:
        """Starts nothing, because clients connect to the origin."""


FRONTS: dict[str, type[Front]] = {"skerry": Skerry, "declared": Declared, "nginx": Nginx, "haproxy": Haproxy, "direct": Direct}
