"""`holdfast cluster recover --partitions` and `holdfast restore --partitions`, in this process."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.backup import repartition
from holdfast_cluster.core.backup.repartition import count_problem
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.succession import read_generation, read_predecessors, write_generation
from holdfast_log.record import Record, RecordKind
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import WrongDirectory
from holdfast_log.wal.identity import UNFINISHED_RESTORE, NodeIdentity
from holdfast_log.wal.wal import Wal
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.division import Family
from holdfast_partition_processor.model.cluster.history import OUTBOX_COUNTER
from holdfast_partition_processor.model.command import FORMAT_VERSION, Attach, ResponseSink
from holdfast_partition_processor.model.features.left_thread import LeftThread, ThreadWait
from holdfast_partition_processor.model.features.state_list import ListHead, ListItem, item_key, list_id
from holdfast_partition_processor.model.ids import partition_key_of, partition_of
from holdfast_partition_processor.model.limits.hold import Hold, Holder, LeftHold
from holdfast_partition_processor.model.operations.job import JobItem, JobPart, JobProgress, PartStage
from holdfast_partition_processor.tables import file_division
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_partition_processor.tables.store import LmdbStore, StoreOptions
from holdfast_partition_processor.tables.store_file import StoreFile
from tests.cluster.backup.built_archive import BuiltArchive, open_tables
from tests.cluster.recovery.test_recover import LOG, MIB, WHOLE, calls, files, recover, survivor
from tests.partition_processor.leader.fakes import invoke
from tests.programs.repartition.rig import rows_of

QUARTER = 1 << 62


@pytest.fixture
def nodes(tmp_path) -> list[Path]:
    """Two of the three nodes; one lacks an entry."""
    return [survivor(tmp_path / "a", WHOLE), survivor(tmp_path / "b", WHOLE | {1: [2, 5]})]


def test_a_majority_is_repartitioned_under_its_old_name_and_is_only_marked(nodes, tmp_path):
    before, new = [files(each) for each in nodes], tmp_path / "new"

    result = recover(new, *nodes, "--partitions", 4, "--yes", cluster="old")

    assert [calls(new, number) for number in range(4)] == [[1], [], [2, 5], []]
    assert "dividing partition 0 of 2" in result.stderr
    assert ("with 4 partitions instead of 2" in result.stdout, "may be lost" in result.stdout) == (True, False)
    assert sorted(each.name for each in new.glob("partitions*")) == ["partitions"]
    assert [files(each) for each in nodes] == [
        was | {at / "replaced-by": b"old\n"} for was, at in zip(before, nodes, strict=True)
    ]
    assert (read_generation(FileDisk(), str(new)) > 0, read_predecessors(FileDisk(), str(new))) == (True, ())
    with pytest.raises(WrongDirectory, match=r"set node\.partitions=4"):
        asyncio.run(LogNode.open(new, identity=NodeIdentity("old", "first"), partitions=2))


def test_replaced_directories_are_repartitioned_again_only_without_their_marks(nodes, tmp_path):
    survivor(nodes[0] / "processes" / "1", {})
    first = recover(tmp_path / "new", *nodes, "--partitions", 4, "--yes")
    marks = list(tmp_path.rglob("replaced-by"))
    refused = recover(tmp_path / "again", *nodes, "--partitions", 6, "--yes")
    assert (len(marks), refused.exit_code, (tmp_path / "again").exists()) == (3, 1, False)
    assert all(str(mark) in first.stdout and str(mark) in refused.stderr for mark in marks)

    (tmp_path / "new" / UNFINISHED_RESTORE).touch()  # The command was killed just before its end.
    assert recover(tmp_path / "new", *nodes, "--partitions", 4, "--yes").exit_code == 0

    for mark in marks:
        mark.unlink()
    again = recover(tmp_path / "again", *nodes, "--partitions", 6, "--yes", "--json")
    assert json.loads(again.stdout)["partitions"] == 6
    assert read_predecessors(FileDisk(), str(tmp_path / "again")) == ("old",)


def lose_data(node: Path, group: int) -> None:
    with closing(Wal.open(f"{node}/journal", disk=FileDisk(), identity=NodeIdentity("old", node.name))) as wal:
        wal.write([Record(group, RecordKind.FLAG, 0, 1)])


def damage_tables(node: Path) -> None:
    (node / "partitions" / "1").mkdir(parents=True)
    (node / "partitions" / "1" / "data.mdb").write_bytes(b"damaged" * 4_096)


@pytest.mark.parametrize(
    ("harm", "group"),
    [
        (lambda node: shutil.rmtree(node / "journal"), "partition 0"),
        (lambda node: lose_data(node, 1), "partition 1"),
        (lambda node: lose_data(node, LOG), "log 0"),
        (damage_tables, "partition 1"),
    ],
)
def test_directories_that_may_lack_acknowledged_work_are_refused(harm, group, nodes, tmp_path):
    harm(nodes[1])
    result = recover(tmp_path / "new", *nodes, "--partitions", 4, "--yes")
    assert (result.exit_code, f"{group} needs a majority of its replicas (a, b, c)" in result.stderr) == (1, True)
    assert not list(tmp_path.glob("*/replaced-by"))


def add_rows(node: Path, partition: int, *rows) -> Path:
    """Give a node tables with these rows, after entry 1. Return their file."""

    async def write() -> None:
        async with open_tables(node / "partitions" / str(partition), partition) as store:
            for row in rows:
                store.put(*row)
            await store.flush(1)

    asyncio.run(write())
    return node / "partitions" / str(partition) / "data.mdb"


def test_directories_from_different_times_are_refused(nodes, tmp_path):
    add_rows(nodes[1], 1, (t.DEDUP, b"", bytes(2), 7))
    assert "not from one stop" in recover(tmp_path / "new", *nodes, "--partitions", 4, "--yes").stderr


def test_a_damaged_row_names_the_node_to_leave_out(nodes, tmp_path):
    file = add_rows(nodes[1], 1, (t.RUN_COUNTS, b"", b"abc", b"a value"))
    file.write_bytes(file.read_bytes().replace(b"a value", b"a vAlue"))
    assert "partition 1 are damaged on b" in recover(tmp_path / "new", *nodes, "--partitions", 4, "--yes").stderr


def test_a_directory_from_before_a_restore_does_not_count(nodes, tmp_path):
    write_generation(FileDisk(), str(nodes[0]), 5)
    assert f"{nodes[1]} predates" in recover(tmp_path / "new", *nodes, "--partitions", 4, "--yes").stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--partitions", 2], "has that many already"),
        (["--partitions", 5], "such as 4 or 6"),
        (["--partitions", 0], "can't be merged"),
        (["--partitions", 4, "--accept-lost-partitions"], "first, then repartition"),
        (["--set", "node.partitions=4"], "pass --partitions"),
    ],
)
def test_bad_requests_are_refused_before_anything_is_written(options, message, nodes, tmp_path):
    result = recover(tmp_path / "new", *nodes, *options, "--yes")
    assert (result.exit_code != 0, message in result.stderr, (tmp_path / "new").exists()) == (True, True, False)


@pytest.mark.parametrize(
    ("partitions", "wanted", "ending"),
    [
        (4, 4, ""),
        (4, 1_024, ""),
        (4, 6, "such as 8 or 12"),
        (4, 18, "such as 16 or 20"),
        (4, -4, "such as 8 or 12"),
        (3, 1_026, "the limit is 1024; choose a multiple of 3, such as 1023"),
        (600, 1_200, "no multiple is within the limit"),
    ],
)
def test_a_refusal_names_counts_that_work(partitions, wanted, ending):
    problem = count_problem(partitions, wanted)
    assert (problem.endswith(ending), bool(problem)) == (True, bool(ending)), problem


# ---------------------------------------------------------------- from a backup


def archive_with(directory: Path, *rows) -> BuiltArchive:
    """Partition 1 has the ``rows``, and a call for each of its halves."""
    archive = BuiltArchive(directory / "archive")
    archive.add_snapshot(0, 0, asyncio.run(archive.tables(0, 0)))
    archive.add_snapshot(1, 0, asyncio.run(archive.tables(1, 0, *rows)))
    archive.add_entries(1, 1, invoke(1, key=2 * QUARTER), invoke(2, key=3 * QUARTER))
    return archive


def restore(archive: BuiltArchive, *options):
    target = ["--data-dir", str(archive.directory.parent / "new"), "--set", "log.segment_size=1MiB"]
    return CliRunner().invoke(cli, ["restore", archive.url, *target, *map(str, options)], catch_exceptions=False)


def test_a_backup_is_restored_into_more_partitions_only_on_request(tmp_path):
    archive, new = archive_with(tmp_path), tmp_path / "new"
    assert "pass --partitions" in restore(archive, "--set", "node.partitions=4").stderr
    assert restore(archive, "--partitions", 3).exit_code == 2
    assert "with 4 partitions instead of 2" in restore(archive, "--partitions", 4, "--dry-run").stdout
    assert not new.exists()
    assert "node.partitions=4" in restore(archive, "--partitions", 4).stdout
    assert [calls(new, number) for number in range(4)] == [[], [], [1], [2]]


def test_a_childs_file_has_its_parents_format(tmp_path):
    """Otherwise it would store journals in the first layout, and an earlier release would open it."""
    assert restore(archive_with(tmp_path), "--partitions", 4).exit_code == 0
    with closing(StoreFile.open(tmp_path / "new" / "partitions" / "3", 3, MIB)) as file:
        assert file._format(file.reader) == FORMAT_VERSION


def test_a_repartitioning_that_was_killed_can_be_run_again(tmp_path, monkeypatch):
    archive, new, killed, copy = archive_with(tmp_path), tmp_path / "new", tmp_path / "killed", repartition.copy_rows

    def copy_half_way(parent, tables, family, children):
        if family.parent == 1 and not killed.exists():
            shutil.copytree(new, killed)
        return copy(parent, tables, family, children)

    monkeypatch.setattr(repartition, "copy_rows", copy_half_way)
    assert restore(archive, "--partitions", 8).exit_code == 0
    shutil.rmtree(new)
    killed.rename(new).joinpath(UNFINISHED_RESTORE).stat()
    assert restore(archive, "--partitions", 4).exit_code == 0
    assert sorted(each.name for each in new.glob("partitions*/*")) == list("0123")
    assert [calls(new, number) for number in range(4)] == [[], [], [1], [2]]


def test_a_row_in_the_wrong_partition_fails_the_command(tmp_path):
    result = restore(archive_with(tmp_path, (t.RUNNING, b"", bytes(24), b"")), "--partitions", 4)
    assert (result.exit_code, "'running' that belongs to partition 0" in result.stderr) == (1, True)


def restored_rows(directory: Path, table: t.Table) -> list[list]:
    """Return the subs and rows of a table in each of four restored partitions."""

    async def read(number):
        async with open_tables(directory / "new" / "partitions" / str(number), number) as store:
            return [(sub, row) for _, sub, row in rows_of(store, table)]

    return [asyncio.run(read(number)) for number in range(4)]


def test_rows_follow_their_invocation_or_reach_all_children(tmp_path):
    id, producer = invoke(2, key=3 * QUARTER).id, b"p" * 16
    sortable = t.sortable_id(id)
    followers = [
        (t.ATTRIBUTES, t.attribute_group("customer", "ada"), sortable, b""),
        (t.LOGS, sortable, bytes(4), t.LoggedLines(b"line", 1)),
        (t.LARGE_READS, sortable, bytes(4), 3),
        (t.LIMIT_HOLDERS, id, bytes(4), Holder(id, 1, 1)),
        (t.LEFT_HOLDS, id, bytes(8), LeftHold(Hold("bank", 1, 1, index=0), has_ended=True)),
        (t.RETAINED_PERMITS, b"", id + bytes(4), (("bank",),)),
        (t.LEFT_THREADS, id, bytes(4), (LeftThread(0, "dp", "w1", 1, 1, 1),)),
        (t.THREAD_WAITS, b"", id, ThreadWait("shop", b"")),
    ]
    shared = [
        (t.RUN_COUNTS, b"", b"abc", bytes(4)),
        (t.DEDUP, b"", producer, 21),
        (t.PRODUCER_GAPS, b"", producer, t.ProducerGaps(1, ((9, 20),))),
    ]
    assert restore(archive_with(tmp_path, *followers, *shared), "--partitions", 4).exit_code == 0
    for table, _, sub, row in followers:
        assert restored_rows(tmp_path, table) == [[], [], [], [(sub, row)]], table.name
    for table, _, sub, row in shared:
        assert restored_rows(tmp_path, table) == [[], [], [(sub, row)], [(sub, row)]], table.name


def test_messages_are_delivered_once_and_their_numbers_start_again(tmp_path):
    """Partition 0 has applied the first message, and has purged its invocation since. The third causes a reply."""
    archive, to_0 = BuiltArchive(tmp_path / "archive"), bytes(2)
    attach = Attach(invoke(9).id, ResponseSink(invoke(8, key=3 * QUARTER).id, 1, 0x8012), wait=True)
    messages = [invoke(1, key=QUARTER), invoke(2, key=QUARTER), attach]
    outbox = [(t.OUTBOX, to_0, number.to_bytes(8, "big"), each) for number, each in enumerate(messages, 1)]
    archive.add_snapshot(0, 0, asyncio.run(archive.tables(0, 0, (t.DEDUP, b"", (1).to_bytes(2, "big"), 1))))
    archive.add_snapshot(1, 0, asyncio.run(archive.tables(1, 0, (t.META, b"", OUTBOX_COUNTER, 3), *outbox)))
    assert restore(archive, "--partitions", 4).exit_code == 0
    assert [calls(tmp_path / "new", number) for number in range(4)] == [[], [2], [], []]
    assert restored_rows(tmp_path, t.DEDUP) == restored_rows(tmp_path, t.OUTBOX) == [[]] * 4
    assert not any(OUTBOX_COUNTER in dict(rows) for rows in restored_rows(tmp_path, t.META))


def test_a_jobs_counts_are_divided_with_its_items(tmp_path):
    ids = [invoke(number, key=quarter * QUARTER).id for number, quarter in enumerate((2, 2, 3, 3))]
    items = [JobItem(), *(JobItem(each.value) for each in (Outcome.DONE, Outcome.NOT_FOUND, Outcome.CONFLICT))]
    rows = [(t.JOB_ITEMS, b"job", t.sortable_id(id), item) for id, item in zip(ids, items, strict=True)]
    failures = ((ids[3], items[3]),)
    part = JobPart(PartStage.RUNNING, JobProgress(4, done=1, skipped=1, failed=1, failures=failures))
    assert restore(archive_with(tmp_path, (t.JOB_PARTS, b"", b"job", part), *rows), "--partitions", 4).exit_code == 0
    assert restored_rows(tmp_path, t.JOB_PARTS)[2:] == [
        [(b"job", JobPart(PartStage.RUNNING, JobProgress(2, done=1)))],
        [(b"job", JobPart(PartStage.RUNNING, JobProgress(2, skipped=1, failed=1, failures=failures)))],
    ]


def test_rows_with_long_or_odd_names_reach_their_owners_in_many_batches(tmp_path, monkeypatch):
    keys = [f"{start}{number}" for start in ("", "\x00\x01", "é" * 60, "k" * 1_000) for number in range(12)]
    owners = {key: partition_of(partition_key_of("diary", key), 6) for key in keys}
    rows = {(key, name): bytes(50_000) for key in keys if owners[key] >= 3 for name in (b"\x00\x01", b"n" * 600)}
    stored = [(t.STATE, t.object_group("diary", key), name, value) for (key, name), value in rows.items()]
    archive = archive_with(tmp_path, *stored)
    monkeypatch.setattr(file_division, "BATCH_BYTES_MAX", 120_000)
    monkeypatch.setattr(repartition, "_OPTIONS", StoreOptions(map_bytes_initial=128 * 1024))  # The files must grow.
    assert restore(archive, "--partitions", 6).exit_code == 0

    async def state_of(number):
        async with open_tables(tmp_path / "new" / "partitions" / str(number), number) as store:
            return {(t.key_of_group("diary", group), name): value for group, name, value in rows_of(store, t.STATE)}

    for number in range(6):
        assert asyncio.run(state_of(number)) == {name: rows[name] for name in rows if owners[name[0]] == number}


def test_large_rows_are_written_back_while_they_are_copied(tmp_path, monkeypatch):
    key = next(each for each in "abcdefgh" if partition_key_of("diary", each) >= 2 * QUARTER)
    owner, count, size = t.object_group("diary", key), 40, 100_000
    items = [(t.LIST_ITEMS, *item_key(list_id(owner, b"l"), n), ListItem(bytes(size), n * size)) for n in range(count)]
    archive = archive_with(tmp_path, (t.LISTS, owner, b"l", ListHead(1, end=count)), *items)
    pending, flush = [], LmdbStore.flush

    def measure(store, index):
        pending.append(store.pending_bytes)
        return flush(store, index)

    monkeypatch.setattr(LmdbStore, "flush", measure)
    monkeypatch.setattr(repartition, "PENDING_BYTES_MAX", 10 * size)
    result = restore(archive, "--partitions", 4)
    assert (result.exit_code, max(pending) < 7 * size, sum(pending) > count * size) == (0, True, True), result.stderr


@pytest.mark.parametrize(
    "table", [each for each in vars(t).values() if isinstance(each, t.Table)], ids=lambda each: each.name
)
def test_every_table_declares_how_its_rows_are_divided(table):
    assert table in t.ALL_TABLES, "only these are copied"
    assert table.division in t.Division
    assert callable(Family(0, 1, 2).heirs(MemoryStorage(), table))
