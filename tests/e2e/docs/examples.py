#!/usr/bin/env python3
"""Passes every TOML example of README.md and docs/ through the `check` command of the program that reads it, and
through its JSON Schema. The schemas must also accept the files in deploy/, and refuse some mistakes.

Usage: examples.py PROGRAMS [PAGE]...

PROGRAMS is the directory with edge-node and control-plane. A comment in a block's first line names its file:

  # edge.toml            all or part of an edge's configuration
  # control-plane.toml   all or part of a control plane's configuration
  # sites.toml           [[site]] tables, which both programs must accept
  # oauth2-proxy.cfg     another program's file, which is listed and not checked

A block without such a comment has [[site]] tables, or the keys and [[site.…]] tables of one site. A site gets `name`, `hosts` and
`origins` if it has none, an edge without sites gets a control plane, and the files and folders that an example names are created.
"""

import functools
import json
import os
import re
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path

from jsonschema import Draft7Validator
from namespaces import isolate

ROOT = Path(__file__).resolve().parents[3]
BLOCK = re.compile(r"^([ >]*)```toml\b.*\n((?:.*\n)*?)\1```", re.M)
FILE_NAME = re.compile(r"# (?:\S*/)?([\w-]+\.(?:toml|cfg|conf|ini))\b")
FILE_KEY = re.compile(r"""\b(\w*file|cert|key|database)( *= *)["']([^"'\n]+)["']""")
FOLDER = re.compile(r'(?<=origins = \[")/[^"]+')
# After any comments: a table of a site, or a key other than `store`, which is the only one at the top of a program's file.
PART_OF_SITE = re.compile(r"(?:#.*\n|\n)*(?:\[+site\.|(?!store\b)\w)")
PROGRAMS = {"edge.toml": ["edge-node"], "control-plane.toml": ["control-plane"], "sites.toml": ["control-plane", "edge-node"]}
# Any other name that ends in .toml is an error, so that a misspelt one cannot turn the test off.
OTHER_TOML_FILES = {"Cargo.toml", "netlify.toml", "oauth2-proxy.toml", "wrangler.toml"}
SITE = {"name": '"example"', "hosts": '["www.example.com", "example.com"]', "origins": '["https://origin.example.com"]'}
MISTAKES = [
    ("edge.toml", "[cache]\nmemmory = '1GiB'"),
    ("edge.toml", "[[site]]\nname = 'a'\nhosts = ['a']\norigins = [{ url = 'http://a', weigth = 1 }]"),
    ("control-plane.toml", "[api]\npublic_read = 3"),
    ("control-plane.toml", "[acme]\ndirectories = [{ ca_file = 'a' }]"),
    ("sites.toml", "[[site]]\nname = 'a'\nhosts = ['a']\norigins = ['http://a']\npreset = 'drupal'"),
]
ZONE = """$TTL 3600
@ MX 10 mail
mail A 203.0.113.25
fra A 203.0.113.10
nyc A 203.0.113.11
"""


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    programs = Path(sys.argv[1])
    pages = [Path(page).resolve() for page in sys.argv[2:]] or [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    isolate(programs / "edge-node", programs / "control-plane")
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                    "-subj", "/CN=example.com", "-addext", "subjectAltName=DNS:example.com,DNS:*.example.com",
                    "-keyout", "test-key.pem", "-out", "test-cert.pem"], check=True, capture_output=True)
    valid, errors = 0, []
    for page in pages:
        for line, block in blocks(page):
            where = f"{os.path.relpath(page, ROOT)}:{line}"
            comment = FILE_NAME.match(block)
            name = comment[1] if comment else "sites.toml"
            if name in OTHER_TOML_FILES or not name.endswith(".toml"):
                print(f"{where}: not checked: {name} belongs to another program")
            elif error := check(name, block):
                errors.append(f"{where}: {error}")
            else:
                valid += 1
    for file in ROOT.glob("deploy/**/*.toml"):
        if error := schema_error(file.name, tomllib.loads(file.read_text())):
            errors.append(f"{file.relative_to(ROOT)}: {error}")
    errors += [f"the schema of {name} accepts {text!r}" for name, text in MISTAKES if not schema_error(name, tomllib.loads(text))]
    print(f"{valid} examples are valid, {len(errors)} are not")
    if errors:
        sys.exit("\n".join(errors))
    assert valid or sys.argv[2:], "there are no examples"


def blocks(page):
    """Yields the line number and the text of each TOML block, also in lists and quotations."""
    text = page.read_text()
    found = list(BLOCK.finditer(text))
    assert len(found) == len(re.findall(r"(?i)(?:```|~~~) *toml", text)), f"{page}: a TOML block has an unusual fence"
    for block in found:
        yield text.count("\n", 0, block.start()) + 1, re.sub(f"(?m)^{block[1]}", "", block[2])


def check(name, block):
    """Returns why the example is invalid, or None."""
    if name not in PROGRAMS:
        return f"unknown file {name}: use one of {', '.join(PROGRAMS)}, or add it to OTHER_TOML_FILES"
    try:
        config = complete(FOLDER.sub(create_folder, FILE_KEY.sub(create_file, block)))
        keys = tomllib.loads(config)
    except tomllib.TOMLDecodeError as error:
        return f"not TOML: {error}"
    if name == "sites.toml" and set(keys) != {"site"}:
        return "this is more than sites: start the block with `# edge.toml` or `# control-plane.toml`"
    Path(name).write_text(config)
    env = dict(os.environ)
    if name == "edge.toml" and not keys.keys() & {"site", "cluster"}:
        Path("secret").write_bytes(content("secret_file", "secret"))
        env |= {"EDGE_CLUSTER__CONTROL_PLANE": "http://control.example.com:7900", "EDGE_CLUSTER__SECRET_FILE": "secret"}
    for program in PROGRAMS[name]:
        # A cluster has a command for maintenance.
        if (name, program) == ("sites.toml", "control-plane") and any("maintenance" in site for site in keys["site"]):
            continue
        listen = ["--https", ":443"] if (name, program) == ("sites.toml", "edge-node") else []
        result = subprocess.run([program, "check", "--config", name, *listen], env=env, text=True, capture_output=True)
        if result.returncode != 0:
            return f"{program} check:\n{textwrap.indent(result.stderr.strip(), '    ')}"
    return schema_error(name, keys)


def schema_error(name, keys):
    """Returns why the schema of a file refuses its keys, or None."""
    errors = validator(name).iter_errors(keys)
    return next((f"the schema refuses {list(error.path)}: {error.message}" for error in errors), None)


@functools.cache
def validator(name):
    schema = json.loads((ROOT / "docs/schemas" / name).with_suffix(".json").read_text())
    Draft7Validator.check_schema(schema)
    return Draft7Validator(schema)


def complete(block):
    """Returns the block with the header and the keys that a part of a site may leave out."""
    if PART_OF_SITE.match(block):
        block = "[[site]]\n" + block
    head, *sites = re.split(r"(?m)^(?=\[\[site]])", block)
    return head + "".join(map(complete_site, sites))


def complete_site(text):
    site = tomllib.loads(text)["site"][0]
    header, _, rest = text.partition("\n")
    missing = "".join(f"{key} = {value}\n" for key, value in SITE.items() if key not in site)
    return f"{header}\n{missing}{rest}"


def create_file(setting):
    """Creates the file that a setting names, and returns the setting with its path in the test's directory."""
    key, equals, value = setting.groups()
    if value in ("none", "built-in") or (key in ("cert", "key") and not re.search(r"/|\.(pem|key|crt)$", value)):
        return setting[0]
    path = Path.cwd() / "files" / Path(value).name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content(key, path.name))
    path.chmod(0o600)
    return f'{key}{equals}"{path}"'


def create_folder(origin):
    """Creates the folder that is an origin, and returns its path in the test's directory."""
    path = Path.cwd() / "folders" / Path(origin[0]).name
    path.mkdir(parents=True, exist_ok=True)
    return str(path)


def content(key, name):
    if key == "database":
        return min(ROOT.glob("common/geo/data/maxmind-test/*City*.mmdb")).read_bytes()
    if key in ("ca_file", "cert_file", "cert"):
        return Path("test-cert.pem").read_bytes()
    if key in ("key_file", "key"):
        return Path("test-key.pem").read_bytes()
    if key == "zone_file":
        return ZONE.encode()
    if key == "addresses_file":
        return b"192.0.2.0/24\n"
    if key == "credentials_file":
        return b"user:password\n"
    if "passwd" in name:
        return b"ann:$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/\n"
    if "redirects" in name:
        return b"/old /new 301\n"
    return os.urandom(32).hex().encode() + b"\n"


if __name__ == "__main__":
    main()
