"""Gitea with SQLite and one generated repository."""
import base64
import functools
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from random import Random

from client import SITE
from origin import ENDPOINT, PASSWORD, USERS, Login, Origin, Repository
from processes import Processes

OWNER = USERS[0]
PROJECT = f"/{OWNER}/project"
COMMITS = 1000
FILES = 40
LINES_PER_FILE = 100
FILES_PER_COMMIT = 1
CHANGES_PER_FILE = 8
ISSUES = 30

CONFIG = """
RUN_USER = root
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
WORK_PATH = {folder}
[server]
HTTP_ADDR = {address}
HTTP_PORT = {port}
ROOT_URL = http://{site}/
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
[repository]
ROOT = {folder}/repositories
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Warn
"""


class Gitea(Origin):
    session_cookie = "i_like_gitea"
    expensive_urls = "/(commit|blame|compare)/"
    static_urls = "^/assets/"

    def install(self, processes: Processes) -> None:
        command = configure(self.installed)
        subprocess.run([*command, "migrate"], check=True, stdout=subprocess.DEVNULL)
        create = ["admin", "user", "create", "--admin", "--username", OWNER, "--password", PASSWORD, "--email", f"{OWNER}@{SITE}"]
        subprocess.run([*command, *create], check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["git", "init", "--quiet", "--bare", "--initial-branch=main", self.git_directory()], check=True)
        stream = "".join(history(Random(1)))
        subprocess.run(["git", "-C", self.git_directory(), "fast-import", "--quiet"], input=stream, text=True, check=True)

        processes.start("gitea", *command, "web")
        processes.wait_for_port(ENDPOINT)
        call_api("POST", f"/admin/unadopted{PROJECT}", {})
        call_api("PATCH", f"/repos{PROJECT}", {"private": False})
        for user in USERS[1:]:
            call_api("POST", "/admin/users", {"username": user, "password": PASSWORD, "email": f"{user}@{SITE}", "must_change_password": False})
        for number in range(ISSUES):
            call_api("POST", f"/repos{PROJECT}/issues", {"title": f"Problem {number}", "body": "These steps reproduce it.\n\n" * 10})

    def start(self, processes: Processes) -> None:
        folder = processes.work / "gitea"
        shutil.copytree(self.installed, folder)
        processes.start("gitea", *configure(folder), "web")
        processes.wait_for_port(ENDPOINT)

    def cheap_page(self, rng: Random) -> str:
        issue = f"{PROJECT}/issues/{rng.randint(1, ISSUES)}"
        return rng.choice([issue, issue, f"{PROJECT}/issues", "/explore/repos"])

    def expensive_page(self, rng: Random) -> str:
        number = rng.randrange(COMMITS // 10, COMMITS)
        commit = self.commits[number]
        commit_page = f"{PROJECT}/commit/{commit}"
        blame = f"{PROJECT}/blame/commit/{commit}/{file_name(rng.randrange(FILES))}"
        compare = f"{PROJECT}/compare/{self.commits[number - 2]}...{commit}"
        return rng.choice([commit_page, commit_page, blame, compare])

    def feed(self, rng: Random) -> str:
        return f"{PROJECT}.rss"

    def login(self, user: str) -> Login:
        return Login("/user/login", {"user_name": user, "password": PASSWORD})

    def repository(self) -> Repository:
        return Repository(f"{PROJECT}.git", want=self.commits[-1], have=self.commits[-2])

    @functools.cached_property
    def commits(self) -> list[str]:
        """The commit IDs, oldest first."""
        return subprocess.check_output(["git", "-C", self.git_directory(), "rev-list", "--reverse", "main"], text=True).split()

    def git_directory(self) -> Path:
        return self.installed / "repositories" / OWNER / "project.git"


def configure(folder: Path) -> list[str]:
    """Writes the configuration for the data in `folder`, and returns the command that uses it."""
    program = os.environ.get("TESTS_GITEA") or shutil.which("gitea")
    if not program:
        raise SystemExit("Gitea not found: set TESTS_GITEA to its path")
    config = folder / "app.ini"
    config.write_text(CONFIG.format(folder=folder, address=ENDPOINT[0], port=ENDPOINT[1], site=SITE))
    return [program, "--work-path", str(folder), "--config", str(config)]


def call_api(method: str, path: str, body: dict[str, object]) -> None:
    credentials = base64.b64encode(f"{OWNER}:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
    connection = HTTPConnection(*ENDPOINT)
    connection.request(method, f"/api/v1{path}", json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise RuntimeError(f"{method} {path} returned {response.status}: {response.read().decode()}")
    connection.close()


def history(rng: Random) -> Iterator[str]:
    """Yields the input of `git fast-import`. The first commit adds all files."""
    files = [[source_line(rng) for _ in range(LINES_PER_FILE)] for _ in range(FILES)]
    for number in range(COMMITS):
        author = rng.choice(USERS)
        yield f"commit refs/heads/main\ncommitter {author} <{author}@{SITE}> {1_600_000_000 + number * 3600} +0000\n"
        yield data_block(f"Change {number}")
        for file in rng.sample(range(FILES), FILES_PER_COMMIT if number else FILES):
            first = rng.randrange(LINES_PER_FILE - CHANGES_PER_FILE)
            for line in range(first, first + CHANGES_PER_FILE):
                files[file][line] = source_line(rng)
            yield f"M 100644 inline {file_name(file)}\n"
            yield data_block("".join(files[file]))


def data_block(text: str) -> str:
    return f"data {len(text)}\n{text}\n"


def file_name(number: int) -> str:
    return f"src/module{number}.go"


def source_line(rng: Random) -> str:
    return f'var value{rng.randrange(10**4)} = compute({rng.randrange(1000)}, "{rng.randbytes(4).hex()}")\n'
