"""A chain names only objects that were read back intact, and that were still there at the last audit."""

import pytest

from holdfast_cluster.core.backup import read_back
from holdfast_cluster.core.backup.archive import Chunk
from holdfast_cluster.core.backup.object_store import BadObject
from holdfast_cluster.core.backup.read_back import ReadBack
from holdfast_cluster.core.backup.record import Chain
from tests.cluster.backup.built_archive import BuiltArchive, InlineThreads


class Reading(BuiltArchive):
    """Partition 0 has the chunks 1, 3 and 5 of two entries each, and a snapshot after entry 1."""

    def __init__(self, directory):
        super().__init__(directory)
        self.chunks = [self.add_entries(0, first, b"", b"") for first in (1, 3, 5)]
        self.first = self.add_snapshot(0, 1, b"one", b"two")
        self.reader = ReadBack(InlineThreads())

    async def chain(self, index, snapshot=None, *, audit=False):
        return await self.reader.read(self.group(0), index, (snapshot or self.first).time_ms, audit=audit)

    def key_of(self, kind):
        group = self.group(0)
        keys = {"chunk": self.chunks[1], "part": group.part_key(self.first, 1)}
        return keys.get(kind, group.snapshot_key(self.first))


@pytest.fixture
def archive(tmp_path):
    return Reading(tmp_path / "archive")


async def test_a_chain_grows_by_whole_chunks_and_ends_where_the_archive_does(archive):
    assert await archive.chain(3) == Chain(archive.first, 1, 4, 2)
    assert await archive.chain(6, audit=True) == Chain(archive.first, 1, 6, 3)
    with pytest.raises(BadObject, match="7 is missing"):
        await archive.chain(7)


@pytest.mark.parametrize("kind", ["chunk", "part", "snapshot"])
async def test_a_damaged_object_is_in_no_chain_however_often_it_is_tried(archive, kind):
    archive.damage(archive.key_of(kind))
    for _ in range(2):
        with pytest.raises(BadObject, match=archive.key_of(kind)):
            await archive.chain(6)


@pytest.mark.parametrize("kind", ["chunk", "part", "snapshot"])
@pytest.mark.parametrize("is_adopted", [False, True])
async def test_an_audit_notices_a_lost_object_and_a_newer_snapshot_replaces_it(archive, kind, is_adopted):
    chain = await archive.chain(6)
    if is_adopted:
        archive.reader = ReadBack(InlineThreads())
        archive.reader.adopt(chain)
    archive.store.delete([archive.key_of(kind)])
    assert await archive.chain(6) == chain, "nothing is read twice"
    for audit in (True, False) if kind != "chunk" else (True,):
        with pytest.raises(BadObject):
            await archive.chain(6, audit=audit)
    newer = archive.add_snapshot(0, 5, b"three", chunk_first=5)
    assert await archive.chain(6, newer) == Chain(newer, 5, 6, 1)


async def test_a_chain_crosses_a_gap_only_behind_its_snapshot(archive):
    archive.group(0).add_chunk(Chunk(7, 8, gapless_after=8))
    archive.add_entries(0, 9, b"")
    with pytest.raises(BadObject, match="gap"):
        await archive.chain(9)
    closing = archive.add_snapshot(0, 8, b"three", chunk_first=7)
    assert await archive.chain(9, closing) == Chain(closing, 7, 9, 2)


async def test_a_newer_snapshot_starts_the_chain_only_when_all_its_parts_are_read(archive, monkeypatch):
    monkeypatch.setattr(read_back, "PARTS_PER_ROUND", 1)
    await archive.chain(6)
    newer = archive.add_snapshot(0, 3, b"three", b"four", chunk_first=3)
    assert await archive.chain(6, newer) == Chain(archive.first, 1, 6, 3)
    assert await archive.chain(6, newer) == Chain(newer, 3, 6, 2)
    newest = archive.add_snapshot(0, 5, b"five", chunk_first=5)
    archive.damage(archive.group(0).part_key(newest, 0))
    with pytest.raises(BadObject):
        await archive.chain(6, newest)


async def test_a_snapshot_whose_first_chunk_does_not_exist_starts_no_chain(archive):
    await archive.chain(6)
    with pytest.raises(BadObject, match="4 is missing"):
        await archive.chain(6, archive.add_snapshot(0, 4, b"three", chunk_first=4))
