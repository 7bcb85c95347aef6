"""How many of the bytes that edges send ahead with a page are requested within a minute.

A site has 1,000 pages with Zipf popularity. Each has the site's style sheet, script and font, the style sheet of one of 20
sections, two of 200 shared images, two images of its own, and a lazy one that a third of its visitors load. A visitor
views a few pages, and requests no file twice.
"""
import asyncio, itertools, random, re, time, urllib.request

import cluster
from network import Client, World

SCENARIOS = ["ahead"]
PAGES, SECTIONS, SHARED_IMAGES, SECONDS, VISITORS_PER_S = 1000, 20, 200, 60, 8
# Far from the origin and from each other, so that they hold a file only if a visitor requested it or it was sent ahead.
EDGES = ["sfo", "fra", "sin", "syd", "sao"]
KINDS = {"css": "style", "js": "script", "woff2": "font", "png": "image"}


def files_of(page):
    """Returns the files that every visitor needs, and the lazy image."""
    rng = random.Random(page)
    shared = [f"/shared-{number}.png" for number in rng.sample(range(SHARED_IMAGES), 2)]
    return ["/site.css", f"/section-{page % SECTIONS}.css", "/site.js", *shared, f"/{page}-a.png", f"/{page}-b.png"], f"/{page}-lazy.png"


def start_origin(world, fleet):
    www, rng = world.work / "www", random.Random(fleet.seed)
    www.mkdir()
    tags = {"css": "<link rel=stylesheet href={}>", "js": "<script src={}></script>", "png": "<img src={}>"}
    for page in range(PAGES):
        files, lazy = files_of(page)
        (www / f"{page}.html").write_text("".join(tags[path.split(".")[1]].format(path) for path in files) + f"<img src={lazy} loading=lazy>")
        for path in [*files, lazy, "/site.woff2"]:
            if not (www / path[1:]).exists():
                (www / path[1:]).write_bytes(rng.randbytes(min(int(rng.lognormvariate(10.1, 1)), 500_000)))
    (www / "site.css").write_text("@font-face{src:url(site.woff2)}" + " " * 30_000)
    cluster.make_certificate(world.work, cluster.SITE)
    # Edges do not offer an object with variants, so offers do not distort the result.
    cluster.nginx(world, fleet.origin, "origin", f"""include /etc/nginx/mime.types; access_log off;
        server {{ listen 443 ssl; root {www}; expires 1d; add_header Vary Accept-Encoding; }}""")


async def demand(world, fleet):
    """Returns the bytes that visitors received, and those that an edge had at its first request for them."""
    rng, requested, total = random.Random(fleet.seed), set(), {"received": 0, "ahead": 0}
    weights = list(itertools.accumulate(1 / (page + 1) ** 0.9 for page in range(PAGES)))

    async def load(client, cached, path, referer):
        if path not in cached:
            is_first = (client.host.name, path) not in requested
            cached.add(path), requested.add((client.host.name, path))
            headers = f"Sec-Fetch-Dest: {KINDS[path.split('.')[1]]}\r\nReferer: http://{cluster.SITE}{referer}\r\n"
            _, _, _, length, head = await client.get(path, headers)
            total["received"] += length
            total["ahead"] += length * bool(is_first and re.search(r"cache-status: .*; (hit|collapsed)", head))

    async def visit(edge, address):
        client, cached = Client(world, edge, 8080, cluster.SITE, address), set()
        for page in rng.choices(range(PAGES), cum_weights=weights, k=rng.randint(1, 4)):
            files, lazy = files_of(page)
            await client.get(f"/{page}.html", "Sec-Fetch-Dest: document\r\n")
            await asyncio.sleep(0.03)  # the round trip to the visitor
            await asyncio.gather(*(load(client, cached, path, f"/{page}.html") for path in files + [lazy] * (rng.random() < 1 / 3)))
            await load(client, cached, "/site.woff2", "/site.css")
            await asyncio.sleep(1)

    edges, visits, began = [edge for edge in fleet.edges if edge.name in EDGES], [], time.monotonic()
    while time.monotonic() - began < SECONDS - 6:
        visits.append(asyncio.create_task(visit(rng.choice(edges), f"127.1.{len(visits) // 250}.{len(visits) % 250 + 1}")))
        await asyncio.sleep(rng.expovariate(VISITORS_PER_S))
    await asyncio.gather(*visits)
    return total["received"], total["ahead"]


def sent_ahead(world, edge):
    with world.at(edge):
        text = urllib.request.build_opener(urllib.request.ProxyHandler({})).open("http://127.0.0.1:9090/metrics").read().decode()
    return sum(map(float, re.findall(r'^edge_page_file_bytes_total\{result="sent"\} (\S+)', text, re.M)))


def measure(work, programs, seed, congestion, report):
    fleet, work = cluster.Fleet("eight", seed), work / "ahead"
    fleet.edges = [edge for edge in fleet.edges if edge.name in ["vir", *EDGES]]
    work.mkdir()
    with World([fleet.origin, *fleet.edges], work, congestion=congestion) as world:
        start_origin(world, fleet)
        list(cluster.start_cdn(world, fleet, "cdn", programs))
        received, used = asyncio.run(demand(world, fleet))
        sent = sum(sent_ahead(world, edge) for edge in fleet.edges)
    report("ahead", "cdn", {"visitors' MB": received / 1e6, "sent ahead, MB": sent / 1e6, "requested, %": 100 * used / max(sent, 1)})
