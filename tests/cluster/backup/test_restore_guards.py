"""Restores of archives with an exact layout: which snapshot is used, where logs end, and what the new node gets."""

from contextlib import closing

import pytest

from holdfast_cluster.core.backup import restore as restoring
from holdfast_cluster.core.backup.archive import ArchivedEntry, Chunk, Snapshot, SnapshotId
from holdfast_cluster.core.backup.object_store import BackupError, BadObject
from holdfast_cluster.core.backup.record import Chain, Record, RecordedGroup, add_record
from holdfast_cluster.core.backup.restore import NotRestorable
from holdfast_cluster.core.config.loading import load
from holdfast_log.node.succession import read_generation
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import EntryKind, WalCorrupted, public_log_group
from holdfast_log.wal.identity import RESTORED, NodeIdentity
from holdfast_log.wal.reader import WalReader
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import ARCHIVE_DOCUMENT
from holdfast_partition_processor.model.cluster.pause import paused_since_ms
from holdfast_partition_processor.model.limits.flow import LimitRules
from holdfast_proto import admin_pb2 as pb
from tests.cluster.backup.built_archive import TERM, BuiltArchive, open_tables, time_of, watch_tables
from tests.partition_processor.leader.fakes import invoke

LOG = public_log_group(0)
FROM_0 = (0).to_bytes(2, "big")


def call(number):
    return invoke(number, key=1 << 63)


class Restoring(BuiltArchive):
    """An archive without a record, and its restore."""

    async def restore(self, until_ms=None, **options):
        self.data_dir = self.directory.parent / "new"
        settings = {"node.data_dir": str(self.data_dir), "node.partitions": 2, "log.segment_size": "1MiB"}
        config = load(env={}, overrides=settings | {"node.cluster": "new", "node.name": "first"})
        return await restoring.restore(self, config, until_ms, lambda text: None, **options)

    async def calls(self):
        async with self.restored_tables(1) as store:
            return [int.from_bytes(row.id[8:], "big") for _, row in store.scan(t.INVOCATIONS, b"")]

    def restored_tables(self, partition):
        return open_tables(self.data_dir / "partitions" / str(partition), partition)

    def wal(self):
        return closing(WalReader(str(self.data_dir / "journal"), NodeIdentity("new", "first")))


@pytest.fixture
async def archive(tmp_path):
    """Both partitions start with an empty snapshot."""
    archive = Restoring(tmp_path / "archive")
    for partition in (0, 1):
        archive.add_snapshot(partition, 0, await archive.tables(partition, 0))
    return archive


# ---------------------------------------------------------------- snapshots


async def add_snapshot_with_unsent_message(archive):
    """Partition 1 has received a message at entry 2 that the archived log of partition 0 has not sent."""
    archive.add_entries(1, 1, call(1), c.Ingest(0, 1, call(2)))
    archive.add_snapshot(1, 2, await archive.tables(1, 2, (t.DEDUP, b"", FROM_0, 1)))


async def test_a_snapshot_that_is_ahead_of_the_cut_gives_way_to_an_older_one(archive):
    await add_snapshot_with_unsent_message(archive)
    restored = await archive.restore()
    assert (restored.groups[1].index, restored.groups[1].waits_for, await archive.calls()) == (1, 0, [1])
    async with archive.restored_tables(1) as store:
        assert store.get(t.DEDUP, b"", FROM_0) is None, "the first message of the new cluster would be dropped"


async def test_a_restore_fails_if_even_the_oldest_snapshot_is_ahead(archive):
    await add_snapshot_with_unsent_message(archive)
    archive.store.delete([archive.group(1).snapshot_key(archive.group(1).snapshots()[0])])
    with pytest.raises(BackupError, match=r"oldest snapshot of partition 1.*is ahead"):
        await archive.restore()


async def test_a_bad_chunk_that_makes_a_snapshot_seem_ahead_is_named_instead_of_that_snapshot(archive):
    await add_snapshot_with_unsent_message(archive)
    archive.store.delete([archive.group(1).snapshot_key(archive.group(1).snapshots()[0])])
    archive.damage(archive.add_entries(0, 1, call(1)))
    with pytest.raises(NotRestorable, match=r"partition-0/log/0+1 is truncated"):
        await archive.restore()


async def test_a_message_that_waits_in_an_outbox_is_restored(archive):
    place = t.OUTBOX, FROM_0, (1).to_bytes(8, "big")
    archive.add_entries(1, 1, call(1))
    archive.add_snapshot(1, 1, await archive.tables(1, 1, (*place, call(2))))
    await archive.restore()
    async with archive.restored_tables(1) as store:
        assert store.get(*place) == call(2)


async def test_a_snapshot_after_the_requested_time_is_not_used(archive):
    archive.add_entries(1, 1, call(1), call(2))
    archive.add_snapshot(1, 2, await archive.tables(1, 2))
    with pytest.raises(BackupError, match="the earliest time"):
        await archive.restore(0)
    await archive.restore(time_of(1))
    assert await archive.calls() == [1]


async def test_entries_that_a_snapshot_holds_are_not_applied_again(archive):
    archive.add_entries(1, 1, call(1))
    archive.add_entries(1, 2, call(2), call(3))
    archive.add_snapshot(1, 2, await archive.tables(1, 2))
    await archive.restore()
    assert await archive.calls() == [3]


async def test_a_damaged_snapshot_is_named_and_gives_way_until_there_is_none(archive):
    archive.add_entries(1, 1, call(1))
    group, tables = archive.group(1), await archive.tables(1, 1)
    newest = archive.add_snapshot(1, 1, tables[:5_000], tables[5_000:])
    archive.damage(group.part_key(newest, 1))
    oldest = archive.directory / group.part_key(group.snapshots()[0], 0)
    oldest.rename(oldest.with_name("aside"))
    with pytest.raises(NotRestorable, match=r"000001 is truncated.*000000 is missing"):
        await archive.restore()
    oldest.with_name("aside").rename(oldest)
    assert len((await archive.restore()).damaged) == 1
    assert await archive.calls() == [1]


@pytest.mark.parametrize(("partition", "index", "problem"), [(1, 7, "after entry 7"), (0, 1, "can't be opened")])
async def test_a_snapshot_with_other_tables_than_its_name_says_is_refused(archive, partition, index, problem):
    archive.add_entries(1, 1, call(1))
    archive.add_snapshot(1, 1, await archive.tables(partition, index))
    with pytest.raises(BadObject, match=problem):
        await archive.restore()


async def test_a_partition_without_a_snapshot_fails_the_restore(archive):
    archive.store.delete([key for key in archive.stored_keys() if key.startswith("partition-1/snapshots")])
    with pytest.raises(BackupError, match="no complete snapshot of partition 1"):
        await archive.restore()


# ---------------------------------------------------------------- incomplete logs


@pytest.mark.parametrize("group", [1, LOG])
@pytest.mark.parametrize("problem", ["is missing", "is truncated", "has a gap"])
async def test_a_hole_in_a_log_fails_the_restore_and_the_time_before_it_works(archive, group, problem):
    archive.add_snapshot(LOG, 0)
    archive.add_entries(0, 1, *[c.PutDocument("name", b"")] * 3)
    archive.add_entries(group, 1, call(1))
    archive.add_entries(group, 3, call(3))
    if problem == "is truncated":
        archive.damage(archive.add_entries(group, 2, call(2)))
    elif problem == "has a gap":
        archive.group(group).add_chunk(Chunk(2, 2, gapless_after=2))
    for until_ms in (None, time_of(1) + 1):
        with pytest.raises(NotRestorable, match=problem) as refused:
            await archive.restore(until_ms)
        assert refused.value.latest_ms == time_of(1)
    assert {each.number: each.index for each in (await archive.restore(time_of(1))).groups}[group] == 1


async def test_a_log_with_more_chunks_than_are_downloaded_at_once_is_restored_to_its_end(archive):
    for number in range(1, 21):
        archive.add_entries(1, number, call(number))
    await archive.restore()
    assert await archive.calls() == list(range(1, 21))


async def test_a_lost_last_chunk_that_the_record_names_is_left_out_only_on_request(archive):
    archive.add_entries(1, 1, call(1))
    chains = [Chain(archive.group(number).snapshots()[0], 1, 2 * number, 2 * number) for number in (0, 1)]
    groups = {number: RecordedGroup(chain.last, chain) for number, chain in enumerate(chains)}
    add_record(archive, Record(time_of(3), 1, groups, archive.manifest()))
    with pytest.raises(NotRestorable, match=r"log/0+2 is missing.*--allow-incomplete"):
        await archive.restore()
    assert (await archive.restore(allow_incomplete=True)).missing
    assert await archive.calls() == [1]


async def test_a_damaged_last_chunk_is_not_taken_for_the_end(archive):
    archive.add_entries(1, 1, call(1))
    archive.damage(archive.add_entries(1, 2, call(2)))
    with pytest.raises(NotRestorable, match="is truncated"):
        await archive.restore()


async def test_an_entry_of_a_later_release_is_not_skipped(archive):
    archive.add_entries(1, 1, call(1), b"\x93\x7f\x00\x90", call(3))
    with pytest.raises(NotRestorable, match=r"log/0+1") as refused:
        await archive.restore()
    assert refused.value.latest_ms == time_of(1)


async def test_a_gap_or_damage_before_the_snapshot_is_harmless(archive):
    archive.damage(archive.add_entries(1, 1, call(1)))
    archive.group(1).add_chunk(Chunk(2, 2, gapless_after=2))
    archive.add_entries(1, 3, call(3))
    archive.add_snapshot(1, 2, await archive.tables(1, 2))
    await archive.restore()
    assert await archive.calls() == [3]


# ---------------------------------------------------------------- public logs


def payloads(archive):
    with archive.wal() as wal:
        first = wal.indexes[LOG].first
        return [(entry.index, entry.payload) for entries in wal.entries(LOG, first) for entry in entries]


async def test_a_public_log_is_cut_by_its_commit_times_also_before_its_first_snapshot(archive):
    archive.add_entries(LOG, 1, b"a", b"b", b"c")
    archive.group(LOG).add_chunk(Chunk(4, 4, 0, [ArchivedEntry(TERM, EntryKind.NORMAL, b"d")], [(4, time_of(1))]))
    id = archive.add_snapshot(LOG, 0, required_index=3)
    snapshot = archive.group(LOG).snapshot(id)
    archive.store.delete([archive.group(LOG).snapshot_key(id)])
    archive.group(LOG).add_snapshot(id._replace(time_ms=time_of(3)), snapshot)
    await archive.restore(time_of(2))
    assert payloads(archive) == [(1, b"a"), (2, b"b")], "entry 4 is from a leader whose clock is behind"


async def test_a_trimmed_public_log_keeps_its_indexes_and_the_entries_that_its_snapshot_needs(archive):
    archive.add_entries(LOG, 1, b"a", b"b", b"c", b"d")
    archive.add_snapshot(LOG, 1, required_index=3)
    await archive.restore(time_of(2))
    assert payloads(archive) == [(2, b"b"), (3, b"c")]


async def test_a_public_log_that_lacks_what_its_snapshot_needs_has_no_restorable_time(archive):
    archive.add_entries(LOG, 1, b"a", b"b")
    archive.add_snapshot(LOG, 1, required_index=3)
    with pytest.raises(NotRestorable, match="is missing") as refused:
        await archive.restore(time_of(2))
    assert refused.value.latest_ms is None
    with pytest.raises(NotRestorable):
        await archive.restore(time_of(2), allow_incomplete=True)


@pytest.mark.parametrize("trimmed", [0, 1])
async def test_a_snapshot_after_a_bad_chunk_of_a_public_log_hides_no_earlier_time(archive, trimmed):
    for partition in (0, 1):
        archive.add_entries(partition, 1, *(c.PutDocument("name", b"") for _ in range(5)))
    archive.add_entries(LOG, 1, b"a", b"b")
    archive.damage(archive.add_entries(LOG, 3, b"c"))
    archive.add_entries(LOG, 4, b"d")
    archive.add_snapshot(LOG, 0)
    archive.group(LOG).add_snapshot(SnapshotId(trimmed, time_of(5), "1" * 16), Snapshot(1, required_index=4))
    with pytest.raises(NotRestorable, match="is truncated") as refused:
        await archive.restore()
    assert refused.value.latest_ms == time_of(2)
    await (archive.restore(time_of(2)) if trimmed else archive.restore(allow_incomplete=True))
    assert payloads(archive) == [(1, b"a"), (2, b"b")]


async def test_a_public_log_has_no_time_before_its_first_snapshot_if_that_is_trimmed(archive):
    archive.add_entries(LOG, 1, b"a", b"b", b"c")
    archive.add_snapshot(LOG, 2)
    with pytest.raises(BackupError, match=r"the earliest time .*02\.001Z"):
        await archive.restore(time_of(1))


# ---------------------------------------------------------------- the new directory


async def test_the_new_cluster_is_paused_and_continues_no_term_index_or_archive_of_the_old_one(archive, monkeypatch):
    monkeypatch.setattr(restoring, "PENDING_BYTES_MAX", 0)
    bookmarks = c.PutDocument("kafka/bookmarks/orders", pb.KafkaBookmarks().SerializeToString())
    archive.add_entries(0, 1, c.PutDocument(ARCHIVE_DOCUMENT, b"old"), bookmarks)
    archive.add_entries(1, 1, call(1), call(2), call(3))
    restored = await archive.restore()
    assert (restored.running, len(restored.bookmarks), await archive.calls()) == (3, 1, [1, 2, 3])
    assert [(each.number, each.index, each.time_ms) for each in restored.groups] == [
        (0, 2, time_of(2)), (1, 3, time_of(3)), (LOG, 0, 0)
    ]  # fmt: skip
    with archive.wal() as wal:
        logs = [wal.indexes[group] for group in (0, 1, LOG)]
    assert all(log.term > TERM + 1 for log in logs)
    for partition, last in ((0, 2), (1, 3)):
        async with archive.restored_tables(partition) as store:
            assert store.durable_index == logs[partition].last > 3
            assert (bool(paused_since_ms(store)), store.time_ms) == (True, time_of(last))
            assert store.get(t.DOCUMENTS, b"", ARCHIVE_DOCUMENT.encode()) is None
    assert (archive.data_dir / RESTORED).exists()
    assert read_generation(FileDisk(), str(archive.data_dir))


async def test_the_new_term_is_above_the_highest_of_any_partition(archive):
    archive.add_entries(1, 1, call(1))
    await archive.restore()
    with archive.wal() as wal:
        assert wal.indexes[0].term > TERM


async def test_new_limit_rules_outrank_those_that_a_partition_got_from_a_lost_entry_of_the_catalog(archive):
    archive.add_entries(1, 1, c.UpdateLimitRules(LimitRules(version=500)))
    await archive.restore()
    async with archive.restored_tables(0) as store:
        assert store.durable_index > 500


async def test_damage_to_the_last_write_of_a_restore_is_not_taken_for_a_torn_tail(archive):
    archive.add_entries(1, 1, call(1))
    await archive.restore()
    [segment] = (archive.data_dir / "journal").iterdir()
    with archive.wal() as wal:
        term = wal.indexes[1].term
    content = bytearray(segment.read_bytes())
    sector = content.rindex(term.to_bytes(8, "little")) // 512 * 512
    content[sector : sector + 512] = bytes(512)
    segment.write_bytes(content)
    with pytest.raises(WalCorrupted), archive.wal():
        pass


async def test_downloaded_tables_are_synced_and_replayed_changes_do_not_pile_up(archive, monkeypatch):
    archive.add_entries(1, 1, call(1), call(2))
    monkeypatch.setattr(restoring, "PENDING_BYTES_MAX", 0)
    synced, flushed = watch_tables(monkeypatch)
    await archive.restore()
    assert {path.stat().st_ino for path in archive.data_dir.glob("partitions/*/data.mdb")} <= synced
    assert flushed[:2] == [1, 2]


@pytest.mark.parametrize("idle", [0, LOG])
async def test_the_advised_time_does_not_rest_on_a_later_snapshot_of_an_idle_group(archive, idle):
    """A restore to that time would begin at the earlier snapshot, and know only of the group's last entry."""
    archive.add_snapshot(LOG, 0)
    for group in (0, 1, LOG):
        archive.add_entries(group, 1, *[c.PutDocument("name", b"")] * {idle: 2, 1: 3}.get(group, 5))
    archive.damage(archive.add_entries(1, 4, call(4)))
    if idle == LOG:
        archive.group(LOG).add_snapshot(SnapshotId(0, time_of(5), "1" * 16), Snapshot(1, required_index=2))
    else:
        archive.add_snapshot(0, 2, await archive.tables(0, 2), time_ms=time_of(5))
    chains = {number: Chain(archive.group(number).snapshots()[0], 1, 1, 1) for number in (0, 1, LOG)}
    groups = {number: RecordedGroup(1, chain) for number, chain in chains.items()}
    add_record(archive, Record(time_of(1), 1, groups, archive.manifest()))
    with pytest.raises(NotRestorable, match="is truncated") as refused:
        await archive.restore()
    await archive.restore(refused.value.latest_ms)
    assert refused.value.latest_ms == time_of(2)
