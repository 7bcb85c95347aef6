#!/usr/bin/env python3
"""Runs the commands of the README, docs/quick-start.md and docs/cluster.md as printed, on machines that are network namespaces.

Usage: readme.py EDGE_NODE CONTROL_PLANE

The network has no route out. In its hosts file, the name of Let's Encrypt leads to this script, which
refers ACME clients to Pebble. The machines have neither apt nor systemd, so the script does their part; .ci/release
runs the same commands with both.
"""

import http.server
import os
import re
import select
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

from namespaces import isolate

ROOT = Path(__file__).resolve().parents[3]
QUICK_START, CLUSTER = ((ROOT / "docs" / name).read_text() for name in ("quick-start.md", "cluster.md"))
HOST = "203.0.113.5"
SITE, CA = "www.example.com", "acme-v02.api.letsencrypt.org"
TIMEOUT_S = 120


def one_edge(edge):
    plain, request, public = commands(QUICK_START.split("\n## One edge in front of a site\n")[1])
    edge.serve_origin(3000)
    process = edge.start(plain)
    response = eventually(edge.run, "curl -fsSi http://localhost:8080/")
    assert 'detail="origin"' in response and response.endswith("from the origin"), response
    eventually(edge.run, f"{request} | grep '; hit'")
    stop(process)

    process = edge.start(public)
    serves_the_site(edge)
    stop(process)


def folder(edge):
    *_, serve, purge = commands((ROOT / "README.md").read_text())
    edge.run("mount -t tmpfs none /srv && mkdir /srv/www && echo old >/srv/www/index.html")
    process = edge.start(serve)
    eventually(edge.run, "curl -fsS http://localhost:8080/ | grep -x old")
    edge.run("echo new >/srv/www/index.html")
    edge.run(purge)
    assert edge.run("curl -fsS http://localhost:8080/").strip() == "new"
    stop(process)


def cluster(control, name_server, other):
    _, _, check, _, apply, invite, _, join, _, _, _, watch, dns, doctor = commands(CLUSTER)
    settings, sites = re.findall(r"```toml\n(.*?)```", CLUSTER, re.S)
    installed = re.search(r"printf '(.*)' >\$config", (ROOT / "deploy/debian/postinst").read_text())[1].replace("\\n", "\n")
    (control.home / "etc/cdn").mkdir()
    (control.home / "etc/cdn/control-plane.toml").write_text(installed + settings)
    (control.home / "etc/cdn/sites.toml").write_text(sites)
    assert "cdn.example.com" in control.run(check)
    control.start_unit("control-plane")
    eventually(control.run, apply)
    token = control.run(invite).strip()
    for edge, line in ((name_server, join), (other, join.removesuffix(" --dns :53"))):
        edge.run(line.replace("TOKEN", token))
        edge.start_unit("edge-node")
    for edge in (name_server, other):
        serves_the_site(edge)

    records = [line.split()[:3] for line in control.run(dns).splitlines()]
    assert ["cdn.example.com.", "NS", "fra.example.com."] in records, records
    assert [f"{SITE}.", "CNAME", "cdn.example.com."] in records, records
    found = eventually(control.run, f"dig +short @{name_server.address} cdn.example.com | grep '^[^;]'").split()
    assert set(found) <= {name_server.address, other.address}, found

    watching = control.start(watch)
    eventually(control.run, f"grep -E '{name_server.name} .* ready' {watching.log} && grep -E '{other.name} .* ready' {watching.log}")

    # The zone is not delegated in this network, so the doctor has findings.
    eventually(control.run, f"{doctor} | grep 'Checked: '")


def serves_the_site(edge):
    """Checks the certificate and the redirect to HTTPS."""
    resolve = " ".join(f"--resolve {SITE}:{port}:{edge.address}" for port in (80, 443))
    curl = f"curl -fsSL -m 10 --cacert ../root.pem {resolve} -w ' %{{url_effective}}' http://{SITE}/"
    eventually(edge.run, f"{curl} | grep -Fx 'from the origin https://{SITE}/'")


def commands(text):
    """Returns the lines of the shell blocks in a page."""
    return "".join(re.findall(r"```sh\n(.*?)```", text, re.S)).splitlines()


class Machine:
    """Has its own address, host name, /etc and /var/lib."""

    def __init__(self, name, number):
        self.name, self.address, self.home = name, f"203.0.113.{number}", Path(name).resolve()
        for directory in ("etc", "lib"):
            (self.home / directory).mkdir(parents=True)
        for file in ("hosts", "passwd"):
            shutil.copy(f"/etc/{file}", self.home / "etc")
        setup = f"hostname {name} && mount --bind {name}/lib /var/lib && mount --bind {name}/etc /etc && echo && exec sleep 1h"
        holder = subprocess.Popen(["unshare", "--net", "--mount", "--uts", "sh", "-c", setup], stdout=subprocess.PIPE)
        assert select.select([holder.stdout], [], [], TIMEOUT_S)[0] and holder.stdout.readline(), f"cannot create {name}"
        self.shell = ["nsenter", "-t", str(holder.pid), "-n", "-m", "-u", f"--wd={self.home}", "bash", "-c"]
        run(f"ip link add {name} master bridge up type veth peer eth0 netns {holder.pid}")
        self.run(f"ip link set lo up && ip address add {self.address}/24 dev eth0 && ip link set eth0 up")
        self.run(f"ip route add default via {HOST}")

    def run(self, line):
        return run(line, self.shell)

    def start(self, line):
        with tempfile.NamedTemporaryFile("w", dir=self.home, suffix=".log", delete=False) as log:
            print("$", line, file=log, flush=True)
            process = subprocess.Popen([*self.shell, line], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        process.log = log.name
        return process

    def start_unit(self, name):
        self.start(re.search(r"ExecStart=/usr/local/bin/(.*)", (ROOT / f"deploy/{name}.service").read_text())[1])

    def serve_origin(self, port):
        (self.home / "index.html").write_text("from the origin")
        os.utime(self.home / "index.html", (0, 0))  # An old Last-Modified makes it cacheable.
        self.start(f"{sys.executable} -m http.server --bind 127.0.0.1 {port}")
        eventually(self.run, f"curl -fsS http://localhost:{port}/")


class Host(http.server.BaseHTTPRequestHandler):
    """Serves the cluster's origin and the ACME directory."""

    def do_GET(self):
        body = b"from the origin"
        if self.headers["Host"] == CA:
            body = urllib.request.urlopen(f"https://{HOST}:14000/dir", context=ssl.create_default_context(cafile="host.pem")).read()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def start_host(site_address):
    Path("hosts").write_text(f"127.0.0.1 localhost\n{HOST} {CA}\n{site_address} {SITE}\n")
    run("mount --bind hosts /etc/hosts && ip link set lo up && ip link add bridge address 02:00:00:00:00:01 up type bridge")
    run(f"ip address add {HOST}/24 dev bridge")
    run(f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=host -keyout host.key -out host.pem "
        f"-addext subjectAltName=IP:{HOST},DNS:{CA} -addext basicConstraints=CA:FALSE")
    os.environ["SSL_CERT_FILE"] = str(Path("host.pem").resolve())

    Path("pebble.json").write_text(f'''{{"pebble": {{"listenAddress": "{HOST}:14000", "managementListenAddress": "{HOST}:15000",
        "certificate": "host.pem", "privateKey": "host.key", "httpPort": 80, "tlsPort": 443}}}}''')
    subprocess.Popen("PEBBLE_VA_NOSLEEP=1 GOMAXPROCS=1 GODEBUG=asyncpreemptoff=1 exec pebble -config pebble.json >pebble.log 2>&1", shell=True)
    eventually(run, f"curl -fsS --cacert host.pem -o root.pem https://{HOST}:15000/roots/0")

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("host.pem", "host.key")
    server = http.server.ThreadingHTTPServer((HOST, 443), Host)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    for listener in (server, http.server.ThreadingHTTPServer((HOST, 80), Host)):
        threading.Thread(target=listener.serve_forever, daemon=True).start()


class Failure(Exception):
    pass


def run(line, shell=("bash", "-c")):
    done = subprocess.run([*shell, line], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S)
    if done.returncode != 0:
        raise Failure(f"{line} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def eventually(attempt, line):
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return attempt(line)
        except Failure:
            if time.monotonic() >= deadline:
                raise
        time.sleep(0.2)


def stop(process):
    process.terminate()
    assert process.wait(TIMEOUT_S) == 0, f"{process.args[-1]} exited with {process.returncode}"


def main():
    isolate(*sys.argv[1:])
    try:
        start_host(site_address="203.0.113.11")
        fra, nyc, control = Machine("fra", 11), Machine("nyc", 12), Machine("control", 13)
        one_edge(fra)
        folder(nyc)
        cluster(control, fra, nyc)
    except BaseException:
        for log in Path().glob("**/*.log"):
            print(f"--- {log}\n{log.read_text()[-3000:]}", file=sys.stderr)
        raise


main()
