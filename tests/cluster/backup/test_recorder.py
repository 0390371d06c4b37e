"""The rounds of a recorder, against a scripted leader whose log grows with each inquiry."""

import asyncio

import pytest

from holdfast_cluster.backup.archive import Archive, ArchivedEntry, Chunk, Manifest, Snapshot, SnapshotId
from holdfast_cluster.backup.archiver import Shared
from holdfast_cluster.backup.object_store import FolderStore
from holdfast_cluster.backup.record import newest_record
from holdfast_cluster.backup.recorder import Answer, Mark, Recorder
from holdfast_cluster.config.config import BackupConfig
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
