"""`holdfast cluster recover` in this process, on data directories with chosen logs."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import lmdb
import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.recovery import rebuild, survivors
from holdfast_log.node.founding import NewWal
from holdfast_log.node.log_node import LogNode
from holdfast_log.record import Record, RecordKind
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import Entry, EntryKind, WalCorrupted, WrongDirectory, public_log_group
from holdfast_log.wal.identity import UNFINISHED_RESTORE, NodeIdentity, lock_directory
from holdfast_log.wal.reader import WalReader
from holdfast_log.wal.wal import Wal
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.pause import paused_since_ms
from holdfast_partition_processor.model.log_encoding import encode_batch
from holdfast_partition_processor.tables.store import LmdbStore
from tests.cluster.backup.built_archive import watch_tables
from tests.partition_processor.leader.fakes import invoke
from tests.skips import needs_privileges

LOG = public_log_group(0)
MIB = 1024 * 1024
WHOLE = {0: [1], 1: [2], LOG: [3]}


def survivor(
    path: Path,
    logs: dict[int, list[int]],
    *,
    term: int = 1,
    cluster: str = "old",
    trimmed: dict[int, int] | None = None,
) -> Path:
    """Write a directory of two partitions, with one uncommitted entry for each number: a call, or a payload.

    ``trimmed`` has the index after which a group's log starts.
    """
    trimmed = trimmed or {}
    path.mkdir(parents=True)
    identity = NodeIdentity(cluster, path.name)
    with closing(
        NewWal(FileDisk(), str(path), identity, partitions=2, voters="abc", term=term, segment_bytes=MIB)
    ) as new:
        for group in logs:
            new.start_group(group, trimmed.get(group, 0))
    with closing(Wal.open(f"{path}/journal", disk=FileDisk(), identity=identity, segment_bytes=MIB)) as wal:
        for group, numbers in logs.items():
            for index, number in enumerate(numbers, 1 + trimmed.get(group, 0)):
                payload = b"%d" % number if group == LOG else encode_batch(number, [invoke(number, key=group << 63)])
                wal.write([Record(group, RecordKind.NORMAL, term, index, payload)])
        wal.write([Record(0, RecordKind.HARD_STATE, term, 0)])
    return path


def recover(target: Path, *arguments, cluster: str = "new", input: str | None = None):
    settings = ["--set", f"node.cluster={cluster}", "--set", "node.name=first", "--set", "log.segment_size=1MiB"]
    command = ["cluster", "recover", "--data-dir", str(target), *settings, *map(str, arguments)]
    return CliRunner().invoke(cli, command, prog_name="holdfast", input=input, catch_exceptions=False)


def calls(directory: Path, partition: int) -> list[int]:
    store = LmdbStore.open(directory / "partitions" / str(partition), partition=partition)
    try:
        assert paused_since_ms(store) is not None
        return [int.from_bytes(row.id[8:], "big") for _, row in store.scan(t.INVOCATIONS, b"")]
    finally:
        asyncio.run(store.close())


def new_wal(directory: Path):
    return closing(WalReader(str(directory / "journal"), NodeIdentity("new", "first")))


def files(directory: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in directory.rglob("*") if each.is_file() and each.name != "lock"}


def start_log(directory: Path, cluster: str, node: str) -> None:
    asyncio.run(LogNode.open(directory, identity=NodeIdentity(cluster, node, ("other",)), partitions=2))


def test_each_group_comes_from_its_most_recent_replica(tmp_path):
    a = survivor(tmp_path / "a", {0: [1, 2, 3], 1: [4], LOG: [7]})
    b = survivor(tmp_path / "b", {0: [1, 9]}, term=2)
    survivor(b / "processes" / "1", {1: [4, 5], LOG: [7, 8]})
    before, new = files(a), tmp_path / "new"

    result = recover(new, a, b, a, "--yes", "--json")

    assert [group["node"] for group in json.loads(result.stdout)["groups"]] == ["b", "1", "1"]
    assert (calls(new, 0), calls(new, 1)) == ([1, 9], [4, 5])
    with new_wal(new) as wal:
        term = wal.indexes[LOG].term
        assert list(wal.entries(LOG, 1)) == [
            [Entry(term, 1, EntryKind.NORMAL, b"7"), Entry(term, 2, EntryKind.NORMAL, b"8")]
        ]
    assert files(a) == before | {a / "replaced-by": b"new\n"}
    with pytest.raises(WrongDirectory, match="replaced with cluster 'new'"):
        start_log(a, "old", "a")


def test_what_root_writes_belongs_to_the_owner_of_its_directory(tmp_path):
    if os.geteuid() != 0:
        needs_privileges("only root can give files to another user")
    old, private, link = survivor(tmp_path / "a", WHOLE), tmp_path / "private", tmp_path / "link"
    private.mkdir()
    link.symlink_to(private)  # systemd arranges a state directory like this.
    for directory in (old, private):
        os.chown(directory, 912, 913)

    assert recover(link, old, "--yes").exit_code == 0

    written = [old / "replaced-by", private / "identity.json", *private.rglob("*")]
    assert {(each.stat().st_uid, each.stat().st_gid) for each in written} == {(912, 913)}


def test_a_recovery_succeeds_with_a_warning_if_root_may_not_change_owners(tmp_path, monkeypatch, caplog):
    if os.geteuid() != 0:
        needs_privileges("only root can give files to another user")
    (new := tmp_path / "new").mkdir()
    os.chown(new, 912, 913)
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError(errno.EPERM, "not permitted")))
    assert recover(new, survivor(tmp_path / "a", WHOLE), "--yes").exit_code == 0
    assert (calls(new, 0), "user 912" in caplog.text) == ([1], True)


@pytest.mark.parametrize("lost", [1, LOG])
def test_a_group_without_a_replica_must_be_accepted(tmp_path, lost):
    a, new = survivor(tmp_path / "a", WHOLE | {lost: []}), tmp_path / "new"
    refused = recover(new, a, "--yes")
    assert refused.exit_code == 1
    assert "partition 1." in refused.stderr if lost == 1 else "log 0." in refused.stderr
    assert "holdfast restore" in refused.stderr
    accepted = recover(new, a, "--yes", "--accept-lost-partitions")
    assert accepted.stdout.count("LOST") == 1
    assert (calls(new, 0), calls(new, 1)) == ([1], [] if lost == 1 else [2])


def test_a_dry_run_and_a_declined_recovery_leave_the_old_cluster_intact(tmp_path):
    a, new = survivor(tmp_path / "a", WHOLE), tmp_path / "new"
    before = files(a)
    assert "what may be lost" in recover(new, a, "--dry-run").stdout
    assert not new.exists()
    assert [recover(new, a, input=answer).exit_code for answer in ("n\n", "")] == [1, 1]
    assert files(a) == before
    with pytest.raises(WrongDirectory, match="unfinished"):
        start_log(new, "new", "first")
    assert recover(new, a, input="y\n").exit_code == 0


def test_a_recovery_that_was_killed_can_be_repeated_but_a_finished_one_is_kept(tmp_path, monkeypatch):
    a, new, killed = survivor(tmp_path / "a", WHOLE), tmp_path / "new", tmp_path / "killed"
    retire = rebuild.retire
    with monkeypatch.context() as patch:
        patch.setattr(rebuild, "retire", lambda *arguments: (shutil.copytree(new, killed), retire(*arguments))[1])
        assert recover(new, a, "--yes").exit_code == 0
    repeated = recover(killed, a, "--yes")
    assert (repeated.exit_code, calls(killed, 1)) == (0, [2])
    assert "already recovered" in repeated.stderr
    before = files(new)
    assert "is not empty" in recover(new, a, "--yes").stderr
    assert files(new) == before


def test_damaged_tables_give_way_to_an_older_replica(tmp_path):
    a, b = survivor(tmp_path / "a", WHOLE | {1: [2, 5]}), survivor(tmp_path / "b", WHOLE)
    (a / "partitions" / "1").mkdir(parents=True)
    (a / "partitions" / "1" / "data.mdb").write_bytes(b"damaged" * 4_096)
    result = recover(tmp_path / "new", a, b, "--yes")
    assert f"partition 1 in {a} is unusable" in result.stderr
    assert calls(tmp_path / "new", 1) == [2]


@pytest.mark.parametrize(("logged", "expected"), [([1], [1, 2]), ([1, 2, 3], [1, 2, 3])])
def test_tables_without_their_log_are_preferred_only_to_a_shorter_log(tmp_path, monkeypatch, logged, expected):
    damaged = tmp_path / "damaged"
    with monkeypatch.context() as patch:  # This recovery only produces tables that end at entry 2.
        patch.setattr(rebuild, "INDEX_MARGIN", 0)
        recover(damaged, survivor(tmp_path / "a", WHOLE | {0: [1, 2]}, cluster="older"), "--yes", cluster="old")
    shutil.rmtree(damaged / "journal")
    result = recover(tmp_path / "new", survivor(tmp_path / "b", WHOLE | {0: logged}), damaged, "--yes")
    assert (result.exit_code, calls(tmp_path / "new", 0)) == (0, expected)


def test_a_retired_process_is_ignored_but_one_without_its_identity_is_named(tmp_path):
    a = survivor(tmp_path / "a", WHOLE)
    survivor(a / "processes" / "1.retired", {1: [2, 5]})
    (a / "processes" / "2").mkdir()
    assert recover(tmp_path / "new", a, "--yes").exit_code == 0
    assert calls(tmp_path / "new", 1) == [2]
    (survivor(a / "processes" / "3", {1: [2, 5]}) / "identity.json").unlink()
    refused = recover(tmp_path / "newer", a, "--yes")
    assert (refused.exit_code, f"{a}/processes/3" in refused.stderr) == (1, True)


def test_tables_without_their_log_are_recovered_and_earlier_names_stay_taken(tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    recover(first, survivor(tmp_path / "a", WHOLE), "--yes")
    shutil.rmtree(first / "journal")
    assert "the name of the old cluster" in recover(second, first, "--yes", cluster="old").stderr
    result = recover(second, first, "--yes", "--accept-lost-partitions", cluster="newer")
    assert "only its tables count" in result.stderr
    assert (calls(second, 0), (second / "replaces").read_text()) == ([1], "new\nold\n")


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--set node.cluster=old", "the name of the old cluster"),
        ("--set node.partitions=4", "the cluster has 2"),
        ("--set log.public_logs=0", "the cluster has 1"),
        ("--set cluster.join=b=127.0.0.1:1", "cluster.join is set"),
        ("--set cluster.nodes=first=127.0.0.1:1,b=127.0.0.1:2", "sorts first, b"),
        ("--data-dir a", "must be outside"),
        ("--data-dir a/new", "must be outside"),
        ("foreign", "'other' with 2"),
        ("missing", "missing is not a directory"),
        (".", "no identity.json"),
    ],
)
def test_unsuitable_input_is_refused_before_anything_is_written(tmp_path, monkeypatch, arguments, cause):
    monkeypatch.chdir(tmp_path)
    survivor(tmp_path / "a", WHOLE)
    survivor(tmp_path / "foreign", WHOLE, cluster="other")
    before = files(tmp_path)
    result = recover(Path("new"), "a", "--yes", *arguments.split())
    assert (result.exit_code, cause in result.stderr, files(tmp_path)) == (1, True, before), result.stderr


def test_only_the_first_node_of_a_cluster_starts_from_a_recovery(tmp_path):
    recover(tmp_path / "new", survivor(tmp_path / "a", WHOLE), "--yes", "--set", "node.name=second")
    with pytest.raises(WrongDirectory, match="sorts first, other"):
        start_log(tmp_path / "new", "new", "second")


def test_the_directory_of_a_running_node_is_refused(tmp_path):
    a, disk = survivor(tmp_path / "a", WHOLE), FileDisk()
    lock = lock_directory(disk, str(a))
    try:
        assert "stop it first" in recover(tmp_path / "new", a, "--yes").stderr
    finally:
        disk.close(lock)


def test_the_new_logs_start_beyond_all_that_the_lost_nodes_can_have_written(tmp_path):
    a, b = survivor(tmp_path / "a", WHOLE), survivor(tmp_path / "b", {0: [1, 4, 5]}, term=5_000_000)
    assert recover(tmp_path / "new", a, b, "--yes").exit_code == 0
    with new_wal(tmp_path / "new") as wal:
        logs = [wal.indexes[partition] for partition in (0, 1)]
    assert [(log.first, log.last) for log in logs] == [(1_000_000_004, 1_000_000_003)] * 2
    assert all(log.term > 5_000_001 for log in logs)


def test_damage_to_the_last_write_of_a_recovery_is_not_taken_for_a_torn_tail(tmp_path):
    recover(tmp_path / "new", survivor(tmp_path / "a", WHOLE), "--yes")
    [segment] = (tmp_path / "new" / "journal").iterdir()
    content = bytearray(segment.read_bytes())
    sector = content.rindex((1_000_000_001).to_bytes(8, "little")) // 512 * 512
    content[sector : sector + 512] = bytes(512)
    segment.write_bytes(content)
    with pytest.raises(WalCorrupted), new_wal(tmp_path / "new"):
        pass


def test_a_log_that_does_not_continue_its_tables_gives_way_to_an_older_replica(tmp_path):
    a, b = survivor(tmp_path / "a", WHOLE | {1: [6]}, trimmed={1: 3}), survivor(tmp_path / "b", WHOLE)
    result = recover(tmp_path / "new", a, b, "--yes")
    assert "its log starts at entry 4" in result.stderr
    assert calls(tmp_path / "new", 1) == [2]


def test_tables_that_open_but_have_an_unreadable_row_give_way_to_an_older_replica(tmp_path):
    damaged = tmp_path / "damaged"
    recover(damaged, survivor(tmp_path / "a", WHOLE | {1: [2, 5]}, cluster="older"), "--yes", cluster="old")
    with lmdb.open(str(damaged / "partitions" / "1"), max_dbs=100) as file, file.begin(write=True) as transaction:
        rows = transaction.cursor(file.open_db(t.INVOCATIONS.name.encode(), transaction))
        assert rows.first()
        rows.put(rows.key(), b"\xc1")
    result = recover(tmp_path / "new", damaged, survivor(tmp_path / "b", WHOLE), "--yes")
    assert f"partition 1 in {damaged} is unusable" in result.stderr
    assert calls(tmp_path / "new", 1) == [2]


def test_a_public_log_keeps_its_indexes_and_comes_from_a_replica_that_has_entries(tmp_path):
    only_snapshot = survivor(tmp_path / "a", WHOLE | {LOG: []}, trimmed={LOG: 20})
    b = survivor(tmp_path / "b", {0: [1], LOG: [7, 8]}, trimmed={LOG: 10})
    assert recover(tmp_path / "new", only_snapshot, b, "--yes").exit_code == 0
    with new_wal(tmp_path / "new") as wal:
        assert (wal.indexes[LOG].first, wal.indexes[LOG].last) == (11, 12)


def test_a_lost_public_log_is_founded_again(tmp_path):
    recover(tmp_path / "new", survivor(tmp_path / "a", WHOLE | {LOG: []}), "--yes", "--accept-lost-partitions")
    with new_wal(tmp_path / "new") as wal:
        assert wal.indexes[LOG].term == wal.indexes[0].term


def test_a_further_process_that_has_only_its_tables_is_a_survivor(tmp_path):
    a = survivor(tmp_path / "a", WHOLE)
    recover(
        a / "processes" / "1", survivor(tmp_path / "b", WHOLE | {1: [2, 5]}, cluster="older"), "--yes", cluster="old"
    )
    shutil.rmtree(a / "processes" / "1" / "journal")
    assert recover(tmp_path / "new", a, "--yes").exit_code == 0
    assert calls(tmp_path / "new", 1) == [2, 5]


def test_an_unfinished_recovery_is_no_survivor(tmp_path):
    (survivor(tmp_path / "a", WHOLE) / UNFINISHED_RESTORE).touch()
    result = recover(tmp_path / "new", tmp_path / "a", "--yes")
    assert (result.exit_code, "unfinished restore" in result.stderr) == (1, True)


def test_a_survivor_that_cannot_be_locked_counts_only_if_it_is_read_only_and_then_is_named(tmp_path, monkeypatch):
    a, read_only = survivor(tmp_path / "a", WHOLE), Mock(side_effect=OSError(errno.EROFS, "Read-only file system"))
    monkeypatch.setattr(survivors, "lock_directory", Mock(side_effect=OSError(errno.EACCES, "Permission denied")))
    assert recover(tmp_path / "new", a, "--yes").exit_code == 1
    monkeypatch.setattr(survivors, "lock_directory", read_only)
    monkeypatch.setattr(rebuild, "write_successor", read_only)
    result = recover(tmp_path / "new", a, "--yes")
    assert (result.exit_code, "never start a node on it" in result.stderr) == (0, True)


def test_a_replica_that_its_node_has_dropped_is_not_used(tmp_path):
    a, b = survivor(tmp_path / "a", WHOLE | {1: [6, 7]}), survivor(tmp_path / "b", WHOLE)
    with survivors.open_survivors([a, b]) as found:
        assert [each.path for each in found.ranked(1)] == [a, b]
        found.directories[0].wal.indexes[1].dropped = True
        assert [each.path for each in found.ranked(1)] == [b]


def test_copied_tables_are_synced_and_replayed_changes_do_not_pile_up(tmp_path, monkeypatch):
    a, new = survivor(tmp_path / "a", WHOLE | {0: [1, 2, 3]}), tmp_path / "new"
    asyncio.run(LmdbStore.open(a / "partitions" / "0", partition=0).close())
    monkeypatch.setattr(rebuild, "PENDING_BYTES_MAX", 0)
    synced, flushed = watch_tables(monkeypatch)
    assert recover(new, a, "--yes").exit_code == 0
    assert (new / "partitions" / "0" / "data.mdb").stat().st_ino in synced
    assert flushed[:3] == [1, 2, 3]
