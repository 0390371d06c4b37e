"""Today's node and SDK finish the work that earlier releases left when they were killed, and no effect is doubled."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_partition_processor.model.command import FIRST_FORMAT, FORMAT_VERSION, PEER_FORMAT_MIN
from tests.cluster.real_node import run_cli
from tests.stored_data.archives import unpack
from tests.stored_data.contents import Contents, archive_of, read_contents, recording_names
from tests.stored_data.host import PARTITIONS, RECORDED_AT, Host
from tests.stored_data.round import ROUNDS, Round, read_ledger
from tests.system.harness.releases import unexpected_tracebacks
from tests.waiting import eventually

OPENED_AT = RECORDED_AT + timedelta(minutes=75)
"""The timers of one hour are due, the hourly schedule has missed one run, and no retention has ended."""
NAMES = recording_names()
WITH_BACKUP = [name for name in NAMES if name not in ("format-1", "format-2")]
LONG = pytest.mark.long


def long_except(in_ci: str, names: list[str]) -> list[object]:
    return [pytest.param(name, marks=() if name == in_ci else LONG) for name in names]


@contextmanager
def opened(name: str, directory: Path) -> Iterator[tuple[Host, Contents]]:
    for folder in (directory, directory / "copy"):
        unpack(archive_of(name), folder)
    contents = read_contents(directory / "copy")
    with Host(directory, contents.format, OPENED_AT) as host:
        yield host, contents


def holdfast(host: Host, *arguments: str) -> str:
    done = run_cli(*arguments, "--address", host.address)
    assert done.code == 0, (arguments, done)
    return done.out


def wait_for_upgrade(host: Host, phase: str, data_format: int) -> None:
    def is_reached() -> bool:
        done = run_cli("cluster", "status", "--json", "--address", host.address)
        upgrade = json.loads(done.out or "{}").get("upgrade", {})
        return (upgrade.get("phase"), upgrade.get("data_format")) == (phase, data_format)

    eventually(is_reached, f"the upgrade is {phase}", process=host.processes["node"])


def rebuild(host: Host, *command: str, partitions: int) -> None:
    """Replace the data directory, which the command finds as ``killed``."""
    (host.directory / "data").rename(host.directory / "killed")
    host.settings.append(f"node.partitions={partitions}")
    done = host.run(*command, "--data-dir", "data", "--partitions", str(partitions), *host.setting_options())
    assert done.returncode == 0, done


def finish_work(host: Host, contents: Contents, *, is_upgrade_finished: bool, is_paused: bool = False) -> None:
    """Start the node and the apps, and finish all work. Nobody registers the app at its address again."""
    first_life = len(read_ledger(host))
    host.start_node()
    wait_for_upgrade(host, "reversible", PEER_FORMAT_MIN)
    if is_upgrade_finished:
        holdfast(host, "cluster", "finish-upgrade")
        wait_for_upgrade(host, "finished", FORMAT_VERSION)
    host.start_apps()
    if is_paused:
        holdfast(host, "cluster", "resume")

    expected = Counter[tuple[str, str]]()
    for name in ROUNDS:
        each_round = Round(host, name, contents.rules, partial(holdfast, host), contents.ids[name], expected)
        for app, work in each_round.apps():
            app.finish(work)
    assert holdfast(host, "log", "read").split() == list(ROUNDS)
    for work in {work.namespace: work for _, work in each_round.apps()}.values():
        open_work = partial(work.sql, "SELECT target FROM sys_invocation WHERE status <> 'completed'")
        eventually(lambda open_work=open_work: not open_work(), "all work ends")
    assert Counter((who, what) for who, what, _ in read_ledger(host)[first_life:]) == expected
    for process in host.processes.values():
        process.check_alive()
    assert not unexpected_tracebacks(host.processes["node"])


def test_each_earlier_format_and_each_earlier_number_of_rules_has_a_recording(tmp_path: Path) -> None:
    found = []
    for name in NAMES:
        unpack(archive_of(name), tmp_path / name)
        found.append(read_contents(tmp_path / name))
        assert (tmp_path / name / "backup").exists() == (name in WITH_BACKUP)
    assert {each.format for each in found} >= set(range(FIRST_FORMAT, FORMAT_VERSION))
    assert {each.rules for each in found} >= set(range(CURRENT_RULES))


@pytest.mark.parametrize("is_upgrade_finished", [False, pytest.param(True, marks=LONG)], ids=["reversible", "finished"])
@pytest.mark.parametrize("name", NAMES)
def test_the_directory_of_a_killed_node_opens(name: str, is_upgrade_finished: bool, tmp_path: Path) -> None:
    with opened(name, tmp_path) as (host, contents):
        finish_work(host, contents, is_upgrade_finished=is_upgrade_finished)


@pytest.mark.parametrize("is_upgrade_finished", [pytest.param(False, marks=LONG), True], ids=["reversible", "finished"])
@pytest.mark.parametrize("name", WITH_BACKUP)
@pytest.mark.sampled(3)
def test_the_backup_is_restored(name: str, is_upgrade_finished: bool, tmp_path: Path) -> None:
    with opened(name, tmp_path) as (host, contents):
        rebuild(host, "restore", f"file://{tmp_path}/backup", partitions=PARTITIONS)
        finish_work(host, contents, is_upgrade_finished=is_upgrade_finished, is_paused=True)


@pytest.mark.parametrize("name", long_except("format-3", WITH_BACKUP))
def test_the_backup_is_restored_into_more_partitions(name: str, tmp_path: Path) -> None:
    with opened(name, tmp_path) as (host, contents):
        rebuild(host, "restore", f"file://{tmp_path}/backup", partitions=4 * PARTITIONS)
        finish_work(host, contents, is_upgrade_finished=False, is_paused=True)


@pytest.mark.parametrize("name", long_except("format-3", WITH_BACKUP))
def test_the_backup_is_continued(name: str, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/backup"
    with opened(name, tmp_path) as (host, _):
        host.settings.append(f"backup.url={url}")
        host.start_node()
        holdfast(host, "backup", "now", "--timeout", "2m")
        host.kill()
        verified = host.run("backup", "verify", url, "--all", "--json")
    assert verified.returncode == 0, verified
    assert json.loads(verified.stdout)["complete_until_ms"] >= OPENED_AT.timestamp() * 1000
    assert len(list((tmp_path / "backup").glob("holdfast-*"))) == 1, "no new archive was begun"


def test_a_backup_of_format_3_has_no_records_and_is_restored_only_up_to_its_last_entry(tmp_path: Path) -> None:
    unpack(archive_of("format-3"), tmp_path)
    assert not list(tmp_path.glob("backup/*/records"))
    trial = ("restore", f"file://{tmp_path}/backup", "--data-dir", str(tmp_path / "trial"), "--dry-run", "--json")
    whole = run_cli(*trial).json
    assert whole["complete_until_ms"] == 0
    assert run_cli(*trial, "--until", format_time(min(each["time_ms"] for each in whole["groups"]))).code == 0
    after_the_end = run_cli(*trial, "--until", OPENED_AT.isoformat())
    assert (after_the_end.code, "complete only up to" in after_the_end.out + after_the_end.err) == (1, True)


@pytest.mark.parametrize("name", long_except("format-1", NAMES))
def test_the_directory_is_repartitioned(name: str, tmp_path: Path) -> None:
    with opened(name, tmp_path) as (host, contents):
        rebuild(host, "cluster", "recover", "killed", "--yes", partitions=4 * PARTITIONS)
        finish_work(host, contents, is_upgrade_finished=True, is_paused=True)
