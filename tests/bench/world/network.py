"""Hosts in real cities on one machine: a network namespace each, joined by wan.c with measured round trips."""
import asyncio, contextlib, csv, ctypes, os, pathlib, signal, socket, subprocess, sys, time
from dataclasses import dataclass

HERE = pathlib.Path(__file__).resolve().parent
DATA = HERE.parent.parent / "data"
RTT = {(r["from"], r["to"]): float(r["rtt_ms"]) for r in csv.DictReader(open(DATA / "azure-rtt-ms.csv"))}
PLACE = {r["id"]: (float(r["lat"]), float(r["lon"])) for r in csv.DictReader(open(DATA / "azure-regions.csv"))}
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass
class Host:
    name: str
    city: str
    region: str = ""
    up_mbit: float = 1000
    down_mbit: float = 1000
    last_mile_ms: float = 0.5
    last_mile_loss: float = 0
    ip: str = ""
    ns: str = ""


def rtt_ms(a, b):
    far = 0 if a.city == b.city else RTT.get((a.city, b.city)) or RTT[b.city, a.city]
    return far + a.last_mile_ms + b.last_mile_ms


class World:
    """`far_loss` is the share of packets lost on paths above 50 ms. TCP is set as Debian and Ubuntu ship it."""

    def __init__(self, hosts, work, far_loss=0.0, congestion="cubic"):
        self.hosts, self.work, self.children = hosts, pathlib.Path(work), []
        self.home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.far_loss, self.congestion = far_loss, congestion

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that __exit__ cleans up
        subprocess.run(["cc", "-O2", "-o", self.work / "wan", HERE / "wan.c"], check=True)
        for i, h in enumerate(self.hosts):
            h.ip, h.ns = f"10.77.0.{i + 1}", f"world{os.getpid()}-{h.name}"
            subprocess.run(["ip", "netns", "add", h.ns], check=True)
        loss = lambda a, b: (self.far_loss if rtt_ms(a, b) > 50 else 0) + a.last_mile_loss + b.last_mile_loss
        plan = [len(self.hosts)] + [f"{h.ns} {h.up_mbit} {h.down_mbit}" for h in self.hosts]
        plan += [f"{rtt_ms(a, b) / 2} {loss(a, b)}" for a in self.hosts for b in self.hosts]
        self.wan = subprocess.Popen(["nice", "-n", "-15", self.work / "wan"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.wan.stdin.write("\n".join(map(str, plan)) + "\n")
        self.wan.stdin.close()
        assert self.wan.stdout.readline() == "ready\n"
        for h in self.hosts:
            self.run(h, "sh", "-ec", f"""ip link set lo up; ip addr add {h.ip}/24 dev wan0; ip link set wan0 txqueuelen 10000 up
                ip route replace 10.77.0.0/24 dev wan0 congctl {self.congestion}
                sysctl -qw net.ipv4.tcp_rmem='4096 131072 6291456' net.ipv4.tcp_no_metrics_save=1""")
        return self

    def __exit__(self, *_):
        self.stop(self.children)
        self.wan.kill(), self.wan.wait()
        for h in self.hosts:
            subprocess.run(["ip", "netns", "del", h.ns])

    def run(self, host, *argv, **options):
        return subprocess.run(["ip", "netns", "exec", host.ns, *map(str, argv)], **{"check": True, **options})

    def start(self, host, log, *argv):
        out = open(self.work / log, "ab")
        child = subprocess.Popen(["ip", "netns", "exec", host.ns, "nice", "-n", "-10", *map(str, argv)], stdout=out, stderr=out)
        self.children.append(child)
        return child

    def stop(self, children):
        for child in list(children):
            child.kill(), child.wait()
            self.children.remove(child)

    @contextlib.contextmanager
    def at(self, host):
        """Sockets that are made inside belong to this host."""
        fd = os.open(f"/run/netns/{host.ns}", os.O_RDONLY)
        assert _libc.setns(fd, 0) == 0
        try:
            yield
        finally:
            _libc.setns(self.home, 0)
            os.close(fd)


class Client:
    """A plain HTTP/1.1 client with keep-alive, from a host to a port of the same host."""

    def __init__(self, world, host, port, site, address="127.0.0.1"):
        self.world, self.host, self.port, self.site, self.address, self.idle = world, host, port, site, address, []

    async def get(self, path, headers=""):
        """Returns the seconds to the headers and to the last byte, the status, the body length and the headers."""
        began = time.monotonic()
        while self.idle and began - self.idle[-1][2] > 4:
            self.idle.pop()[1].close()
        if self.idle:
            reader, writer, _ = self.idle.pop()
        else:
            with self.world.at(self.host):
                sock = socket.create_connection(("127.0.0.1", self.port), source_address=(self.address, 0))
            reader, writer = await asyncio.open_connection(sock=sock, limit=1 << 20)
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {self.site}\r\n{headers}\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        first = time.monotonic() - began
        left = length = int(head.split("content-length:")[1].split()[0])
        while left:
            part = await reader.read(min(left, 1 << 20))
            if not part:
                raise ConnectionError("truncated body")
            left -= len(part)
        if "connection: close" not in head:
            self.idle.append((reader, writer, time.monotonic()))
        return first, time.monotonic() - began, int(head.split()[1]), length, head
