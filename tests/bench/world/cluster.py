"""A cluster beside nginx caches on the same network. Clients run on the edges, so the times are those behind the edge."""
import asyncio, itertools, os, random, statistics, subprocess, time
from network import PLACE, Client, Host, World, rtt_ms

SITE, OBJECTS, LARGE_BYTES = "www.example.test", 3000, 64 << 20
PER_S = {"web": 150, "quiet": 8}
CITIES = {"vir": ("eastus", "na"), "sfo": ("westus", "na"), "fra": ("germanywestcentral", "eu"), "lon": ("uksouth", "eu"),
          "sin": ("southeastasia", "as"), "tyo": ("japaneast", "as"), "syd": ("australiaeast", "oc"), "sao": ("brazilsouth", "sa")}
# The origin's city, and the edges.
FLEETS = {"eight": ("eastus2", list(CITIES)), "three": ("eastus2", ["vir", "fra", "sin"]), "europe": ("westeurope", list(CITIES)),
          "none-near": ("eastus2", [name for name in CITIES if name != "vir"])}
NGINX = """daemon off; master_process off; user root; pid {dir}/pid; error_log {dir}/error.log; events {{ worker_connections 4096; }}
http {{ client_body_temp_path {dir}/t1; proxy_temp_path {dir}/t2; fastcgi_temp_path {dir}/t3; uwsgi_temp_path {dir}/t4; scgi_temp_path {dir}/t5;
keepalive_requests 100000; ssl_protocols TLSv1.3; ssl_certificate {work}/cert.pem; ssl_certificate_key {work}/key.pem; {body} }}"""


class Fleet:
    """An origin and its edges, nearest first, and the seed of their objects and requests."""

    def __init__(self, name, seed):
        city, names = FLEETS[name]
        self.origin, self.seed = Host("origin", city, up_mbit=300), seed
        self.edges = [Host(name, *CITIES[name]) for name in names]
        self.by_distance = sorted(self.edges, key=lambda edge: rtt_ms(edge, self.origin))


def nginx(world, host, name, body):
    folder = world.work / name
    folder.mkdir()
    (folder / "nginx.conf").write_text(NGINX.format(dir=folder, work=world.work, body=body))
    return world.start(host, f"{name}.log", "nginx", "-c", folder / "nginx.conf")


def make_certificate(work, name):
    subprocess.run(f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN={SITE} -addext 'subjectAltName=DNS:{name}'"
                   f" -addext basicConstraints=CA:FALSE -keyout {work}/key.pem -out {work}/cert.pem", shell=True, check=True, capture_output=True)


def start_origin(world, fleet):
    work, rng = world.work, random.Random(fleet.seed)
    make_certificate(work, SITE)
    (work / "www").mkdir()
    for i in range(OBJECTS):  # a median of 24 kB, as on the web
        (work / "www" / f"{i}.bin").write_bytes(rng.randbytes(min(int(rng.lognormvariate(10.1, 1.3)) + 200, 2_000_000)))
    (work / "www" / "page.bin").write_bytes(rng.randbytes(60_000))
    (work / "www" / "large.bin").write_bytes(rng.randbytes(LARGE_BYTES))
    nginx(world, fleet.origin, "origin", f"""log_format short '$body_bytes_sent'; access_log {work}/asked short;
        server {{ listen 443 ssl; root {work}/www; expires 1d; location = /page.bin {{ expires off; add_header Cache-Control "private, no-store"; }} }}""")


def start_nginx(world, fleet, name, tiered):
    """A cache on each edge, as its manual advises. With `tiered`, all others use the edge nearest to the origin as their parent."""
    for e in fleet.edges:
        parent = fleet.by_distance[0] if tiered and e is not fleet.by_distance[0] else fleet.origin
        yield nginx(world, e, f"{name}-{e.name}", f"""access_log off; proxy_cache_path {world.work}/{name}-{e.name}/cache keys_zone=c:20m inactive=1d use_temp_path=off;
            upstream up {{ server {parent.ip}:443; keepalive 32; keepalive_requests 100000; }}
            server {{ listen 8080; listen 443 ssl; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host; proxy_ssl_protocols TLSv1.3;
              location / {{ proxy_pass https://up; proxy_cache c; proxy_cache_lock on; proxy_cache_lock_timeout 60s; proxy_cache_lock_age 60s; }}
              location = /page.bin {{ proxy_pass https://up; }} }}""")


def live_rule(folder):
    """The rule of docs/video.md that shares live playlists."""
    return f'\n[[site.rule]]\npath = "{folder}*.m3u8"\nttl_override = "5s"\nstrip_cookies = true\n'


def start_cdn(world, fleet, name, programs, cluster_extra="", hosts=SITE, site_extra="", declares_uplinks=False):
    folder = world.work / name
    folder.mkdir()
    (folder / "secret").write_text("0123456789abcdef0123456789abcdef\n")
    (folder / "secret").chmod(0o600)
    cluster = f'[cluster]\nname = "world"\nsecret_file = "{folder}/secret"\n'
    (folder / "control.toml").write_text(f"""[node]\nid = "control"\ndata_dir = "{folder}/control"
[listen]\nhttp = "{fleet.origin.ip}:7900"\ngossip = "{fleet.origin.ip}:7946"\n{cluster}[[site]]\nname = "www"\nhosts = ["{hosts}"]
origins = [{{ url = "https://{fleet.origin.ip}", sni = "{SITE}" }}]\nhttp = "allow"\nca_file = "{world.work}/cert.pem"\n{site_extra}\n""")
    yield world.start(fleet.origin, f"{name}-control.log", programs / "control-plane", "serve", "--config", folder / "control.toml")
    for e in fleet.edges:
        (folder / f"{e.name}.toml").write_text(f"""[node]\nid = "{e.name}"\nregion = "{e.region}"\nlatitude = {PLACE[e.city][0]}\nlongitude = {PLACE[e.city][1]}
data_dir = "{folder}/{e.name}"\n[listen]\nhttp = "127.0.0.1:8080"\nhttps = "{e.ip}:443"\npeer = "{e.ip}:7947"\ngossip = "{e.ip}:7946"
{cluster}{cluster_extra}\nseeds = ["{fleet.origin.ip}:7946"]\ncontrol_plane = ["http://{fleet.origin.ip}:7900"]
[[certificate]]\ncert = "{world.work}/cert.pem"\nkey = "{world.work}/key.pem"
[traffic]\nbytes_per_s = {int(e.up_mbit * 125_000) if declares_uplinks else 0}\n""")
        yield world.start(e, f"{name}-{e.name}.log", programs / "edge-node", "--config", folder / f"{e.name}.toml")
    time.sleep(15)  # the nodes find and measure each other


SYSTEMS = {"cdn": start_cdn,
           "cdn-no-offers": lambda *arguments: start_cdn(*arguments, 'offers = "0B"'),
           "nginx": lambda world, fleet, name, _: start_nginx(world, fleet, name, False),
           "nginx-tiered": lambda world, fleet, name, _: start_nginx(world, fleet, name, True)}


def requests(fleet, per_s, seconds=40):
    """Yields (time, edge, object) at random times and edges; popularity by Zipf (0.9)."""
    rng, due = random.Random(fleet.seed + 1), 0
    weights = list(itertools.accumulate(1 / (i + 1) ** 0.9 for i in range(OBJECTS)))
    while (due := due + rng.expovariate(per_s)) < seconds:
        number = rng.choices(range(OBJECTS), cum_weights=weights)[0]
        yield due, rng.choice(fleet.edges), number


def summary(times_ms):
    times = sorted(times_ms)
    return {"mean ms": statistics.mean(times)} | {f"p{p} ms": times[len(times) * p // 100] for p in (50, 95, 99)}


def limit(fleet, per_s, www):
    """The best case for fetching on demand: each miss takes one round trip to the nearest copy, and the time of its bytes on the link."""
    holders, times = {}, []
    for _, edge, number in requests(fleet, per_s):
        copies, bits = holders.setdefault(number, [fleet.origin]), 8 * (www / f"{number}.bin").stat().st_size
        times.append(0 if edge in copies else min(rtt_ms(edge, c) + bits / c.up_mbit / 1000 for c in copies))
        copies.append(edge)
    return summary(times) | {"origin requests": len(holders)}


async def demand(fleet, clients, tag):
    """Sends each request at its time, however late earlier responses are. Times are those to the last byte."""
    tasks, began = [], time.monotonic()
    for due, edge, number in requests(fleet, PER_S[tag]):
        await asyncio.sleep(began + due - time.monotonic())
        tasks.append(asyncio.create_task(clients[edge.name].get(f"/{number}.bin?{tag}")))
    responses = await asyncio.gather(*tasks, return_exceptions=True)
    good = [r[1] * 1000 for r in responses if not isinstance(r, Exception) and r[2] == 200]
    return summary(good) | {"failed": len(responses) - len(good)}


async def web(fleet, clients):
    return await demand(fleet, clients, "web")


async def quiet(fleet, clients):
    return await demand(fleet, clients, "quiet")


async def dynamic(fleet, clients):
    """A private page of 60 kB from the five farthest edges, in round trips to the origin. The limit is 1."""
    far = fleet.by_distance[1:][-5:]

    async def trips():
        responses = await asyncio.gather(*(clients[e.name].get("/page.bin") for e in far))
        return statistics.mean(a[1] * 1000 / rtt_ms(e, fleet.origin) for a, e in zip(responses, far))
    result = {}
    for label, pause in [("after 40 s, trips", 40), ("after 3 s, trips", 3), ("at once, trips", 0)]:
        await asyncio.sleep(pause)
        result[label] = await trips()
    return result


async def download_s(clients, names, tag):
    """Returns the seconds until all these edges have served the large object, or infinity if one fails."""
    responses = await asyncio.gather(*(asyncio.wait_for(clients[n].get(f"/large.bin?{tag}"), 150) for n in names), return_exceptions=True)
    return max(a[1] if not isinstance(a, Exception) and a[3] == LARGE_BYTES else float("inf") for a in responses)


async def large(fleet, clients):
    """64 MiB: to the farthest edge when no edge has it, then to the second farthest."""
    far, second = farthest(fleet)
    return {"cold, s": await download_s(clients, [far], "one"), "second edge, s": await download_s(clients, [second], "one")}


async def large_all(fleet, clients):
    """64 MiB to all edges at once."""
    return {"s": await download_s(clients, clients, "all")}


def farthest(fleet):
    """Returns Sydney, if the fleet has it, and the farthest other edge."""
    names = sorted((e.name for e in reversed(fleet.by_distance)), key=lambda name: name != "syd")
    return names[:2]


async def lossy(fleet, clients):
    """64 MiB to the farthest edge. It runs on a network that loses 0.1 % of the packets on long paths."""
    return {"s": await download_s(clients, farthest(fleet)[:1], "lossy")}


SCENARIOS = {"web": web, "quiet": quiet, "dynamic": dynamic, "large": large, "large-all": large_all, "lossy": lossy}
LOSS = {"lossy": 0.001}


def wan_bytes(world, hosts, direction):
    """Returns the bytes that the hosts have sent ("tx") or received ("rx")."""
    counter = f"/sys/class/net/wan0/statistics/{direction}_bytes"
    return sum(int(world.run(host, "cat", counter, capture_output=True).stdout) for host in hosts)


def measure(work, programs, fleet, systems, scenarios, congestion, report):
    """Runs the scenarios for each system, and calls `report` with the scenario, the system and its figures."""
    for loss in sorted({LOSS.get(scenario, 0) for scenario in scenarios}):
        chosen = [scenario for scenario in scenarios if LOSS.get(scenario, 0) == loss]
        folder = work / f"loss-{loss}"
        folder.mkdir()
        with World([fleet.origin, *fleet.edges], folder, loss, congestion) as world:
            start_origin(world, fleet)
            for scenario in filter(PER_S.get, chosen):
                report(scenario, "limit", limit(fleet, PER_S[scenario], folder / "www"))
            for system in systems:
                processes = list(SYSTEMS[system](world, fleet, system, programs))
                time.sleep(1)
                for scenario in chosen:
                    os.truncate(folder / "asked", 0)
                    before = wan_bytes(world, fleet.edges, "tx")
                    row = asyncio.run(SCENARIOS[scenario](fleet, {e.name: Client(world, e, 8080, SITE) for e in fleet.edges}))
                    asked = [int(n) for n in (folder / "asked").read_text().split()]
                    traffic = {"origin requests": len(asked), "origin MB": sum(asked) / 1e6, "edges MB": (wan_bytes(world, fleet.edges, "tx") - before) / 1e6}
                    report(scenario, system, row | traffic)
                world.stop(processes)
