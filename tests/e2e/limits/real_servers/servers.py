"""The origins, and the two proxies in front of them. Each proxy gets origins of its own."""

import itertools
import os
import secrets
import socket
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
PORTS = itertools.count(10_000)
APACHE_MODULES = Path("/usr/lib/apache2/modules")
EXPORT_BYTES = 24 << 20

APACHE = """
ServerName origin
Listen 127.0.0.1:{port}
PidFile {folder}/pid
ErrorLog /dev/stderr
User nobody
Group nogroup
DocumentRoot {folder}
KeepAlive On
KeepAliveTimeout 5
StartServers 10
MinSpareServers 10
MaxRequestWorkers 10
SSLEngine on
SSLCertificateFile {folder}/cert
SSLCertificateKeyFile {folder}/key
SetHandler application/x-httpd-php
"""
PHP = f"""<?php
$body = $_SERVER["PATH_INFO"] == "/export" ? str_repeat("x", {EXPORT_BYTES}) : (string) strlen(file_get_contents("php://input"));
usleep(600000);
header("Cache-Control: private");
header("Content-Length: " . strlen($body));
echo $body;
"""
WSGI = f"""import time
def app(environ, start):
    body = b"x" * {EXPORT_BYTES} if environ["PATH_INFO"].endswith("/export") else b"%d" % len(environ["wsgi.input"].read())
    time.sleep(0.18)
    start("200 OK", [("Content-Type", "text/html"), ("Cache-Control", "private"), ("Content-Length", str(len(body)))])
    return [body]
"""
NGINX_SITE = """
upstream {name} {{ {servers} }}
server {{
    listen 127.0.0.1:{port};
    server_name {name}.test;
    location / {{ proxy_pass {scheme}://{name}; proxy_set_header Host $host; {more} }}
}}
"""
NGINX_WEBSOCKETS = "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;"


def start(*command, **options):
    """Starts a program in its own process group. It ends with the test's namespaces."""
    log = open("servers.log", "a")
    return subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True, **options)


def wait_for_port(port):
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.1)
    raise TimeoutError(f"nothing listens on port {port}:\n{Path('servers.log').read_text()}")


class Origins:
    """Apache prefork with HTTPS and ten workers, Gunicorn with three, and two socket.io servers."""

    def __init__(self, name, gunicorn, node_modules):
        folder = Path(name).resolve()
        folder.mkdir()
        self.apache, self.gunicorn, *self.chat = itertools.islice(PORTS, 4)
        subprocess.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=origin -keyout key -out cert".split(),
            cwd=folder, check=True, capture_output=True,
        )
        printed = subprocess.check_output("openssl x509 -noout -fingerprint -sha256 -in cert".split(), cwd=folder, text=True)
        self.fingerprint = printed.strip().split("=")[1]
        modules = [f"LoadModule {module}_module {APACHE_MODULES}/mod_{module}.so" for module in ("mpm_prefork", "authz_core", "ssl")]
        modules.append(f"LoadModule php_module {next(APACHE_MODULES.glob('libphp*'))}")
        (folder / "apache.conf").write_text("\n".join(modules) + APACHE.format(port=self.apache, folder=folder))
        (folder / "index.php").write_text(PHP)
        (folder / "app.py").write_text(WSGI)
        environment = os.environ | {"NODE_PATH": node_modules}
        self.processes = [
            start("apache2", "-f", folder / "apache.conf", "-DFOREGROUND"),
            start(gunicorn, "--chdir", folder, "--workers", "3", "--bind", f"127.0.0.1:{self.gunicorn}", "app:app"),
            *(start("node", HERE / "chat.js", "serve", str(port), env=environment) for port in self.chat),
        ]
        for port in (self.apache, self.gunicorn, *self.chat):
            wait_for_port(port)

    def signal(self, number):
        for process in self.processes:
            os.killpg(process.pid, number)


def start_nginx(origins):
    """Returns the port of an nginx with default settings, and those that socket.io's manual asks for."""
    port = next(PORTS)
    chat = "hash $remote_addr; " + "".join(f"server 127.0.0.1:{one};" for one in origins.chat)
    sites = [
        ("apache", f"server 127.0.0.1:{origins.apache};", "https", ""),
        ("gunicorn", f"server 127.0.0.1:{origins.gunicorn};", "http", ""),
        ("chat", chat, "http", NGINX_WEBSOCKETS),
    ]
    folder = Path.cwd()
    text = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    text += "".join(NGINX_SITE.format(name=name, servers=servers, scheme=scheme, more=more, port=port) for name, servers, scheme, more in sites)
    Path("nginx.conf").write_text(f"daemon off; user root; pid {folder}/pid; events {{ worker_connections 4096; }} http {{ access_log off; {text} }}")
    start("nginx", "-e", "stderr", "-c", folder / "nginx.conf")
    wait_for_port(port)
    return [port]


def start_edges(origins):
    """Returns the ports of three edges. Their only setting is `buffer`, which nginx has by default."""
    Path("secret").touch(mode=0o600)
    Path("secret").write_text(secrets.token_hex(24))
    api, seed, steer = itertools.islice(PORTS, 3)
    cluster = f'[cluster]\nname = "test"\nsecret_file = "{Path.cwd()}/secret"\n'

    def start_node(name, text, *command):
        Path(f"{name}.toml").write_text(f'[node]\nid = "{name}"\ndata_dir = "{Path.cwd()}/{name}"\n{text}')
        # The timeouts are those of production.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("CDN_TEST_")}
        start(*command, "--config", f"{name}.toml", env=environment)

    def listen(**ports):
        return "[listen]\n" + "".join(f'{key} = "127.0.0.1:{port}"\n' for key, port in ports.items())

    sites = {
        "apache": f'origins = [{{ url = "https://127.0.0.1:{origins.apache}", fingerprint = "{origins.fingerprint}" }}]\nbuffer = true',
        "gunicorn": f'origins = ["http://127.0.0.1:{origins.gunicorn}"]\nbuffer = true',
        "chat": f'origins = {[f"http://127.0.0.1:{port}" for port in origins.chat]}',
    }
    text = "".join(f'[[site]]\nname = "{name}"\nhosts = ["{name}.test"]\n{keys}\n' for name, keys in sites.items())
    start_node("control", listen(http=api, gossip=seed, steer=steer) + cluster + text, "control-plane", "serve")
    ports = []
    for number in range(3):
        own = dict(zip(("http", "admin", "peer", "gossip"), PORTS))
        text = f'{listen(**own)}{cluster}seeds = ["127.0.0.1:{seed}"]\ncontrol_plane = ["http://127.0.0.1:{api}"]\n'
        start_node(f"edge-{number}", 'region = "eu"\nlatitude = 50.1\nlongitude = 8.7\n' + text, "edge-node")
        ports.append(own["http"])
    for port in ports:
        wait_for_port(port)
    return ports
