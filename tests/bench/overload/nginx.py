"""Starts nginx, as a front or as an application's web server."""
from processes import Processes

CONFIG = """
daemon off;
master_process off;
user root;
pid {work}/{name}.pid;
error_log stderr;
events {{ worker_connections 8192; }}
http {{
    access_log off;
    client_body_temp_path {work}/{name}-body;
    proxy_temp_path {work}/{name}-proxy;
    fastcgi_temp_path {work}/{name}-fastcgi;
    uwsgi_temp_path {work}/{name}-uwsgi;
    scgi_temp_path {work}/{name}-scgi;
    {http}
}}
"""


def start_nginx(processes: Processes, name: str, http: str) -> None:
    config = processes.work / f"{name}.conf"
    config.write_text(CONFIG.format(work=processes.work, name=name, http=http))
    processes.start(name, "nginx", "-c", config)
