"""A first page view from the other side of the world: Chromium with an empty cache, through the nearest edge.

The origin and one edge are in Virginia. The visitor is in Melbourne, on a 50 Mbit/s line, and uses an edge in Sydney.
"""
import base64, itertools, pathlib, random, shutil, statistics, sys, types

import browser, cluster
from network import Host, World

DOMAIN = "example.test"
HOME_LINE = {"up_mbit": 10, "down_mbit": 50, "last_mile_ms": 10}
ORIGIN, NEAR, FAR = Host("origin", "eastus2", up_mbit=300), Host("vir", "eastus", "na"), Host("syd", "australiaeast", "oc")
NEIGHBOUR = Host("neighbour", "eastus", **HOME_LINE)
VISITOR, OTHER = (Host(name, "australiasoutheast", **HOME_LINE) for name in ("visitor", "other"))
# The visits before the measured one, each with its edge. For `private`, the HTML is uncacheable and takes 200 ms.
SCENARIOS = {"warm": [(OTHER, FAR)], "elsewhere": [(NEIGHBOUR, NEAR)], "private": [(OTHER, FAR), (VISITOR, FAR)], "cold": []}
SYSTEMS = ["cdn", "nginx"]
# The folder and the page of each site. The manual is in Debian's python3.11-doc.
SITES = {"generated": (None, "index.html"), "manual": ("/usr/share/doc/python3.11/html", "library/asyncio-task.html")}

REPORT = """<script>addEventListener("load", () => setTimeout(() => {
  const [page] = performance.getEntriesByType("navigation");
  const files = performance.getEntriesByType("resource").filter(file => !/favicon/.test(file.name));
  console.log("RESULT " + btoa(JSON.stringify({"all files ms": Math.max(page.responseEnd, ...files.map(file => file.responseEnd)),
    "first paint ms": performance.getEntriesByName("first-contentful-paint")[0].startTime, files: files.length})));
}, 1500))</script>"""
APPLICATION = """
import http.server, sys, time
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(0.2)
        body = open(sys.argv[1], "rb").read()
        self.send_response(200)
        for header in {"Content-Type": "text/html", "Cache-Control": "private, no-store", "Content-Length": len(body)}.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)
http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Page).serve_forever()"""


def generate(www):
    """Writes a page with three levels of files below it, about 600 kB after compression."""
    rng = random.Random(1)
    filler = lambda kb: f"/*{base64.b64encode(rng.randbytes(kb * 1000)).decode()}*/"
    images = "".join(f"<img src={i}.png width=99 height=99>" for i in range(6))
    texts = {"site.css": '@import "theme.css";' + filler(20), "print.css": filler(5),
             "theme.css": "@font-face{font-family:f;src:url(font.woff2);font-display:swap}body{font-family:f,serif}"
                          "header{height:258px;background:url(hero.bmp)}" + filler(10),
             "app.js": 'import "./view.js";' + filler(60), "view.js": 'import "./data.js";' + filler(40), "data.js": filler(10),
             "index.html": "<!doctype html><link rel=stylesheet href=site.css><link rel=stylesheet href=print.css>"
                           f"<script type=module src=app.js></script><header><h1>A page</h1></header>{images}<!--{filler(15)}-->"}
    binary = {"font.woff2": rng.randbytes(30_000), "hero.bmp": browser.bitmap(rng)} | {f"{i}.png": rng.randbytes(35_000) for i in range(6)}
    www.mkdir()
    for name, data in ({name: text.encode() for name, text in texts.items()} | binary).items():
        (www / name).write_bytes(data)


def start_origin(world, folder, page):
    work, www = world.work, world.work / "www"
    cluster.make_certificate(work, f"*.{DOMAIN}")
    shutil.copytree(folder, www) if folder else generate(www)
    with open(www / page, "a") as html:
        html.write(REPORT)
    world.start(ORIGIN, "application.log", sys.executable, "-c", APPLICATION, www / page)
    cluster.nginx(world, ORIGIN, "origin", f"""include /etc/nginx/mime.types; log_format short '$host'; access_log {work}/asked short;
        gzip on; gzip_vary on; gzip_proxied any; gzip_types text/css application/javascript image/svg+xml;
        server {{ listen 443 ssl http2; root {www}; expires 1d; location ~ private.html$ {{ expires off; proxy_pass http://127.0.0.1:8000; }} }}""")


def start(world, system, programs):
    if system == "cdn":
        fleet = types.SimpleNamespace(origin=ORIGIN, edges=[NEAR, FAR])
        return list(cluster.start_cdn(world, fleet, system, programs, hosts=f"*.{DOMAIN}", site_extra="early_hints = true"))
    return [cluster.nginx(world, edge, f"nginx-{edge.name}", f"""access_log off;
        proxy_cache_path {world.work}/nginx-{edge.name}/cache keys_zone=c:20m use_temp_path=off; upstream up {{ server {ORIGIN.ip}:443; keepalive 32; }}
        server {{ listen 443 ssl http2; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host; proxy_ssl_protocols TLSv1.3;
          location / {{ proxy_pass https://up; proxy_cache c; proxy_cache_key $host$request_uri; }} }}""") for edge in (NEAR, FAR)]


def view(world, visitor, edge, host, page):
    """The browser idles for two seconds first, so that its start is not measured."""
    start_page = f"data:text/html,<script>setTimeout(() => location = 'https://{host}/{page}', 2000)</script>"
    return browser.visit(world, visitor, edge, host, start_page)


def measure(work, programs, systems, scenarios, site, seed, rounds, congestion, report):
    """`site` is a name in SITES, or FOLDER:PAGE. Calls `report` with each scenario, the system and its medians."""
    folder, page = SITES.get(site) or site.split(":")
    work, hosts = work / "first-view", (f"v{seed}-{number}.{DOMAIN}" for number in itertools.count())
    work.mkdir()
    with World([ORIGIN, NEAR, FAR, NEIGHBOUR, VISITOR, OTHER], work, congestion=congestion) as world:
        start_origin(world, folder, page)
        for system in systems:
            processes = start(world, system, programs)
            for scenario in scenarios:
                path, rows = pathlib.PurePath(page).with_name("private.html") if scenario == "private" else page, []
                for host in itertools.islice(hosts, rounds):  # no cache has seen a new host
                    for visitor, edge in SCENARIOS[scenario]:
                        view(world, visitor, edge, host, path)
                    if row := view(world, VISITOR, FAR, host, path):
                        rows.append(row | {"origin requests": (work / "asked").read_text().split().count(host)})
                medians = {key: statistics.median(row[key] for row in rows) for row in rows[:1] for key in row}
                report(scenario, system, medians | {"failed": rounds - len(rows)})
            world.stop(processes)
