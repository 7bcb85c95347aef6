"""Visitors that load pages and downloads with curl, and check every body."""
import collections, pathlib, random, subprocess, tempfile, threading, time

from nodes import ZONE
from origin import body

FILES_PER_PAGE, POPULAR = 16, 300
PROBLEMS_MAX = 20


class Visitors:
    def __init__(self, cluster):
        self.cluster, self.responses, self.problems, self.lock = cluster, 0, [], threading.Lock()
        # The oldest version that may be served: for (site, path), and for all paths of (site, None).
        self.oldest = collections.Counter()
        self.threads, self.done = [], threading.Event()

    def load(self, edge, site, paths, rng, *options):
        """Requests `paths` on one connection from a random address. Returns the problems."""
        oldest = [max(self.oldest[site, None], self.oldest[site, path]) for path in paths]
        host, address = f"{site}.{ZONE}:{edge.https}", "127.{}.{}.{}".format(*(rng.randint(1, 254) for _ in range(3)))
        with tempfile.TemporaryDirectory(dir=edge.world.work) as folder, edge.world.at(edge.host):
            command = ["curl", "-qsk", "--parallel", "--max-time", "300", "--interface", address, "--resolve", f"{host}:{edge.host.ip}",
                       "--compressed", "-H", f"Accept-Encoding: {rng.choice(['br', 'gzip', 'zstd, br, gzip', 'identity'])}",
                       "--write-out", "%{urlnum} %{http_code} %{errormsg}\\n", *options]
            for number, path in enumerate(paths):
                command += ["--output", f"{folder}/{number}", f"https://{host}{path}"]
            lines = subprocess.run(command, capture_output=True, text=True).stdout.splitlines()
            results = dict(line.strip().split(" ", 1) for line in lines)
            problems = [self.judge(site, path, oldest[number], results.get(str(number)), pathlib.Path(folder, str(number)))
                        for number, path in enumerate(paths)]
        return [f"{edge.name}, {site}{path}: {problem}" for path, problem in zip(paths, problems) if problem]

    @staticmethod
    def judge(site, path, oldest, result, file):
        if result != "200":
            return result or "no result"
        content = file.read_bytes()
        version = content[:20].split(b"\n")[0]
        if not version.isdigit() or content != body(site, path, int(version)):
            return "wrong body"
        return f"version {int(version)} was purged" if int(version) < oldest else None

    def visit(self, edge, site, paths, rng, *options):
        problems = self.load(edge, site, paths, rng, *options)
        with self.lock:
            self.responses += len(paths)
            self.problems += problems

    def view_page(self, edge, site, rng):
        """Half of a page's files are popular, and the others have never been requested."""
        name = lambda: int(POPULAR ** rng.random()) if rng.random() < 0.5 else f"new-{rng.getrandbits(60)}"
        paths = [f"/{kind}/{name()}" for kind in rng.choices(["page", "image", "private"], [5, 5, 1], k=FILES_PER_PAGE)]
        self.visit(edge, site, paths, rng, rng.choice(["--http2", "--http2", "--http1.1"]))

    def download(self, edge, rng, rate):
        self.visit(edge, "www", [f"/download/{rng.randrange(40)}"], rng, "--limit-rate", rate, rng.choice(["--http2", "--http1.1"]))

    def repeat(self, action, every_s, threads=1):
        """Calls `action` with a random generator on each of `threads`, until `finish`."""
        def run(rng):
            due = time.monotonic() + every_s * rng.random()
            while not self.done.wait(max(0, due - time.monotonic())):
                due = max(due + every_s, time.monotonic())
                try:
                    action(rng)
                except (Exception, SystemExit) as error:
                    self.problems.append(f"{action.__name__}: {error!r}")
        for _ in range(threads):
            self.threads.append(threading.Thread(target=run, args=[random.Random(len(self.threads))], daemon=True))
            self.threads[-1].start()

    def finish(self):
        """Waits for the running actions, and returns the first problems."""
        self.done.set()
        for thread in self.threads:
            thread.join()
        print(f"{self.responses:,} responses, {len(self.problems)} problems")
        return self.problems[:PROBLEMS_MAX]
