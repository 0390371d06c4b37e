"""The rounds of a recorder, against a scripted leader whose log grows with each inquiry."""

import asyncio

import pytest
from msgspec.structs import replace

from holdfast_cluster.core.backup.archive import Archive, ArchivedEntry, Chunk, Manifest, Snapshot, SnapshotId
from holdfast_cluster.core.backup.archiver import Shared
from holdfast_cluster.core.backup.object_store import FolderStore
from holdfast_cluster.core.backup.record import newest_record
from holdfast_cluster.core.backup.recorder import Answer, Inquiry, Mark, Recorder, misconfiguration
from holdfast_cluster.core.config.config import BackupConfig
from holdfast_log.types import EntryKind
from tests.waiting import until

MANIFEST = Manifest("shop", 1, has_records=True)


class Leader:
    """Commits one entry before each answer, and uploads only what it is asked to. Its clock is its last index."""

    def __init__(self, directory):
        self.archive = Archive(FolderStore(f"file://{directory}", directory))
        self.archive.claim(MANIFEST)
        self.group = self.archive.group(0)
        self.group.add_snapshot(SnapshotId(0, 1, "0" * 16), Snapshot(chunk_first=1, required_index=0))
        self.index = self.archived_index = 0
        self.has_trimmed = False
        self.asked = asyncio.Event()

    async def open_archive(self):
        return self.archive

    async def ask(self, inquiry):
        self.asked.set()
        self.index += 1
        for index in range(self.archived_index + 1, inquiry.wanted.get(0, 0) + 1):
            entries = [] if self.has_trimmed else [ArchivedEntry(1, EntryKind.NORMAL, b"")]
            self.group.add_chunk(Chunk(index, index, 0, entries, [(index, index)]))
            self.archived_index = index
        mark = Mark(0, self.index, self.archived_index, snapshot_ms=1, restorable_from_ms=1, problem="")
        return [Answer("node-1", self.archive.url, [mark])]


@pytest.fixture
def leader(tmp_path):
    return Leader(tmp_path)


@pytest.fixture
async def recorder(leader):
    shared = Shared(BackupConfig(url=leader.archive.url), lambda: leader.index, leader.open_archive)
    recorder = Recorder("node-1", [0], MANIFEST, shared, leads_catalog=lambda: False, ask=leader.ask)
    running = asyncio.create_task(recorder.run())
    yield recorder
    running.cancel()
    await asyncio.wait([running])


async def test_a_record_names_the_first_answers_and_the_time_before_them_and_needs_the_second(leader, recorder):
    await recorder.flush(b"id")
    record, _ = newest_record(leader.archive)
    assert (record.time_ms, record.groups[0].index, record.groups[0].chain.last) == (0, 1, 2)


async def test_a_flush_waits_for_a_round_that_starts_after_it(leader, recorder):
    first = asyncio.create_task(recorder.flush(b"first"))
    await leader.asked.wait()
    acknowledged = leader.index = leader.index + 1
    await recorder.flush(b"second")
    assert recorder.record.groups[0].index >= acknowledged
    await first


async def test_a_gap_after_the_snapshot_is_not_recorded(leader, recorder):
    leader.has_trimmed = True
    flushing = asyncio.create_task(recorder.flush(b"id"))
    await until(lambda: recorder.problem or flushing.done())
    flushing.cancel()
    assert ("is a gap" in recorder.problem, recorder.record) == (True, None)


async def test_a_flush_notices_the_loss_of_a_chunk_that_an_earlier_round_has_read(leader, recorder):
    await recorder.flush(b"first")
    proven = recorder.record
    leader.archive.store.delete([leader.group.chunk_key(1)])
    flush = asyncio.create_task(recorder.flush(b"second"))
    await until(lambda: recorder.problem or flush.done())
    assert (flush.done(), recorder.record, newest_record(leader.archive)[0]) == (False, proven, proven)
    flush.cancel()


async def test_a_record_that_the_store_loses_is_not_reported(leader, recorder, monkeypatch):
    create = leader.archive.store.create
    monkeypatch.setattr(leader.archive.store, "create", lambda key, data: "records/" in key or create(key, data))
    flush = asyncio.create_task(recorder.flush(b"id"))
    await until(lambda: recorder.problem or flush.done())
    assert (flush.done(), recorder.record) == (False, None)
    flush.cancel()


async def test_unasked_rounds_audit_the_objects_periodically(leader, recorder, monkeypatch):
    monkeypatch.setattr("holdfast_cluster.core.backup.recorder.AUDIT_SECONDS", 0)
    recorder.period_seconds = 0.01
    await recorder.flush(b"id")
    leader.archive.store.delete([leader.group.chunk_key(1)])
    await until(lambda: "has lost a chunk" in recorder.problem or "is missing" in recorder.problem)


async def test_a_record_is_restorable_from_the_time_at_which_its_last_group_is(leader):
    leader.archive.group(1).add_snapshot(SnapshotId(0, 7, "0" * 16), Snapshot(chunk_first=1, required_index=0))

    async def ask(inquiry):
        marks = [Mark(number, 0, 0, time_ms, time_ms, problem="") for number, time_ms in enumerate((1, 7))]
        return [Answer("node-1", leader.archive.url, marks)]

    shared = Shared(BackupConfig(url=leader.archive.url), lambda: 10, leader.open_archive)
    recorder = Recorder("node-1", [0, 1], MANIFEST, shared, leads_catalog=lambda: False, ask=ask)
    running = asyncio.create_task(recorder.run())
    await recorder.flush(b"id")
    running.cancel()
    await asyncio.wait([running])
    assert recorder.record.restorable_from_ms == 7


@pytest.mark.parametrize("lacks", [{"restorable_from_ms": 0}, {"archived_index": 0}])
async def test_a_leader_without_a_snapshot_or_its_uploads_fails_the_round_with_its_problem(leader, monkeypatch, lacks):
    monkeypatch.setattr("holdfast_cluster.core.backup.recorder.PATIENCE_SECONDS", 0)

    async def ask(inquiry):
        [answer] = await leader.ask(inquiry)
        return [replace(answer, marks=[replace(answer.marks[0], problem="no space", **lacks)])]

    shared = Shared(BackupConfig(url=leader.archive.url), lambda: 10, leader.open_archive)
    recorder = Recorder("node-1", [0], MANIFEST, shared, leads_catalog=lambda: True, ask=ask)
    running = asyncio.create_task(recorder.run())
    await until(lambda: recorder.problem or recorder.record)
    running.cancel()
    await asyncio.wait([running])
    assert (recorder.problem, recorder.record) == ("partition 0: no space", None)


async def test_a_record_counts_only_if_it_is_newer_of_the_same_store_and_not_stale(leader, recorder):
    await recorder.flush(b"first")
    first = recorder.record
    await recorder.flush(b"second")
    second = recorder.record
    recorder.hear(Inquiry("node-2", leader.archive.url, True, first, 0))
    recorder.hear(Inquiry("node-2", "file:///elsewhere", True, replace(second, time_ms=10**9), 0))
    assert second != first
    assert (recorder.record, recorder.problem) == (second, "")
    leader.index += 3_600_000
    assert "old" in recorder.problem


def test_nodes_must_all_back_up_to_one_place():
    assert not misconfiguration({"a": "s3://b/p", "b": "s3://b/p/archive"})
    assert "different places" in misconfiguration({"a": "s3://b/p", "b": "s3://b/p2/archive"})
    assert "has no backup.url" in misconfiguration({"a": "s3://b/p", "b": ""})
