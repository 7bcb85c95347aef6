"""Moves a whole domain from BIND to the edges by the steps that `control-plane dns` prints, with pebble as the CA."""

import json
import os
import ssl
import urllib.request
from pathlib import Path

from internet import HEALTHY, HOST, PROVIDER, REGISTRY, RESOLVER, WebServer, dig, eventually, expect, shell, spawn

EXPORT = Path(__file__).resolve().parents[2] / "data/cloudflare.zone"
APEX = "example.test"


def run(net):
    lines = [line for line in EXPORT.read_text().splitlines() if "\t" in line and "ns.cloudflare.com" not in line]
    net.provider = [*(line.replace("\t1\t", "\t300\t") for line in lines), '@ 300 TXT "added after the export"']
    net.registry.append(f"example DS 1 13 2 {'ab' * 32}")
    net.publish()
    WebServer(80)
    Path("zone.txt").write_text(EXPORT.read_text())
    net.hosts.append(APEX)
    net.site.update(hosts=net.hosts, tls="auto")
    net.control.config["dns"].update(zone=APEX, zone_file="zone.txt")
    start_ca(net)
    net.start()

    # Without the space, this would also match the record for `_acme-challenge`.
    delegation = f" {APEX}. NS fra.{APEX}. ;"
    plan = net.prints(
        "dns", f"fra.{APEX}. A 203.0.113.11 ; add now", f"{delegation} wait: the parent zone has a DS record",
        f"- {APEX}. A 192.0.2.80 + {APEX}. A the nearest edge", f"- {APEX}. AAAA 2001:db8::80", f"- {HOST}. CNAME {APEX}",
        f'- {APEX}. TXT "added after the export"')
    print(plan)
    expect(len([line for line in plan.splitlines() if line.startswith("- ")]), 4)
    net.registry.pop()
    net.publish()
    with open("zone.txt", "a") as file:
        file.write(net.provider[-1])
    net.control.reload()
    net.prints("dns", f"{delegation} wait: not all edges have the certificate yet")
    net.provider += [line for line in plan.splitlines() if line.startswith("_acme-challenge")]
    net.publish()
    net.prints("dns", f"{delegation} add now")

    queries = {(fields[0].replace("*", "a.b"), fields[3]) for fields in map(str.split, lines)}
    queries -= {(f"{APEX}.", "A"), (f"{APEX}.", "AAAA"), (f"{HOST}.", "CNAME")}
    queries |= {(f"{label}.{APEX}.", kind) for label in ["imap", "news._domainkey", "_tcp", "none", "printer.office"] for kind in ["A", "TXT"]}
    before = {query: eventually(lambda: response(query, "+nottlid")) for query in queries}
    for query in queries:
        if "office" not in query[0]:
            eventually(lambda: expect(response(query, server=net.nyc.v4), response(query, server=PROVIDER)))

    # The old provider drops the zone, and one glue record is wrong at first.
    net.provider = []
    net.registry[0:1] = ["nyc.example A 203.0.113.13", "fra.example A 203.0.113.11", "example NS fra.example", "example NS nyc.example"]
    net.publish()
    net.prints("doctor", f"glue record of nyc.{APEX} has the wrong address 203.0.113.13")
    net.registry[0] = "nyc.example A 203.0.113.12"
    net.publish()
    net.steers(*(edge.v4 for edge in net.edges), host=APEX)
    net.serves()
    net.prints("doctor", HEALTHY)
    print(net.prints("dns", f"fra.{APEX}. A 203.0.113.11 ; in place", f"{delegation} in place"))

    # A name server keeps the records across a restart, without a control plane.
    net.control.stop()
    net.nyc.stop()
    net.fra.restart()
    for query in queries:
        eventually(lambda: expect(response(query, "+nottlid"), before[query]))


def response(query, options="", server=RESOLVER):
    """Returns the status and the records of a response."""
    lines = dig(f"+noall +comments +answer {options} {' '.join(query)}", server)
    status = [line.split("status: ")[1].split(",")[0] for line in lines if "status: " in line]
    assert status in [["NOERROR"], ["NXDOMAIN"]], f"{query}: {lines}"
    return status + sorted(line for line in lines if line and not line.startswith(";"))


def start_ca(net):
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    shell(f"""exec 2>openssl.log; openssl req -x509 {key} -subj /CN=root -keyout root.key -out root.pem
        openssl req -x509 {key} -subj /CN=ca -keyout ca.key -out ca.pem -CA root.pem -CAkey root.key \
            -addext subjectAltName=IP:{REGISTRY} -addext basicConstraints=CA:FALSE""")
    settings = {"listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": "ca.pem", "privateKey": "ca.key", "httpPort": 80}
    Path("pebble.json").write_text(json.dumps({"pebble": settings}))
    # One thread, for the reason in tests/src/external/pebble.rs.
    variables = {"PEBBLE_VA_NOSLEEP": "1", "GOMAXPROCS": "1", "GODEBUG": "asyncpreemptoff=1"}
    spawn("pebble", "pebble", "-config", "pebble.json", "-dnsserver", f"{RESOLVER}:53", env={**os.environ, **variables})
    net.control.config["acme"] = {"directories": [{"url": f"https://{REGISTRY}:14000/dir", "ca_file": "root.pem"}]}
    eventually(lambda: expect(net.get(REGISTRY, port=15000), 400))
    with urllib.request.urlopen(f"https://{REGISTRY}:15000/roots/0", context=ssl.create_default_context(cafile="root.pem")) as root:
        net.trust(root.read().decode())
