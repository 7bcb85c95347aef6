"""Turns the results of tests/bench/figures into Markdown and SVG.

A page marks a region with the lines `<!-- figures: NAME -->` and `<!-- /figures -->`. The function of that name below
returns the region's paragraphs. A *sample* is the list of one figure's values, one per run or round.
"""
import math, re, textwrap
from statistics import median

CLUSTERS = {"cdn": "Skerry", "nginx": "nginx", "nginx-tiered": "nginx, two tiers"}
BROWSERS = {"edge h2": "Skerry", "edge h3": "Skerry, HTTP/3", "h2o h2": "h2o", "Caddy h2": "Caddy", "Caddy h3": "Caddy, HTTP/3", "nginx h2": "nginx"}
SERVERS = {"edge": "Skerry", "nginx": "nginx", "nginx copying": "nginx, no sendfile", "Varnish": "Varnish",
           "Traffic Server": "Traffic Server", "HAProxy": "HAProxy", "h2o": "h2o"}
STRATEGIES = {"this project": "Skerry", "nearest by distance": "nearest by distance", "consistent hashing": "consistent hashing", "no peers": "no peers"}
SCENARIOS = {"1k": "1 KiB hit", "64k": "64 KiB hit", "1m": "1 MiB hit", "disk": "disk hit", "tls-h2": "HTTP/2 hit"}
VIEWS = {"warm": "Sydney has everything", "elsewhere": "only Virginia has seen the page",
         "private": "private HTML that takes 200 ms", "cold": "no edge has anything"}

# The label, scenario and figure of each row.
MEAN = "150 requests/s, cold caches: mean, ms", "web", "mean ms"
P99 = "150 requests/s, cold caches: p99, ms", "web", "p99 ms"
ORIGIN = "150 requests/s, cold caches: origin requests per object", "web", "per object"
QUIET = "8 requests/s, cold caches: mean, ms", "quiet", "mean ms"
UNCACHEABLE = "uncacheable 60 kB page after 40 s idle, round trips", "dynamic", "after 40 s, trips"
LARGE = "64 MiB to all edges at once, s", "large-all", "s"
URGENT = "two urgent files behind 24 images, ms", "page", "urgent ms"
PAGE = "the whole page, ms", "page", "page ms"
LOSSY_PAGE = "the whole page with 1% loss, ms", "lossy-page", "page ms"
# The label of each figure in the table that `planet` prints, and its column there.
SIMULATED = {"first byte: mean, ms": 2, "first byte: p99, ms": 5, "first byte: p99.9, ms": 6, "origin requests per object": 9, "busiest sender / mean": 11}


def render(root, runs):
    """Regenerates every region and chart whose parts are all in `runs`."""
    for path, make, parts in [
        ("docs/performance.md", first_view, ["view", "manual"]),
        ("docs/first-view.svg", first_view_chart, ["view", "manual"]),
        ("docs/performance.md", ahead, ["ahead"]),
        ("README.md", summary, ["view", "world"]),
        ("docs/performance.md", world, ["world", "bbr", "none-near"]),
        ("docs/performance.md", browser, ["browser"]),
        ("docs/performance.md", steering, ["steering"]),
        ("docs/performance.md", dns, ["dns"]),
        ("docs/performance.md", loopback, ["loopback"]),
        ("docs/world.svg", world_chart, ["world", "browser"]),
        ("docs/simulation.md", simulation, ["simulation"]),
        ("docs/simulation.svg", simulation_chart, ["simulation"]),
    ]:
        if missing := [part for part in parts if part not in runs]:
            print(f"{path}: {make.__name__} is unchanged; measure {' '.join(missing)}")
            continue
        content = make(*([run["results"] for run in runs[part]] for part in parts))
        if path.endswith(".md") and make is not summary:
            content.append(conditions([run for part in parts for run in runs[part]]))
        file = root / path
        file.write_text(content if path.endswith(".svg") else replace(file.read_text(), make.__name__, content))


def replace(page, name, paragraphs):
    start, end = f"<!-- figures: {name} -->\n", "<!-- /figures -->"
    before, rest = page.split(start)
    wrap = lambda line: line if line.startswith("|") else textwrap.fill(
        line, 132, subsequent_indent="  " * line.startswith("- "), break_on_hyphens=False, break_long_words=False)
    lines = "\n\n".join(paragraphs).split("\n")
    return before + start + "\n" + "\n".join(map(wrap, lines)) + "\n\n" + rest[rest.index(end):]


def conditions(runs):
    date, machine = (" and ".join(sorted({run[key] for run in runs})) for key in ("date", "machine"))
    return f"Measured on {date}, on {machine}."


# --- regions


def first_view(generated, manual):
    def columns(runs, scenario, page):
        row = samples(runs, CLUSTERS, scenario, "all files ms")
        return {f"{page}: Skerry": row["Skerry"], f"{page}: nginx": row["nginx"]}

    rows = {label: columns(generated, scenario, "generated page") | columns(manual, scenario, "Python's manual") for scenario, label in VIEWS.items()}
    return [table(rows, corner="ms until all files have arrived")]


def ahead(runs):
    figure = lambda key: spread([run["ahead"]["cdn"][key] for run in runs])
    received, sent, requested = map(figure, ["visitors' MB", "sent ahead, MB", "requested, %"])
    return [f"Five distant edges serve a site with 1,000 pages and Zipf popularity for a minute, starting with empty caches. In {len(runs)} runs, "
            f"visitors received {received} MB, and the edges sent each other {sent} MB ahead. Of these bytes, {requested}% were requested "
            "within that minute, so they would have crossed anyway. The rest is the extra traffic."]


def summary(views, eight):
    cold = samples(views, CLUSTERS, "cold", "all files ms")
    ours, theirs = (median(cold[name]) / 1000 for name in ("Skerry", "nginx"))
    share = median(ratios(samples(eight, CLUSTERS, *MEAN[1:])))
    return [f"- With empty caches, a test page from Virginia loads in Melbourne in {ours:.1f} seconds, against {theirs:.1f} with nginx.\n"
            f"- With eight edges on five continents and empty caches, the average response takes {share:.0%} of nginx's time."]


def world(eight, bbr, none_near):
    def compare(runs, *rows):
        failed = [("failed requests", scenario, "failed") for scenario in ("web", "quiet")]
        shown = {label: samples(runs, CLUSTERS, *key) for label, *key in rows}
        shown |= {label: row for label, *key in failed if any(map(any, (row := samples(runs, CLUSTERS, *key)).values()))}
        return table(shown, min)

    for web in (run["web"] for run in eight + none_near):
        for figures in web.values():
            figures["per object"] = figures["origin requests"] / web["limit"]["origin requests"]
    return [f"Each setup has {len(eight)} runs, with different objects and requests. The hosts use CUBIC, as Debian ships them:",
            compare(eight, MEAN, P99, ORIGIN, UNCACHEABLE, LARGE),
            "With BBR on all hosts, including the origin, nginx's own connections keep their congestion window:",
            compare(bbr, QUIET, UNCACHEABLE),
            "Without the edge in Virginia, no edge is near the origin:",
            compare(none_near, MEAN, P99, ORIGIN, UNCACHEABLE)]


def browser(runs):
    rows = {label: samples(runs, BROWSERS, *key) for label, *key in (URGENT, PAGE, LOSSY_PAGE)}
    return [table(rows, min), f"Each server has {len(runs)} visits. The ratio is for Skerry over HTTP/2."]


def steering(runs):
    rows = {"the page from the steered edge, ms": "steered ms", "the page with round-robin records, ms": "round robin ms",
            "a lookup that the resolver has not cached, ms": "lookup ms", "a killed edge leaves all responses, s": "killed s",
            "an edge with a blocked port leaves all responses, s": "blocked s"}
    return [table({label: {f"{len(runs)} runs": [run[key] for run in runs]} for label, key in rows.items()}),
            "The first three rows are means over the visitors. The last two are measured with the control plane stopped."]


def dns(runs):
    rows = {"responses per second at full load": "responses/s", "CPU µs per response at full load": "CPU µs",
            "CPU µs per response at 5,000 queries/s": "paced CPU µs", "p99 at 5,000 queries/s, µs": "paced p99 µs"}
    [run] = runs
    row = lambda key: {"Skerry": [r[key] for r in run["edge"]], "gdnsd": [r[key] for r in run["gdnsd"]]}
    return [table({label: row(key) for label, key in rows.items()}, min), f"Each server has {len(run['edge'])} rounds."]


def loopback(runs):
    [run] = runs
    each = lambda figure, scale: {label: rounds(run, scenario, figure, scale) for scenario, label in SCENARIOS.items()}
    others = {"500 clients, one uncached object: origin requests": rounds(run, "herd", "at_origin"),
              "the same: p99 above the origin's time, ms": rounds(run, "herd", "p99_us", 1e-3),
              "peak resident memory over all rounds, MiB": {SERVERS[name]: [mib] for name, mib in run["memory_mib"].items() if name != "h2o"}}
    return ["| scenario | load |\n| --- | --- |\n| 1 KiB hit, 64 KiB hit | 64 connections |\n| 1 MiB hit | 8 connections |\n"
            "| disk hit | 256 MiB of objects of 16 to 48 KiB, with 64 MiB of cache memory, 64 connections |\n"
            "| HTTP/2 hit | 1 KiB over TLS, 16 connections with 16 streams each; h2o serves it as a file |",
            f"Each server has {len(run['results']['1k']['edge'])} rounds. A dash means that it does not support the scenario, or failed in it.",
            table(each("rps", 1e-3), max, "thousand requests per second"), table(each("cpu_ms", 1), min, "CPU µs per request"), table(others)]


def simulation(runs):
    rows = {f"{nodes:,} nodes, {name}": {label: simulated(runs, nodes, column)[name] for label, column in SIMULATED.items()}
            for nodes in sizes(runs) for name in STRATEGIES.values()}
    return ["![mean and p99 time to first byte, and origin requests per object](simulation.svg)",
            f"Each figure is the median of {len(runs)} seeds, with the range in parentheses.", table(rows)]


def first_view_chart(generated, manual):
    panels = {f"{page}: {label}, ms": samples(runs, CLUSTERS, scenario, "all files ms")
              for scenario, label in VIEWS.items() for page, runs in (("generated", generated), ("manual", manual))}
    return chart(panels, "A first page view in Melbourne, with the origin in Virginia.")


def world_chart(eight, browsers):
    panels = {label: samples(eight, CLUSTERS, *key) for label, *key in (MEAN, P99, UNCACHEABLE, LARGE)}
    over_http2 = {key: name for key, name in BROWSERS.items() if key.endswith("h2")}
    panels |= {label: samples(browsers, over_http2, *key) for label, *key in (URGENT, LOSSY_PAGE)}
    return chart(panels, "Top four: eight edges on five continents. Bottom two: Chromium on a 20 Mbit/s line.")


def simulation_chart(runs):
    panels = {f"{nodes:,} nodes, {label}": simulated(runs, nodes, column)
              for label, column in SIMULATED.items() if column in (2, 5, 9) for nodes in (100, 1000)}
    return chart(panels, "Simulated clusters.")


# --- samples by system, with Skerry first


def samples(runs, systems, scenario, figure):
    """Reads the results of world/run. A failed visit has no figure, and counts as infinite."""
    return {name: [run[scenario][key].get(figure, math.inf) for run in runs] for key, name in systems.items() if key in runs[0].get(scenario, {})}


def rounds(run, scenario, figure, scale=1):
    """Reads the results of rivals."""
    return {name: [result[figure] * scale for result in results] for key, name in SERVERS.items() if (results := run["results"][scenario][key])}


def simulated(runs, nodes, column):
    """Reads the tables of planet."""
    return {name: [float(row[column]) for run in runs for row in run if row[:2] == [str(nodes), key]] for key, name in STRATEGIES.items()}


def sizes(runs):
    return sorted({int(row[0]) for row in runs[0] if row[0].isdigit()})


def ratios(row, best=min):
    """Divides Skerry's values by those of the rival with the best median, run by run."""
    rival = best((sample for name, sample in row.items() if not name.startswith("Skerry")), key=median, default=[])
    return [ours / theirs for ours, theirs in zip(row.get("Skerry", []), rival) if 0 < theirs < math.inf]


# --- formatting


def spread(sample):
    """Returns the median and, unless all values look the same, the range."""
    if not sample:
        return "–"
    middle = median(sample)
    digits = 0 if middle >= 100 or all(isinstance(value, int) for value in sample) else 1 if middle >= 2 else 2
    low, middle, high = ("failed" if math.isinf(value) else f"{value:,.{digits}f}" for value in (min(sample), middle, max(sample)))
    return middle if low == high else f"{middle} ({low}–{high})"


def table(rows, best=None, corner=""):
    """With `best`, which is min or max, a last column has the ratio to the best rival."""
    if best:
        rows = {label: row | {"ratio": ratios(row, best)} for label, row in rows.items()}
    columns = sorted(dict.fromkeys(name for row in rows.values() for name in row), key=lambda name: name == "ratio")
    lines = [[corner, *columns], ["---", *["---:"] * len(columns)]]
    lines += [[label, *(spread(row.get(name)) for name in columns)] for label, row in rows.items()]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def chart(panels, caption):
    """Draws panels in two columns. A bar is a sample's median, and a line its range."""
    panel_width, label_width, bar_width, step = 440, 135, 155, 21
    panel_height = 38 + step * max(map(len, panels.values()))
    width, height = 2 * panel_width + 24, math.ceil(len(panels) / 2) * panel_height + 44
    caption = f"Medians and ranges; shorter is better. {caption}"
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="system-ui, sans-serif" font-size="13" fill="#24292f" role="img">',
             f"<title>{caption}</title>", f'<rect width="{width}" height="{height}" rx="8" fill="#fff"/>',
             f'<text x="20" y="{height - 12}" fill="#57606a">{caption}</text>']
    for number, (label, row) in enumerate(panels.items()):
        x, y = 20 + number % 2 * panel_width, 28 + number // 2 * panel_height
        longest = max((value for sample in row.values() for value in sample if math.isfinite(value)), default=1)
        parts.append(f'<text x="{x}" y="{y}" font-weight="600">{label}</text>')
        for line, (name, sample) in enumerate(row.items(), 1):
            low, middle, high = (round(bar_width * min(pick(sample) / longest, 1)) for pick in (min, median, max))
            left, top = x + label_width, y + line * step
            parts += [f'<text x="{x}" y="{top}">{name}</text>',
                      f'<rect x="{left}" y="{top - 12}" width="{middle}" height="15" rx="2" fill="{"#0969da" if name == "Skerry" else "#afb8c1"}"/>',
                      f'<path d="M{left + low} {top - 4.5}H{left + high}" stroke="#24292f"/>',
                      f'<text x="{left + high + 6}" y="{top}" font-size="11">{spread(sample)}</text>']
    return "\n".join(parts + ["</svg>", ""])
