"""The headline figures of a run, as Markdown tables and as an SVG chart."""
import math

CLUSTER = {"cdn": "Skerry", "nginx": "nginx", "nginx-tiered": "nginx, two tiers", "limit": "limit"}
BROWSER = {"edge h2": "edge", "edge h3": "edge, HTTP/3", "h2o h2": "h2o", "Caddy h2": "Caddy", "Caddy h3": "Caddy, HTTP/3", "nginx h2": "nginx"}
OURS = {"cdn", "edge h2", "edge h3"}
# The label, scenario and figure of each row, and whether the chart shows it.
CLUSTER_ROWS = [("150 requests/s, cold caches: mean, ms", "web", "mean ms", True), ("the same: p99, ms", "web", "p99 ms", False),
                ("the same: origin requests", "web", "origin requests", False), ("8 requests/s: mean, ms", "quiet", "mean ms", True),
                ("uncacheable page after 40 s of silence, round trips", "dynamic", "after 40 s, trips", True),
                ("64 MiB to all edges at once, s", "large", "all at once, s", True), ("64 MiB to one edge with 0.1% loss, s", "lossy", "s", False)]
BROWSER_ROWS = [("two urgent files behind 24 images, ms", "page", "urgent ms", True), ("the whole page, ms", "page", "page ms", False),
                ("the whole page with 1% loss, ms", "lossy-page", "page ms", True)]
TABLES = [(CLUSTER, CLUSTER_ROWS), (BROWSER, BROWSER_ROWS)]


def figures(results, systems, scenario, figure):
    rows = results.get(scenario, {})
    return {system: rows[system][figure] for system in systems if figure in rows.get(system, {})}


def number(value):
    return "timeout" if math.isinf(value) else f"{value:,.0f}" if value >= 50 else f"{value:.1f}"


def ratio(values):
    """Returns our first figure divided by the best rival's."""
    ours = [value for system, value in values.items() if system in OURS]
    best = min((value for system, value in values.items() if system not in OURS | {"limit"}), default=math.inf)
    return f"{ours[0] / best:.2f}" if ours and 0 < best < math.inf else ""


def tables(results):
    lines = []
    for systems, rows in TABLES:
        measured = [(label, values) for label, scenario, figure, _ in rows if (values := figures(results, systems, scenario, figure))]
        if measured:
            lines += ["", f"| | {' | '.join(systems.values())} | ratio to the best rival |", "| --- |" + " ---: |" * (len(systems) + 1)]
        for label, values in measured:
            cells = [number(values[system]) if system in values else "" for system in systems]
            lines.append(f"| {label} | {' | '.join(cells)} | {ratio(values)} |")
    return "\n".join(lines)


def chart(results):
    """Draws one panel of bars per row, two panels side by side."""
    panel_width, panel_height, label_width, bar_width, step = 420, 122, 108, 240, 21
    panels = [(label, systems, values) for systems, rows in TABLES for label, scenario, figure, is_shown in rows
              if is_shown and (values := figures(results, [s for s in systems if s != "limit" and "h3" not in s], scenario, figure))]
    width, height = 2 * panel_width + 24, math.ceil(len(panels) / 2) * panel_height + 44
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="system-ui, sans-serif" font-size="13" fill="#24292f" role="img">',
             "<title>Times over real distances beside other servers. Shorter is better.</title>", f'<rect width="{width}" height="{height}" rx="8" fill="#fff"/>',
             f'<text x="20" y="{height - 12}" fill="#57606a">Shorter is better. Top four: eight edges on five continents. Bottom two: Chromium on a 20 Mbit/s line.</text>']
    for place, (label, systems, values) in enumerate(panels):
        x, y = 20 + place % 2 * panel_width, 28 + place // 2 * panel_height
        longest = max((value for value in values.values() if math.isfinite(value)), default=1)
        parts.append(f'<text x="{x}" y="{y}" font-weight="600">{label}</text>')
        for row, (system, value) in enumerate(values.items(), 1):
            length, top = bar_width * min(value / longest, 1), y + row * step
            parts += [f'<text x="{x}" y="{top}">{"Skerry" if system in OURS else systems[system]}</text>',
                      f'<rect x="{x + label_width}" y="{top - 12}" width="{length:.0f}" height="15" rx="2" fill="{"#0969da" if system in OURS else "#afb8c1"}"/>',
                      f'<text x="{x + label_width + length + 6:.0f}" y="{top}">{number(value)}</text>']
    return "\n".join(parts + ["</svg>", ""])
