"""Chromium on a home line loads cached pages from one edge, beside nginx, h2o and Caddy.

The page has 24 images of 200 kB. While they load, it needs two urgent files of 30 kB, one after the other, as a style
sheet needs a font.
"""
import base64, hashlib, json, os, random, re, signal, statistics, subprocess, tempfile, time
from cluster import SITE, make_certificate, nginx
from network import Host, World

# The port of each server, and whether it is visited over HTTP/3.
SERVERS = {"nginx h2": (4001, False), "h2o h2": (4002, False), "Caddy h2": (4003, False), "Caddy h3": (4003, True),
           "edge h2": (4004, False), "edge h3": (4005, True)}
# The share of packets that the visitor's line loses.
SCENARIOS = {"page": 0, "lossy-page": 0.01}
PAGE = """<!doctype html><body>%s<script>
const timed = async (...urls) => { const t = performance.now();
  for (const url of urls) await (await fetch(url, {priority: "high"})).arrayBuffer(); return performance.now() - t; };
const loaded = new Promise(done => addEventListener("load", () => done(performance.now())));
setTimeout(async () => {
  const urgent = await timed("/urgent.bin?1", "/urgent.bin?2"), page = await loaded;
  const protocol = performance.getEntriesByType("resource").at(-1).nextHopProtocol;
  console.log("RESULT " + btoa(JSON.stringify({protocol, "urgent ms": urgent, "page ms": page})));
}, 600);
</script>""" % "".join(f'<img src="/{i}.bmp" width=40 fetchpriority=low>' for i in range(24))


def bitmap(rng, side=258):
    size = side * 776
    fields = [(54 + size, 4), (0, 4), (54, 4), (40, 4), (side, 4), (side, 4), (1, 2), (24, 2), (0, 24)]
    return b"BM" + b"".join(value.to_bytes(length, "little") for value, length in fields) + rng.randbytes(size)


def start_servers(world, server, programs):
    work, www, rng = world.work, world.work / "www", random.Random(1)
    make_certificate(work, SITE)
    www.mkdir()
    (www / "index.html").write_text(PAGE)
    for name, data in [("urgent.bin", rng.randbytes(30_000)), *((f"{i}.bmp", bitmap(rng)) for i in range(24))]:
        (www / name).write_bytes(data)
    nginx(world, server, "nginx", f"access_log off; default_type application/octet-stream; root {www}; expires 1d; server {{ listen 127.0.0.1:80; listen 4001 ssl http2; }}")
    (work / "h2o.conf").write_text(f"user: root\nlisten:\n  port: 4002\n  ssl:\n    certificate-file: {work}/cert.pem\n    key-file: {work}/key.pem\n"
                                   f"    ocsp-update-interval: 0\nhosts:\n  default:\n    paths:\n      /:\n        file.dir: {www}\n")
    world.start(server, "h2o.log", "h2o", "-c", work / "h2o.conf")
    (work / "Caddyfile").write_text(f"{{\n admin off\n auto_https off\n}}\nhttps://{SITE}:4003 {{\n tls {work}/cert.pem {work}/key.pem\n root * {www}\n file_server\n}}\n")
    world.start(server, "caddy.log", "env", f"HOME={work}", "caddy", "run", "--config", work / "Caddyfile", "--adapter", "caddyfile")
    for name, port, http3 in [("edge", 4004, "false"), ("edge3", 4005, "true")]:
        (work / f"{name}.toml").write_text(f"""[node]\ndata_dir = "{work}/{name}"\n[listen]\nhttp = "127.0.0.1:{port + 100}"\nadmin = "127.0.0.1:{port + 200}"
https = "{server.ip}:{port}"\nhttp3 = {http3}\n[[certificate]]\ncert = "{work}/cert.pem"\nkey = "{work}/key.pem"
[[site]]\nname = "www"\nhosts = ["{SITE}"]\norigins = ["http://127.0.0.1:80"]\n""")
        world.start(server, f"{name}.log", programs / "edge-node", "--config", work / f"{name}.toml")
    time.sleep(3)


def visit(world, visitor, server, host, url, http3_port=None):
    """Opens `url` with a new profile, and returns the result that the page logs. `server` has the address of `host`."""
    key = subprocess.check_output(["openssl", "pkey", "-in", world.work / "key.pem", "-pubout", "-outform", "der"])
    flags = ["--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync",
             "--no-proxy-server", "--enable-logging=stderr", "--remote-debugging-port=0", f"--user-data-dir={tempfile.mkdtemp(dir=world.work)}",
             f"--host-resolver-rules=MAP {host} {server.ip}, MAP * ~NOTFOUND", f"--origin-to-force-quic-on={host}:{http3_port}" if http3_port else "--disable-quic",
             "--ignore-certificate-errors-spki-list=" + base64.b64encode(hashlib.sha256(key).digest()).decode()]
    browser = subprocess.Popen(["ip", "netns", "exec", visitor.ns, "nice", "-n", "-10", "timeout", "90", "chromium", *flags, url],
                               stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, start_new_session=True)
    try:
        return next((json.loads(base64.b64decode(m[1])) for line in browser.stderr if (m := re.search(r"RESULT ([\w+/=]+)", line))), None)
    finally:
        os.killpg(browser.pid, signal.SIGKILL)
        browser.wait()


def measure(work, programs, servers, scenario, rounds, congestion, report):
    """Visits the servers in turn, and calls `report` with the scenario, each server and its medians."""
    server = Host("server", "eastus")
    visitor = Host("visitor", "eastus", up_mbit=10, down_mbit=20, last_mile_ms=40, last_mile_loss=SCENARIOS[scenario])
    seen, folder = {name: [] for name in servers}, work / scenario
    folder.mkdir()
    with World([server, visitor], folder, congestion=congestion) as world:
        start_servers(world, server, programs)
        for port in (4004, 4005):  # fills the caches
            urls = [f"https://{SITE}:{port}/{p}" for p in ("[0-23].bmp", "index.html", "urgent.bin?[1-2]")]
            world.run(server, "curl", "-skf", "--noproxy", "*", "--resolve", f"{SITE}:{port}:{server.ip}", *urls, stdout=subprocess.DEVNULL)
        for _ in range(rounds):
            for name in servers:
                port, is_http3 = SERVERS[name]
                seen[name].append(visit(world, visitor, server, SITE, f"https://{SITE}:{port}/index.html", is_http3 and port))
    for name, rows in seen.items():
        good = [r for r in rows if r and r["protocol"] == name[-2:]]
        medians = {k: statistics.median(r[k] for r in good) for k in ("urgent ms", "page ms") if good}
        report(scenario, name, medians | {"failed": len(rows) - len(good)})
