"""Debian's MediaWiki with SQLite and generated articles, on PHP-FPM behind nginx."""
import asyncio
import os
import shutil
import sqlite3
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

from client import SITE, exchange
from nginx import start_nginx
from origin import ENDPOINT, PASSWORD, USERS, WORKERS, Login, Origin
from processes import Processes

PROGRAM = Path("/usr/share/mediawiki")
ARTICLES = 30
REVISIONS = 20
SECTIONS = 12
# The installer creates revision 1, the main page.
FIRST_REVISION = 2
WORDS = "river harbour island ferry lighthouse storm tide granite village chart anchor winter north trade coast".split()

SETTINGS = """
$wgSQLiteDataDir = __DIR__ . "/data";
$wgCacheDirectory = __DIR__ . "/cache";
$wgArticlePath = "/wiki/$1";
$wgMainCacheType = CACHE_ACCEL;
$wgParserCacheType = CACHE_DB;
$wgSessionCacheType = CACHE_ACCEL;
$wgJobRunRate = 0;
$wgFeedDiffCutoff = 1024;
// With the default cost, the ten logins alone overload the origin.
$wgPasswordConfig["pbkdf2"]["cost"] = "1000";
// A real wiki has too many old revisions for this cache to help.
$wgOldRevisionParserCacheExpireTime = 0;
// Copying this file must not invalidate the parser cache.
$wgInvalidateCacheOnLocalSettingsChange = false;
"""
PHP_FPM = """
[global]
error_log = {work}/php-fpm.log
[wiki]
listen = {work}/php.sock
listen.backlog = 511
pm = static
pm.max_children = {workers}
env[MW_CONFIG_FILE] = {folder}/LocalSettings.php
"""
NGINX = """
    include /etc/nginx/mime.types;
    server {{
        listen {address}:{port} backlog=4096;
        root {program};
        location /wiki/ {{ rewrite ^ /index.php last; }}
        location = / {{ rewrite ^ /index.php last; }}
        location ~ ^/(index|load|api)\\.php$ {{
            include /etc/nginx/fastcgi.conf;
            fastcgi_pass unix:{work}/php.sock;
        }}
    }}
"""


class MediaWiki(Origin):
    session_cookie = "wikiUserID"
    expensive_urls = "[?&](diff=|oldid=|action=history&limit=|title=Special:(?!UserLogin))"
    static_urls = "^/load.php"

    def install(self, processes: Processes) -> None:
        if not PROGRAM.exists():
            raise SystemExit("MediaWiki not found: install mediawiki, php-fpm, php-sqlite3 and php-apcu")
        options = ["--dbtype=sqlite", "--dbname=wiki", f"--dbpath={self.installed}/data", f"--confpath={self.installed}"]
        options += [f"--server=http://{SITE}", "--scriptpath=", "--skins=Vector", f"--pass={PASSWORD}"]
        self.maintain("install", *options, "Wiki", "Admin")
        settings = self.installed / "LocalSettings.php"
        # Each run has a copy of the databases, beside its copy of the settings.
        relocatable = settings.read_text().replace(str(self.installed), "$folder")
        settings.write_text(relocatable.replace("<?php", "<?php\n$folder = __DIR__;", 1) + SETTINGS)
        for user in USERS:
            self.maintain("createAndPromote", user, PASSWORD)
        dump = processes.work / "dump.xml"
        dump.write_text("".join(export(Random(1))))
        self.maintain("importDump", "--username-prefix=imported", str(dump))
        self.maintain("runJobs")
        # Without a write-ahead log, one login blocks all readers.
        with closing(sqlite3.connect(self.installed / "data/wiki.sqlite")) as database:
            database.execute("PRAGMA journal_mode = WAL")
        # Viewing the articles fills the parser cache.
        self.serve(processes, self.installed)
        for article in range(ARTICLES):
            view(f"/wiki/{title(article)}")

    def maintain(self, script: str, *arguments: str) -> None:
        environment = os.environ | {"MW_CONFIG_FILE": str(self.installed / "LocalSettings.php")}
        command = ["php", f"{PROGRAM}/maintenance/{script}.php", *arguments]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise RuntimeError(f"{script}.php failed:\n{result.stdout}{result.stderr}")

    def start(self, processes: Processes) -> None:
        folder = processes.work / "mediawiki"
        shutil.copytree(self.installed, folder)
        self.serve(processes, folder)

    def serve(self, processes: Processes, folder: Path) -> None:
        config = processes.work / "php-fpm.conf"
        config.write_text(PHP_FPM.format(work=processes.work, folder=folder, workers=WORKERS))
        php_fpm = max(Path("/usr/sbin").glob("php-fpm*"))
        processes.start("php-fpm", php_fpm, "--nodaemonize", "--allow-to-run-as-root", "--define", "apc.shm_size=256M", "--fpm-config", config)
        while not (processes.work / "php.sock").exists():
            processes.check()
            time.sleep(0.05)
        start_nginx(processes, "web-server", NGINX.format(address=ENDPOINT[0], port=ENDPOINT[1], program=PROGRAM, work=processes.work))
        processes.wait_for_port(ENDPOINT)

    def cheap_page(self, rng: Random) -> str:
        return f"/wiki/{title(rng.randrange(ARTICLES))}"

    def expensive_page(self, rng: Random) -> str:
        article = rng.randrange(ARTICLES)
        first = FIRST_REVISION + article * REVISIONS
        # The newest revision is left out, because it is in the parser cache.
        old, new = sorted(rng.sample(range(first, first + REVISIONS - 1), 2))
        name = title(article)
        diff = f"title={name}&diff={new}&oldid={old}"
        revision = f"title={name}&oldid={old}"
        history = f"title={name}&action=history&limit={rng.randint(50, 500)}"
        special = f"title=Special:Contributions&target={rng.choice(USERS).capitalize()}&limit={rng.randint(50, 500)}"
        return "/index.php?" + rng.choice([diff, diff, revision, history, special])

    def feed(self, rng: Random) -> str:
        return f"/index.php?title={title(rng.randrange(3))}&action=history&feed=atom"

    def login(self, user: str) -> Login:
        return Login(f"/index.php?title=Special:UserLogin&returnto={title(0)}", {"wpName": user, "wpPassword": PASSWORD, "wploginattempt": "Log in"})


def view(path: str) -> None:
    response = asyncio.run(exchange(ENDPOINT, "127.0.0.1", path, {}))
    if response.status != 200:
        raise RuntimeError(f"{path} returned {response.status}: {response.text()[:2000]}")


def export(rng: Random) -> Iterator[str]:
    """Yields the articles in MediaWiki's export format. Each revision rewrites two sections."""
    yield '<mediawiki xmlns="http://www.mediawiki.org/xml/export-0.11/" version="0.11" xml:lang="en">'
    for article in range(ARTICLES):
        yield f"<page><title>{title(article)}</title><ns>0</ns>"
        sections = [section(rng) for _ in range(SECTIONS)]
        for revision in range(REVISIONS):
            for changed in rng.sample(range(SECTIONS), 2):
                sections[changed] = section(rng)
            yield f"<revision><timestamp>2024-01-{revision + 1:02}T12:{article:02}:00Z</timestamp>"
            yield f"<contributor><username>{rng.choice(USERS).capitalize()}</username></contributor>"
            yield f"<comment>Edit {revision}</comment><model>wikitext</model><format>text/x-wiki</format>"
            yield f"<text>{''.join(sections)}</text></revision>"
        yield "</page>"
    yield "</mediawiki>"


def section(rng: Random) -> str:
    """Returns wikitext with a heading, links and a table."""
    def words(count: int) -> str:
        return " ".join(rng.choices(WORDS, k=count))
    sentences = [f"The '''{words(2)}''' of [[{title(rng.randrange(ARTICLES))}]] has {words(15)}. " for _ in range(6)]
    rows = [f"|-\n| {words(2)} || ''{words(2)}'' || {{{{formatnum:{rng.randrange(10**6)}}}}}\n" for _ in range(8)]
    return f"== {words(3)} ==\n{''.join(sentences)}\n{{| class=wikitable\n{''.join(rows)}|}}\n"


def title(article: int) -> str:
    return f"Article_{article}"
