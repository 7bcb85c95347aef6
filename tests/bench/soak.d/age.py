"""Weeks of use in an hour: nothing may grow in the second half."""
import collections, contextlib, itertools, json, signal, statistics, threading, time

import nodes
from visitors import POPULAR, Visitors

# Small caches are full within minutes.
SETTINGS = '[cache]\nmemory = "32MiB"\ndisk = "200MiB"'
LIVE_SITES, SAMPLES, RESTART_EVERY_S = 20, 120, 180
# From the third quarter to the fourth, a mean may grow by this share, or by these amounts.
GROWTH_SHARE = 0.05
GROWTH = {"memory, MiB": 2, "open files": 5, "series": 5, "stored, MiB": 1}


class Available:
    """Sites or edges that visitors may use. One is withdrawn only when its visits have ended."""

    def __init__(self, items):
        self.items, self.visits, self.changed = list(items), collections.Counter(), threading.Condition()

    @contextlib.contextmanager
    def any(self, rng):
        with self.changed:
            item = rng.choice(self.items)
            self.visits[item] += 1
        try:
            yield item
        finally:
            with self.changed:
                self.visits[item] -= 1
                self.changed.notify_all()

    def withdraw(self, item):
        with self.changed:
            self.items.remove(item)
            self.changed.wait_for(lambda: not self.visits[item])


class Owner:
    """What an owner and the visitors do."""

    def __init__(self, cluster, visitors):
        self.cluster, self.visitors, self.numbers = cluster, visitors, itertools.count()
        self.sites, self.edges, self.counts = Available([]), Available(cluster.edges), collections.Counter()

    def wait_for_site(self, site, rng):
        for edge in list(self.edges.items):
            is_served = lambda: edge not in self.edges.items or not self.visitors.load(edge, site, ["/image/1"], rng)
            nodes.wait_until(f"{edge.name} serves {site}", is_served, 60)

    def replace_site(self, rng):
        site = f"site-{next(self.numbers)}"
        self.cluster.add_site(site)
        self.wait_for_site(site, rng)
        self.sites.items.append(site)
        self.counts["sites"] += 1
        if len(self.sites.items) > LIVE_SITES:
            self.sites.withdraw(old := self.sites.items[0])
            self.cluster.control.call("DELETE", f"/v1/sites/{old}")

    @contextlib.contextmanager
    def any_site(self, rng):
        is_main = not self.sites.items or rng.random() < 0.5
        with contextlib.nullcontext("www") if is_main else self.sites.any(rng) as site:
            yield site

    def view_page(self, rng):
        with self.edges.any(rng) as edge, self.any_site(rng) as site:
            self.visitors.view_page(edge, site, rng)

    def download(self, rng):
        with self.edges.any(rng) as edge:
            self.visitors.download(edge, rng, "4M")

    def purge(self, rng):
        """Purges a popular URL and a new one. Now and then a deployment purges the whole site."""
        with self.any_site(rng) as site:
            versions = self.cluster.origin.versions
            versions[site] += 1
            path = None if rng.random() < 0.01 else f"/page/{int(POPULAR ** rng.random())}"
            what = {"urls": [path, f"/page/old-{rng.getrandbits(60)}"]} if path else {"all": True}
            is_complete = self.cluster.purge(site, **what)["complete"]
            self.counts["complete purges" if is_complete else "other purges"] += 1
            if is_complete:
                self.visitors.oldest[site, path] = versions[site]

    def restart(self, rng):
        """Restarts the last edge. The other nodes keep running, because a restart would hide their growth."""
        edge = self.cluster.edges[-1]
        self.edges.withdraw(edge)
        edge.stop(rng.choice([signal.SIGTERM, signal.SIGKILL]))
        edge.start()
        edge.wait_until_ready()
        time.sleep(5)  # it pulls the certificates of new sites
        self.edges.items.append(edge)
        self.counts["restarts"] += 1


def growth(samples):
    """Prints the means of the last two quarters, and returns what grew."""
    problems, quarter = [], len(samples) // 4
    print(f"{'':10}", *(f"{figure:>22}" for figure in GROWTH))
    sampled = lambda part: {node for one in part for node in one}
    for node in sorted(sampled(samples[-2 * quarter:-quarter]) & sampled(samples[-quarter:])):
        means = lambda part: {figure: statistics.mean(one[node][figure] for one in part if node in one) for figure in GROWTH}
        third, fourth = means(samples[-2 * quarter:-quarter]), means(samples[-quarter:])
        print(f"{node:10}", *(f"{third[figure]:10.1f} to {fourth[figure]:8.1f}" for figure in GROWTH))
        grown = (figure for figure, amount in GROWTH.items() if fourth[figure] - third[figure] > max(amount, GROWTH_SHARE * third[figure]))
        problems += [f"{node} grew in {figure}" for figure in grown]
    return problems


def run(work, programs, edges, seconds):
    with nodes.cluster(work, programs, edges, SETTINGS) as cluster:
        cluster.start()
        visitors, samples = Visitors(cluster), []
        owner = Owner(cluster, visitors)
        visitors.repeat(owner.view_page, 3, threads=6)
        for action, every_s in [(owner.download, 10), (owner.replace_site, 4), (owner.purge, 1), (owner.restart, RESTART_EVERY_S)]:
            visitors.repeat(action, every_s)
        for _ in range(SAMPLES):
            time.sleep(seconds / SAMPLES)
            samples.append({})
            for node in [cluster.control, *owner.edges.items]:
                with contextlib.suppress(OSError, StopIteration, ValueError):  # it is restarting
                    samples[-1][node.name] = node.sample()
            (work / "samples.json").write_text(json.dumps(samples))
        problems = visitors.finish()
        print(", ".join(f"{count:,} {what}" for what, count in owner.counts.items()))
    return problems + growth(samples)
