"""The figures of a run, as a table row and as CSV files."""
import csv
import math
import statistics
from pathlib import Path
from typing import Any

from traffic import ON_TIME_S, SETTLE_S, Traffic
from visitors import Record

# With more lag, the load generator did not keep its schedule, and its own delays distort the times.
LAG_MAX_S = 0.5
GROUPS = {
    "people": ("first page", "later page"),
    "first_pages": ("first page",),
    "later_pages": ("later page",),
    "signed_in": ("signed in",),
    "git_and_feeds": ("git", "feed"),
}
COLUMNS = "{:9} {:7} {:7} {:>14} {:>14} {:>14} {:>14} {:>14} {:>7} {:>10} {:>6} {:>11} {:>4} {:>6} {:>11} {}"
HEADING = COLUMNS.format(
    "origin", "front", "scraper", "people", "first pages", "later pages", "signed in", "git and feeds",
    "median", "challenged", "logins", "scraper got", "busy", "lag", "calm failed", "CPU limit",
)

Row = dict[str, Any]


def figures(traffic: Traffic) -> Row:
    began = traffic.flood_began
    counted = [page for page in traffic.pages if SETTLE_S <= page.started - began < traffic.plan.flood_s]
    # A page that started just before the flood may have overlapped it.
    calm = [page for page in traffic.pages if page.who != "scraper" and page.started < began - ON_TIME_S]
    scraped = [page for page in counted if page.who == "scraper"]
    people = [page for page in counted if page.who in GROUPS["people"]]
    visited = [page for page in counted if page.who in (*GROUPS["people"], "signed in")]

    row: Row = {}
    for name, members in GROUPS.items():
        pages = [page for page in counted if page.who in members]
        row[name] = fraction(sum(map(is_on_time, pages)), len(pages))
    challenged = {page.address for page in visited if page.challenges}
    return row | {
        "people_median_s": median_s(people),
        "people_challenged": fraction(len(challenged), len({page.address for page in visited})),
        "logins": fraction(sum(member.signed_in.is_set() for member in traffic.members), len(traffic.members)),
        "scraper_per_s": round(traffic.scraper_per_s(), 1),
        "scraper_got": fraction(sum(page.status == 200 for page in scraped), len(scraped)),
        "origin_busy": round(traffic.origin_busy, 3),
        "lag_s": round(traffic.lag_s, 3),
        "is_reliable": traffic.lag_s <= LAG_MAX_S,
        "calm_failed": fraction(sum(not is_on_time(page) for page in calm), len(calm)),
    }


def is_on_time(page: Record) -> bool:
    return page.status == 200 and page.seconds <= ON_TIME_S


def fraction(count: int, total: int) -> dict[str, int]:
    return {"count": count, "total": total}


def median_s(pages: list[Record]) -> float | None:
    """Returns the median time, or None if most pages failed."""
    times = [page.seconds if page.status == 200 else math.inf for page in pages]
    median = statistics.median_low(times or [math.inf])
    return round(median, 3) if math.isfinite(median) else None


def table_row(row: Row) -> str:
    median = row["people_median_s"]
    line = COLUMNS.format(
        row["origin"],
        row["front"],
        row["scraper"],
        *(percentage(row[name]) for name in GROUPS),
        "failed" if median is None else f"{median:.2f} s",
        counts(row["people_challenged"]),
        counts(row["logins"]),
        counts(row["scraper_got"]),
        f"{row['origin_busy']:.0%}",
        f"{row['lag_s']:.2f} s",
        counts(row["calm_failed"]),
        row["cpu_limit"],
    )
    return line if row["is_reliable"] else f"{line}  UNRELIABLE: the load generator lagged"


def percentage(share: dict[str, int]) -> str:
    if share["total"] == 0:
        return "-"
    return f"{share['count'] / share['total']:.1%} {counts(share)}"


def counts(share: dict[str, int]) -> str:
    return f"{share['count']}/{share['total']}"


def write_csv(folder: Path, traffic: Traffic) -> None:
    """Writes all requests and all pages. Time 0 is the start of the flood."""
    for name, records in (("requests", traffic.requests), ("pages", traffic.pages)):
        with open(folder / f"{name}.csv", "w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["time", "who", "path", "status", "seconds", "challenges", "address", "server"])
            for record in records:
                time = f"{record.started - traffic.flood_began:.3f}"
                server, _ = traffic.front.endpoint_for(record.address)
                writer.writerow([time, record.who, record.path, record.status, f"{record.seconds:.3f}", record.challenges, record.address, server])
