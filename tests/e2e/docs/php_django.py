#!/usr/bin/env python3
"""Runs docs/recipes/php-django.md as printed, with Debian's configuration of nginx and PHP-FPM. It needs root.

Usage: php_django.py php|django EDGE_NODE CONTROL_PLANE [GUNICORN]

The applications are in php_django/. Only the site's `tls` differs from the page.
"""

import http.client
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import time
from http.cookies import SimpleCookie
from pathlib import Path

from namespaces import isolate

HERE = Path(__file__).resolve().parent
PAGE = (HERE.parents[2] / "docs/recipes/php-django.md").read_text()
HOST = "shop.example.com"
ORIGIN = "10.0.0.5"
VISITOR = "192.0.2.7"
SHOP = Path("/srv/shop")
REPORT = b"%PDF" + os.urandom(300_000)
WAIT_TIMEOUT_S = 60


def main():
    application, edge_node, control_plane, *gunicorn = sys.argv[1:]
    isolate(edge_node, control_plane)
    prepare_machine()
    locations = start_php() if application == "php" else start_django(*gunicorn)
    start_nginx(locations)
    start_edge()
    check_address_and_scheme()
    check_static_files()
    check_upload()
    check_download_with_a_login()
    check_download_that_is_withdrawn()


def check_address_and_scheme():
    forged = {"X-Forwarded-For": "10.0.0.1", "X-Real-IP": "10.0.0.1", "X-Forwarded-Proto": "http"}
    for headers in ({}, forged):
        expect(Visitor().send("/visitor?a=1", headers), 200, f"{VISITOR} https://{HOST}/visitor?a=1".encode())


def check_static_files():
    for visitor in (Visitor(), Visitor.member()):
        eventually("a style sheet is a hit", lambda: "; hit" in visitor.send("/static/css/a.css").headers["Cache-Status"])
    location = Visitor().send("/static/css").headers["Location"]
    assert location == f"https://{HOST}/static/css/", location


def check_upload():
    """Sends more than nginx accepts by default."""
    size = 2 << 20
    response = Visitor.member().send("/upload", {"Content-Type": "application/octet-stream"}, bytes(size))
    expect(response, 200, str(size).encode())


def check_download_with_a_login():
    member = Visitor.member()
    for _ in range(2):
        expect(Visitor().send("/report"), 403)
        response = member.send("/report")
        expect(response, 200, REPORT)
        assert response.headers["Content-Type"] == "application/pdf", response.headers
        expect(member.send("/report", {"Range": "bytes=1000-"}), 206, REPORT[1000:])
    expect(member.send("/protected/report.pdf"), 404)
    member.log_in(None)
    expect(member.send("/report"), 403)


def check_download_that_is_withdrawn():
    """A guest's download has no credentials, and nginx adds Last-Modified, from which an edge would guess a lifetime."""
    (SHOP / "is-shared").touch()
    for _ in range(2):
        expect(Visitor().send("/shared-report"), 200, REPORT)
    (SHOP / "is-shared").unlink()
    expect(Visitor().send("/shared-report"), 403)


class Visitor:
    """A browser's cookies."""

    def __init__(self):
        self.cookies = SimpleCookie()

    @classmethod
    def member(cls):
        visitor = cls()
        expect(visitor.send("/login"), 200)
        visitor.log_in("ann")
        return visitor

    def log_in(self, user):
        form = f"user={user}" if user else ""
        expect(self.send("/login", {"Content-Type": "application/x-www-form-urlencoded"}, form), 200)

    def send(self, target, headers=(), body=None):
        """Sends a GET over HTTPS, or a POST if there is a body."""
        headers = dict(headers)
        if self.cookies:
            headers["Cookie"] = "; ".join(f"{name}={cookie.value}" for name, cookie in self.cookies.items())
        if body is not None:
            headers["Origin"] = f"https://{HOST}"
            if "csrftoken" in self.cookies:
                headers["X-CSRFToken"] = self.cookies["csrftoken"].value
        context = ssl.create_default_context(cafile="root.pem")
        connection = http.client.HTTPSConnection(HOST, timeout=WAIT_TIMEOUT_S, source_address=(VISITOR, 0), context=context)
        connection.request("GET" if body is None else "POST", target, body, headers)
        response = connection.getresponse()
        response.body = response.read()
        connection.close()
        for cookie in response.headers.get_all("Set-Cookie", []):
            self.cookies.load(cookie)
        return response


def expect(response, status, body=None):
    found = f"{response.status}\n{response.headers}{response.body[:200]}"
    assert response.status == status and body in (None, response.body), found


def prepare_machine():
    """Gives the namespaces the page's addresses, and empty directories for everything that the servers write."""
    os.umask(0o022)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for address in (ORIGIN, VISITOR):
        subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
    Path("hosts").write_text(f"127.0.0.1 localhost {HOST}\n")
    subprocess.run(["mount", "--bind", "hosts", "/etc/hosts"], check=True)
    for directory in ("/srv", "/run", "/var/log", "/var/lib/nginx", "/etc/nginx/conf.d", "/etc/nginx/sites-enabled"):
        mount_empty(directory)
    Path("/var/log/nginx").mkdir()
    write(SHOP / "public/static/css/a.css", b"p { color: teal }")
    write(SHOP / "protected/report.pdf", REPORT)
    # An old file would get a long heuristic lifetime.
    os.utime(SHOP / "protected/report.pdf", (1_700_000_000, 1_700_000_000))


def start_php():
    """Starts PHP-FPM, and returns its locations for nginx."""
    shutil.copy(HERE / "php_django/index.php", SHOP / "public")
    write(SHOP / "download.php", f"<?php\n{block('Protected downloads', 'php')}".encode())
    mount_empty("/var/lib/php/sessions")
    Path("/run/php").mkdir()
    subprocess.run(["php-fpm8.2", "--daemonize"], check=True)
    return block("PHP-FPM", "nginx")


def start_django(gunicorn):
    """Starts gunicorn, and returns its locations for nginx."""
    write(SHOP / "shop/wsgi.py", (HERE / "php_django/wsgi.py").read_bytes())
    view = f"from django.http import HttpResponse\ndef download():\n    {block('Protected downloads', 'python')}"
    write(SHOP / "shop/download.py", view.encode())
    subprocess.Popen([gunicorn, *re.search(r"`gunicorn (.*?)`", PAGE)[1].split()], cwd=SHOP)
    eventually("gunicorn listens", lambda: socket.create_connection(("127.0.0.1", 8000)))
    return block("Django", "nginx")


def start_nginx(locations):
    server = block("PHP and Django", "nginx").replace("# the application's locations", locations)
    Path(re.search(r"`(/etc/nginx/.*?)`", PAGE)[1]).write_text(server)
    subprocess.run(["nginx"], check=True)


def start_edge():
    site = block("PHP and Django", "toml").replace('tls = "auto"', 'tls = "internal"')
    Path("edge.toml").write_text(f'[listen]\nhttp = ":80"\nhttps = ":443"\n{site}')
    Path("root.pem").write_bytes(subprocess.check_output(["edge-node", "root", "--config", "edge.toml"]))
    subprocess.Popen(["edge-node", "--config", "edge.toml"])
    eventually("the edge has its certificate", lambda: Visitor().send("/visitor"))


def block(heading, language):
    """Returns the page's first code block in this language below a heading."""
    return re.search(f"# {heading}\n.*?```{language}\n(.*?)```", PAGE, re.S)[1]


def mount_empty(directory):
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def eventually(what, check):
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    error = None
    while time.monotonic() < deadline:
        try:
            if check():
                return
        except OSError as failure:
            error = failure
        time.sleep(0.1)
    sys.exit(f"timed out waiting until {what}: {error}")


if __name__ == "__main__":
    main()
