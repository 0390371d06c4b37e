"""Records what an earlier release leaves when it is killed: ``python -m tests.stored_data.record NAME...``.

It runs by hand, once for each release, and needs the git history. The tests need only its archives.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.stored_data.archives import pack
from tests.stored_data.contents import IDS, archive_of, read_contents
from tests.stored_data.host import APP_ADDRESS, HOST_NAME, RECORDED_AT, WORKERS_FORMAT, Host
from tests.stored_data.round import ROUNDS, Round, read_ledger
from tests.system.harness.releases import code_of
from tests.waiting import eventually


@dataclass(frozen=True)
class Release:
    format: int
    rules: int
    commit: str
    sdk_commit: str = ""
    """The apps' SDK, if it is not that of ``commit``."""
    upgrade_commit: str = ""
    """The node that takes over for the second round, and leaves its upgrade unfinished."""


RELEASES = {
    "format-1": Release(1, 0, "bf1521d"),
    "format-2": Release(2, 0, "f877f6e"),
    "format-3": Release(3, 0, "26d8b732"),
    "format-3-rules-1": Release(3, 1, "26d8b732", sdk_commit="924b1c776~"),  # Between 0.3.0 and 0.4.0.
    "format-4": Release(4, 2, "61bdaa01"),
    "format-5": Release(5, 3, "cc24cdc6"),
    "format-6": Release(6, 4, "d6391448"),
    "format-6-unfinished-upgrade": Release(6, 4, "d6391448", upgrade_commit="2d813e53a"),
    "format-7": Release(7, 5, "2d813e53a"),
}
BACKUP_FORMAT = 3
SETTLE_SECONDS = 2
"""The time that a node gets to store a step's result after the step's effect. The tests fail if it was too short."""


def holdfast(host: Host, *arguments: str) -> str:
    done = host.run(*arguments, "--address", host.address)
    assert done.returncode == 0, (arguments, done.stdout, done.stderr)
    return done.stdout


def node_code(commit: str, directory: Path) -> list[str]:
    """Return a release's packages, in which only the limit on ``tables.checkpoint_interval`` is raised to an hour.

    Within the real limit, an idle node writes its tables after 15 s, and the second round would reach them too.
    """
    packages = code_of(commit, directory)
    server = shutil.copytree(directory / commit / "cluster", directory / f"{commit}-cluster")
    limit = re.compile(r"(checkpoint_interval_ms: Annotated\[[^=]+ge=10, le=)")
    (config,) = (path for path in server.rglob("config.py") if limit.search(path.read_text()))
    config.write_text(limit.sub(r"\g<1>60 * ", config.read_text()))
    return [str(server), *packages]


def begin(work: Round) -> None:
    """Begin the work of all apps at once, so that their commands share log entries."""
    with ThreadPoolExecutor(work.host.format) as pool:
        for begun in [pool.submit(app.begin, in_namespace) for app, in_namespace in work.apps()]:
            begun.result()
    time.sleep(SETTLE_SECONDS)


def start(host: Host, release: Release) -> None:
    host.life = "first"
    host.node_code = node_code(release.commit, host.directory)
    host.sdk_code = code_of(release.sdk_commit or release.commit, host.directory)
    host.settings.append("tables.checkpoint_interval=1h")
    (host.directory / "ledger").touch()
    (host.directory / "blobs").mkdir()
    if release.format >= BACKUP_FORMAT:
        (host.directory / "backup").mkdir()
        host.settings.append(f"backup.url=file://{host.directory}/backup")
    host.start_node()
    host.start_apps()
    host.processes["app"].wait_for_output("serving")
    holdfast(host, "deployments", "register", APP_ADDRESS)
    wait_for_worker(host)


def wait_for_worker(host: Host) -> None:
    if host.format >= WORKERS_FORMAT:
        namespace = host.namespace_of(WORKERS_FORMAT)
        command = [
            "workers",
            "list",
            "--json",
            "--address",
            host.address,
            *["--namespace", namespace] * bool(namespace),
        ]
        eventually(lambda: HOST_NAME in host.run(*command).stdout, "it connects", process=host.processes["worker"])


def live(host: Host, release: Release) -> dict[str, dict[str, str]]:
    """Run the first life up to the kill, and return the ids of each round's invocations."""
    tables, tail = rounds = [Round(host, name, release.rules, partial(holdfast, host)) for name in ROUNDS]
    start(host, release)
    begin(tables)
    if release.upgrade_commit:
        host.processes["node"].kill()
        host.node_code = node_code(release.upgrade_commit, host.directory)
        host.start_node()
        wait_for_worker(host)
    if release.format >= BACKUP_FORMAT:
        holdfast(host, "backup", "now")
    holdfast(host, "cluster", "snapshot")
    begin(tail)
    if late := [(app, work) for app, work in tail.apps() if hasattr(app, "begin_without_worker")]:
        host.processes["worker"].kill()
        for app, work in late:
            app.begin_without_worker(work)
        time.sleep(SETTLE_SECONDS)
    if release.format >= BACKUP_FORMAT:
        holdfast(host, "backup", "now")
    host.kill()
    return {each.name: each.ids for each in rounds}


def record(name: str, directory: Path) -> None:
    release = RELEASES[name]
    with Host(directory, release.format, RECORDED_AT) as host:
        (directory / IDS).write_text(json.dumps(live(host, release)))
    effects = Counter(tuple(line) for line in read_ledger(host) if not line[1].startswith("tries-"))
    assert max(effects.values()) == 1, effects.most_common(3)
    shutil.copytree(directory / "data", directory / "copy" / "data")  # Opening the tables might change them.
    shutil.copy(directory / IDS, directory / "copy")
    contents = read_contents(directory / "copy")
    assert (contents.format, contents.rules) == (release.format, release.rules), contents
    names = [each for each in ("data", "backup", "blobs", "stock.db", "ledger", IDS) if (directory / each).exists()]
    pack(directory, names, archive_of(name))
    print(f"{archive_of(name).name}: {archive_of(name).stat().st_size} bytes")


if __name__ == "__main__":
    if not sys.argv[1:] or not set(sys.argv[1:]) <= set(RELEASES):
        sys.exit(f"name one or more of: {' '.join(RELEASES)}")
    os.environ["LOGNAME"] = "operator"
    for argument in sys.argv[1:]:
        with tempfile.TemporaryDirectory(prefix="recording-") as folder:
            record(argument, Path(folder))
