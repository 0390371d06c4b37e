"""An archiver between a scripted log and a folder: what it continues, what it refuses, and when it is done."""

import asyncio
import itertools
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from holdfast_cluster.core.backup.archive import Chunk, SnapshotId
from holdfast_cluster.core.backup.archiver import Archiver, Shared
from holdfast_cluster.core.backup.object_store import StoreUnavailable
from holdfast_cluster.core.backup.snapshot_sources import Uploaded
from holdfast_cluster.core.config.config import BackupConfig
from holdfast_log.types import Entry, EntryKind, NotLeader
from tests.cluster.backup.built_archive import TERM, BuiltArchive, InlineThreads
from tests.cluster.backup.site import shorten_retries
from tests.waiting import until

HOUR_MS = 3_600_000


class Leader:
    """The replica and the snapshot source of partition 0. Entry ``index`` holds that number."""

    name, partition, term = "partition 0", 0, TERM

    def __init__(self, archive):
        self.archive, self.group = archive, archive.group(0)
        self.first_index, self.delivered, self.now_ms = 1, 2, 1_000_000
        self.confirmation = self.read_error = None
        self.may_snapshot = asyncio.Event()
        self.may_snapshot.set()
        self.tokens = itertools.count()

    erased_index = 0

    def confirm_read(self, done):
        done(self.confirmation)

    def read(self, first, end, bytes_max, done):
        assert self.first_index <= first < end <= self.delivered + 1
        entries = [Entry(TERM, index, EntryKind.NORMAL, b"%d" % index) for index in range(first, end)]
        done(None if self.read_error else entries, self.read_error)

    async def upload(self, group):
        await self.may_snapshot.wait()
        self.now_ms += 1
        return Uploaded(SnapshotId(self.delivered, self.now_ms, f"{next(self.tokens):016x}"), self.delivered)

    @asynccontextmanager
    async def archiving(self):
        """Uploads happen only on request, since the interval is an hour."""

        async def open_archive():
            return self.archive

        config = BackupConfig(interval_ms=HOUR_MS, snapshot_interval_ms=HOUR_MS, retention_ms=HOUR_MS)
        self.shared = Shared(config, lambda: self.now_ms, open_archive, InlineThreads())
        self.archiver = Archiver(self, self, self.shared)
        try:
            yield self.archiver
        finally:
            await asyncio.wait(self.archiver.cancel())

    async def flush(self):
        await self.archiver.flush(b"%d" % next(self.tokens))

    def chunks(self):
        return [(first, self.group.chunk(first).last) for first, _ in self.group.chunks()]

    def snapshots(self):
        return [id.applied_index for id in self.group.snapshots()]


@pytest.fixture
def leader(tmp_path, monkeypatch):
    shorten_retries(monkeypatch)
    return Leader(BuiltArchive(tmp_path / "archive"))


async def test_a_new_leader_continues_after_what_others_have_uploaded_even_at_the_same_time(leader):
    leader.archive.add_entries(0, 1, b"1")
    async with leader.archiving():
        await leader.flush()
        leader.archive.add_entries(0, 3, b"3", b"4")
        leader.delivered = 6
        await leader.flush()
        assert (leader.chunks()[-3:], leader.shared.failures) == ([(2, 2), (3, 4), (5, 6)], 0)


@pytest.mark.parametrize("archived", [[b"1", b"other"], [b"1", b"2", b"3"]])
async def test_an_archive_of_another_history_is_not_continued(leader, archived):
    leader.archive.add_entries(0, 1, *archived)
    async with leader.archiving() as archiver:
        await until(lambda: archiver.problem)
        assert ("log lacks" in archiver.problem, archiver.archived_index, leader.snapshots()) == (True, 0, [])


async def test_trimmed_entries_leave_a_gap_and_nothing_is_restorable_until_a_snapshot_closes_it(leader):
    async with leader.archiving() as archiver:
        await leader.flush()
        leader.may_snapshot.clear()
        leader.first_index, leader.delivered = 5, 6
        flush = asyncio.create_task(leader.flush())
        await until(lambda: archiver.archived_index == 6)
        leader.now_ms += 500
        assert (flush.done(), archiver.restorable_from_ms, archiver.lag_ms, leader.shared.gaps) == (False, 0, 500, 1)
        assert (leader.group.chunk(3), leader.group.chunk(5).gapless_after) == (Chunk(3, 4, gapless_after=4), 4)
        leader.may_snapshot.set()
        await flush
        assert (archiver.restorable_from_ms, archiver.lag_ms, leader.snapshots()) == (leader.now_ms, 0, [2, 6])


async def test_a_new_leader_closes_a_gap_that_its_predecessor_left(leader):
    leader.archive.add_entries(0, 1, b"1")
    leader.archive.add_snapshot(0, 1)
    leader.group.add_chunk(Chunk(2, 2, gapless_after=2))
    async with leader.archiving():
        await leader.flush()
    assert leader.snapshots() == [1, 2]


async def test_a_snapshot_is_complete_only_after_the_log_up_to_it(leader):
    leader.may_snapshot.clear()
    async with leader.archiving() as archiver:
        await archiver.upload_up_to(2)
        leader.delivered = 4
        leader.may_snapshot.set()
        await until(leader.snapshots)
        assert leader.chunks()[-1] == (3, 4)
        assert leader.group.snapshot(leader.group.snapshots()[0]).chunk_first == 3


async def test_a_snapshot_whose_log_has_vanished_waits_until_that_is_uploaded_again(leader):
    leader.may_snapshot.clear()
    async with leader.archiving() as archiver:
        await archiver.upload_up_to(2)
        leader.archive.store.delete([leader.group.chunk_key(1)])
        leader.may_snapshot.set()
        await until(lambda: archiver.problem)
        assert ("has lost its log" in archiver.problem, leader.snapshots()) == (True, [])


async def test_a_deposed_leader_confirms_no_index(leader):
    leader.confirmation = NotLeader(0, None)
    async with leader.archiving() as archiver:
        with pytest.raises(NotLeader):
            await archiver.confirmed_index()


async def test_a_failed_read_of_the_log_is_reported_and_skips_nothing(leader):
    leader.read_error = OSError("bad sector")
    async with leader.archiving() as archiver:
        await until(lambda: archiver.problem == "bad sector")
        leader.read_error = None
        await leader.flush()
        assert (archiver.problem, leader.chunks()) == ("", [(1, 2)])


async def test_a_flush_fills_an_emptied_archive_again(leader):
    async with leader.archiving():
        await leader.flush()
        leader.archive.store.delete(list(leader.archive.stored_keys()))
        await leader.flush()
        await until(leader.snapshots)
        assert (leader.chunks(), leader.shared.gaps) == ([(1, 2)], 1)


async def test_a_first_snapshot_that_is_stored_during_a_listing_has_not_vanished(leader):
    is_storing, is_listed = asyncio.Event(), asyncio.Event()

    async def run(work, *args):
        if work.__name__ == "add_snapshot" and not is_storing.is_set():
            is_storing.set()
            leader.archiver.repair(0)
            await is_listed.wait()
        result = await InlineThreads().run(work, *args)
        if work.__name__ == "snapshots" and is_storing.is_set() and not is_listed.is_set():
            is_listed.set()
            await until(lambda: leader.archiver.snapshots)
        return result

    async with leader.archiving():
        leader.shared.threads.run = run
        await is_listed.wait()
        await leader.flush()
        assert leader.shared.gaps == 0


async def test_a_damaged_newest_snapshot_is_replaced(leader):
    leader.archive.add_entries(0, 1, b"1")
    leader.archive.damage(leader.group.snapshot_key(leader.archive.add_snapshot(0, 1)))
    async with leader.archiving():
        await leader.flush()
    assert leader.snapshots() == [1, 2]


async def test_a_repair_uploads_lost_last_chunks_again_and_takes_a_snapshot(leader):
    async with leader.archiving() as archiver:
        await leader.flush()
        leader.delivered = 4
        await leader.flush()
        leader.archive.store.delete([leader.group.chunk_key(3)])
        archiver.repair(leader.now_ms)
        await until(lambda: len(leader.chunks()) == 2 <= len(archiver.snapshots))
        assert (leader.chunks(), set(leader.snapshots())) == ([(1, 2), (3, 4)], {2, 4})


async def test_snapshots_follow_their_interval_and_expired_ones_are_no_longer_offered(leader):
    async with leader.archiving() as archiver:
        await leader.flush()
        for _ in range(3):
            leader.delivered += 1
            leader.now_ms += 2 * HOUR_MS
            await leader.flush()
            await until(lambda: archiver.snapshots[-1].applied_index == leader.delivered)
        await until(lambda: len(archiver.snapshots) == len(leader.snapshots()) == 3)
        assert (leader.snapshots(), archiver.restorable_from_ms) == ([3, 4, 5], leader.group.snapshots()[0].time_ms)


async def test_a_snapshot_is_no_longer_offered_when_its_deletion_begins(leader, monkeypatch):
    delete = leader.archive.store.delete

    def delete_without_an_answer(keys):
        delete(keys)
        monkeypatch.setattr(leader.archive.store, "delete", Mock(side_effect=StoreUnavailable("timed out")))
        raise StoreUnavailable("timed out")

    monkeypatch.setattr(leader.archive.store, "delete", delete_without_an_answer)
    async with leader.archiving() as archiver:
        await leader.flush()
        for _ in range(3):
            leader.delivered += 1
            leader.now_ms += 2 * HOUR_MS
            await leader.flush()
            await until(lambda: archiver.snapshots[-1].applied_index == leader.delivered)
        await until(lambda: archiver.problem)
        assert archiver.restorable_from_ms == leader.group.snapshots()[0].time_ms
