"""Sends the same visitors through nginx and through three edges: compare.py EDGE_NODE CONTROL_PLANE GUNICORN NODE_MODULES"""

import http.client
import itertools
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "docs"))
from namespaces import isolate
from servers import EXPORT_BYTES, HERE, Origins, start_edges, start_nginx

BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0", "Accept": "text/html"}
# How long a visitor waits for a response, and a slow one takes. Gunicorn kills a worker after 30 s.
PATIENCE_S, SLOW_S = 25, 35
RELOADS_MAX = 3


def together(*tasks):
    with ThreadPoolExecutor(len(tasks)) as pool:
        return [future.result() for future in [pool.submit(task) for task in tasks]]


class Front:
    def __init__(self, name, start, gunicorn, node_modules):
        self.origins = Origins(name, gunicorn, node_modules)
        self.ports = start(self.origins)
        self.node_modules = node_modules
        self.numbers = itertools.count()

    def visit(self, site, action):
        """Returns whether a new visitor's action succeeds."""
        number = next(self.numbers)
        address = (f"127.2.{number >> 7}.{1 + (number & 127)}", 0)
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[number % len(self.ports)], PATIENCE_S, address)
        try:
            return action(connection, {"Host": f"{site}.test", **BROWSER}, number)
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def visits(self, action, count, rate, start=0):
        """Returns the results of `count` visitors of Apache and of Gunicorn, by name."""
        def one(site, number):
            time.sleep(start + number / rate)
            return f"{site} {action.__name__} {number}", self.visit(site, action)

        return dict(together(*(partial(one, site, number) for site in ("apache", "gunicorn") for number in range(count))))

    def chats(self, count, rate, pause):
        command = ["node", HERE / "chat.js", "visit", *map(str, (count, rate, pause, *self.ports))]
        results = json.loads(subprocess.check_output(command, env=os.environ | {"NODE_PATH": self.node_modules}))
        return {f"socket.io session {number}": result for number, result in enumerate(results)}


def page(connection, headers, number):
    """Opens a page without JavaScript or cookies."""
    for _ in range(RELOADS_MAX):
        connection.request("GET", f"/index.php/page/{number}", headers=headers)
        response = connection.getresponse()
        body = response.read()
        if "Refresh" not in response.headers:
            return (response.status, body) == (200, b"0")
        time.sleep(int(response.headers["Refresh"].split(";")[0]))
    return False


def slow_upload(connection, headers, _):
    def parts():
        for _ in range(SLOW_S):
            yield b"x" * 20_000
            time.sleep(1)

    connection.request("POST", "/index.php/upload", parts(), {**headers, "Content-Length": SLOW_S * 20_000})
    return connection.getresponse().read() == b"%d" % (SLOW_S * 20_000)


def slow_download(connection, headers, _):
    connection.request("GET", "/index.php/export", headers={**headers, "Accept": "*/*"})
    response = connection.getresponse()
    length = 0
    for _ in range(SLOW_S):
        length += len(response.read(200_000))
        time.sleep(1)
    return length + len(response.read()) == EXPORT_BYTES


def rush(front):
    """Nearly twice the capacity for eight seconds."""
    return [partial(front.visits, page, 240, 30), partial(front.chats, 120, 15, 1)]


def stall(front):
    def freeze():
        time.sleep(3)
        front.origins.signal(signal.SIGSTOP)
        time.sleep(8)
        front.origins.signal(signal.SIGCONT)
        return {}

    return [freeze, partial(front.visits, page, 75, 5), partial(front.chats, 30, 2, 5)]


def slow_clients(front):
    """More slow visitors than either server has workers."""
    slow = [partial(front.visits, action, 11, 3) for action in (slow_upload, slow_download)]
    return [*slow, partial(front.visits, page, 30, 1, start=5), partial(front.chats, 10, 2, SLOW_S)]


def main():
    edge_node, control_plane, *programs = sys.argv[1:]
    isolate(edge_node, control_plane)
    subprocess.run("ip link set lo up".split(), check=True)
    # Apache's workers run as another user.
    os.chmod(".", 0o755)
    fronts = [Front("nginx-origins", start_nginx, *programs), Front("edge-origins", start_edges, *programs)]
    for front in fronts:
        deadline = time.monotonic() + 60
        while not all(front.visit("gunicorn", page) for _ in front.ports):
            assert time.monotonic() < deadline, Path("servers.log").read_text()
            time.sleep(0.5)

    def run(situation, front):
        return {name: result for results in together(*situation(front)) for name, result in results.items()}

    failures = []
    for situation in (rush, stall, slow_clients):
        nginx, edges = together(*(partial(run, situation, front) for front in fronts))
        print(f"{situation.__name__}: of {len(nginx)} visitors, nginx serves {sum(nginx.values())} and the edges {sum(edges.values())}")
        assert sum(nginx.values()) > 0.95 * len(nginx), f"the control fails: {[name for name in nginx if not nginx[name]]}"
        failures += [f"{situation.__name__}: {name}" for name in nginx if nginx[name] and not edges[name]]
    assert not failures, f"{len(failures)} visitors fail only behind the edges: {failures[:20]}"


main()
