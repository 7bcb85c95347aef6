"""A control plane and edges in real cities, and what each of them uses."""
import contextlib, http.client, json, os, pathlib, subprocess, time

from cluster import CITIES
from network import PLACE, Host, World
from origin import Origin

ZONE = "cdn.example.test"
START_MAX_S, STARTED_TOGETHER = 300, 20


def wait_until(what, holds, seconds=START_MAX_S):
    """Returns the seconds until `holds` is true."""
    began = time.monotonic()
    while not holds():
        if time.monotonic() - began > seconds:
            raise SystemExit(f"soak: not within {seconds} s: {what}")
        time.sleep(0.2)
    return time.monotonic() - began


class Node:
    """One program on a host. `port` serves its metrics."""

    def __init__(self, world, host, name, port, command, config):
        self.world, self.host, self.name, self.port, self.command = world, host, name, port, command
        self.data, self.config, self.log = (world.work / f"{name}{suffix}" for suffix in ("", ".toml", ".log"))
        self.config.write_text(f'[node]\nid = "{name}"\ndata_dir = "{self.data}"\n{config}')
        self.process = None

    def start(self, *wrapper):
        with self.world.at(self.host), open(self.log, "ab") as log:
            self.process = subprocess.Popen([*wrapper, *self.command, "--config", self.config], stdout=log, stderr=log)
        self.world.children.append(self.process)

    def stop(self, signal):
        self.process.send_signal(signal)
        self.process.wait(START_MAX_S)
        self.world.children.remove(self.process)

    def request(self, method, path, body=None):
        """Returns the status and the text of a response, or 0 and the error."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        try:
            with self.world.at(self.host):
                connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()

    def call(self, method, path, body=None):
        status, text = self.request(method, path, body)
        if not 200 <= status < 300:
            raise SystemExit(f"soak: {method} {path} on {self.name}: {status} {text}")
        return json.loads(text) if text else None

    def wait_until_ready(self):
        return wait_until(f"{self.name} is ready", lambda: self.request("GET", "/readyz")[0] == 200)

    def metrics(self):
        lines = self.request("GET", "/metrics")[1].splitlines()
        return dict(line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))

    def memory_mib(self, field="VmRSS"):
        lines = pathlib.Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024

    def cpu_s(self):
        return time.clock_gettime((~self.process.pid << 3) | 2)

    def stored_mib(self):
        blocks = 0
        for path in self.data.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
        return blocks / 2048

    def sample(self):
        return {"memory, MiB": self.memory_mib("RssAnon"), "open files": len(os.listdir(f"/proc/{self.process.pid}/fd")),
                "series": len(self.metrics()), "stored, MiB": self.stored_mib()}


class Cluster:
    """The origin and the control plane are in Virginia. The edges take the cities in turn, and the first is a name server."""

    def __init__(self, world, programs, edges, edge_settings):
        self.world, (home, *hosts) = world, world.hosts
        self.origin = Origin(world, home)
        (world.work / "secret").write_text(os.urandom(16).hex())
        (world.work / "secret").chmod(0o600)
        secret = f'[cluster]\nsecret_file = "{world.work}/secret"\n'
        self.control = Node(world, home, "control", 7900, [programs / "control-plane", "serve"], f"""
[listen]\nhttp = "0.0.0.0:7900"\ngossip = "{home.ip}:7946"\n{secret}[origins]\nallow_private = true
[dns]\nzone = "{ZONE}"\nname_servers = ["ns1.example.test", "ns2.example.test"]\nresolver = "127.0.0.1:9"\n""")
        self.edges = []
        for number in range(edges):
            turn, host = number // len(hosts), hosts[number % len(hosts)]
            dns = f'dns = "{host.ip}:53"' if number == 0 else ""
            edge = Node(world, host, f"edge-{number}", 9000 + turn, [programs / "edge-node"], f"""region = "{host.region}"
latitude = {PLACE[host.city][0]}\nlongitude = {PLACE[host.city][1]}\n[listen]\n{dns}\nadmin = "127.0.0.1:{9000 + turn}"
http = "{host.ip}:{80 + 1000 * turn}"\nhttps = "{host.ip}:{443 + 1000 * turn}"\npeer = "{host.ip}:{7100 + turn}"\ngossip = "{host.ip}:{7200 + turn}"
{secret}seeds = ["{home.ip}:7946"]\ncontrol_plane = ["http://{home.ip}:7900"]\n{edge_settings}\n""")
            edge.https = 443 + 1000 * turn
            self.edges.append(edge)

    def start(self, *first_wrapper):
        """Starts all nodes with the site `www`. The first edge is started through `first_wrapper`."""
        # It needs the CPU time of twenty edges, but on an overloaded machine it would get that of one.
        self.control.start("nice", "-n", "-15")
        self.control.wait_until_ready()
        self.add_site("www")
        for first in range(0, len(self.edges), STARTED_TOGETHER):
            group = self.edges[first:first + STARTED_TOGETHER]
            for edge in group:
                edge.start(*(first_wrapper if edge is self.edges[0] else ()))
            for edge in group:
                edge.wait_until_ready()
        sees_all = lambda edge: int(edge.metrics().get('edge_members{state="ready"}', 0)) >= len(self.edges)
        for edge in self.edges:
            wait_until(f"{edge.name} sees all nodes", lambda: sees_all(edge))

    def add_site(self, name):
        site = {"hosts": [f"{name}.{ZONE}"], "origins": [self.origin.url], "tls": "internal"}
        self.control.call("PUT", f"/v1/sites/{name}", site)

    def purge(self, site, **what):
        return self.control.call("POST", "/v1/purges", {"site": site, **what})

    def resolve(self):
        """Returns the addresses that the name server offers for the site `www`."""
        host = self.edges[0].host
        with self.world.at(host):
            return subprocess.run(["dig", "-r", "+short", f"@{host.ip}", f"www.{ZONE}"], capture_output=True, text=True).stdout.split()


@contextlib.contextmanager
def cluster(work, programs, edges, edge_settings=""):
    names = ["fra", "vir", "sin", "sfo", "lon", "tyo", "syd", "sao"][:edges]
    with World([Host("home", "eastus2"), *(Host(name, *CITIES[name]) for name in names)], work) as world:
        yield Cluster(world, programs, edges, edge_settings)
