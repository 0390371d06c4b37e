"""Copies of long journals wait outside memory, are written in several transactions, and equal those of short ones."""

from __future__ import annotations

import errno
import os
import random
import tracemalloc
from contextlib import closing

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.cluster.release import LONG_RUNS_FORMAT
from holdfast_partition_processor.tables import spool, staging
from holdfast_partition_processor.tables.chunked_table import ChunkedTable
from holdfast_partition_processor.tables.compaction import Compaction
from holdfast_partition_processor.tables.errors import StoreCorrupted, StoreFull
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_partition_processor.tables.store import LmdbStore, StoreOptions
from holdfast_partition_processor.tables.store_file import StoreFile
from holdfast_proto import protocol_pb2 as pb
from tests.partition_processor.machine.test_kept_failures import RUN
from tests.partition_processor.machine.test_long_runs import CALL
from tests.partition_processor.machine.test_random_logs import PARTITIONS, World

SIZES = (10, 1_000, 20_000) * 4
"""Of frames that stay in memory, that share a chunk, and whose value is stored apart."""
BATCHES = 8
CALLER = bytes(len(RUN.id))
RESET = c.ResetInvocation(RUN.id, incarnation=1, request=1)
OPTIONS = StoreOptions(retry_seconds_min=3_600, retry_seconds_max=3_600)


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(spool, "UNSPOOLED_BYTES_MAX", 0)
    monkeypatch.setattr(staging, "BATCH_BYTES", 20_000)


class Partition:
    """A store, and tables in memory that get the same log."""

    def __init__(self, directory):
        self.directory, self.index, self.now_ms, self.format = directory, 0, 1_000, LONG_RUNS_FORMAT
        self.store, self.memory = LmdbStore.open(directory, partition=0, options=OPTIONS), MemoryStorage()

    def apply(self, *commands, after_ms=1):
        self.index, self.now_ms = self.index + 1, self.now_ms + after_ms
        for storage in (self.memory, self.store):
            actions = StateMachine(storage, 0, 1).apply(self.index, c.Batch(self.format, self.now_ms, commands))
        assert all(each.outcome is Outcome.DONE for each in actions if isinstance(each, Reply))

    async def kill_after_signals(self, call=RUN, sizes=SIZES):
        values = (pb.Value(content=random.Random(each).randbytes(size)) for each, size in enumerate(sizes))
        sent = (pb.Notification(signal_name="tip", value=each).SerializeToString() for each in values)
        self.apply(call, *(c.NotifySignal(call.id, each) for each in sent), c.Kill(call.id))
        await self.store.flush(self.index)

    async def check(self):
        expected = digest(self.memory)
        with closing(await self.store.view()) as view:
            assert (digest(self.store), digest(view)) == (expected, expected)
            for group in self.memory.scan_groups(t.JOURNAL, b""):
                for sub, frame in self.memory.scan(t.JOURNAL, group):
                    assert self.store.get(t.JOURNAL, group, sub) == view.get(t.JOURNAL, group, sub) == frame

    async def check_and_close(self):
        await self.check()
        await self.store.flush(self.index)
        await self.store.close()
        self.store = LmdbStore.open(self.directory, partition=0)
        await self.check()
        await self.store.close()


@pytest.fixture
def partition(tmp_path):
    return Partition(tmp_path / "tables")


def stored_journals(file):
    return [file.read_stored(name, b"", 10**6, 10**9) for name in ("journal_chunks", "journal_values")]


def fail_at(monkeypatch, batch, error):
    """Let the transaction that stages this batch fail once, or the last transaction if all are staged before."""
    stage, write, calls = ChunkedTable.stage, ChunkedTable.write, []

    def failing(method):
        def call(*arguments, **options):
            method(*arguments, **options)
            calls.append(method)
            if len(calls) == batch + 1:
                raise error

        return call

    monkeypatch.setattr(ChunkedTable, "stage", failing(stage))
    monkeypatch.setattr(ChunkedTable, "write", failing(write))
    return calls


COPIES = {
    "reset": (RUN, RESET, 1),
    "callee": (replace(CALL, by=c.InvokedBy.SERVICE, by_id=CALLER), c.ResetCallee(CALL.id, CALLER), 1),
    "restart": (CALL, c.RestartInvocation(CALL.id, CALL.id[:8] + bytes(16), 200, "", request=1), 1),
    "reused key": (RUN, RUN, 2 * 86_400_000),
}


@pytest.mark.parametrize("kind", COPIES)
async def test_a_copy_takes_far_less_memory_than_its_journal(partition, monkeypatch, kind):
    monkeypatch.setattr("holdfast_partition_processor.tables.chunked_table.PAGE_BYTES", 100_000)
    call, command, after_ms = COPIES[kind]
    await partition.kill_after_signals(call, sizes=[100_000] * 200)
    batch = c.Batch(LONG_RUNS_FORMAT, partition.now_ms + after_ms, (command,))
    StateMachine(partition.memory, 0, 1).apply(2, batch)
    tracemalloc.start()
    try:
        StateMachine(partition.store, 0, 1).apply(2, batch)
        assert partition.store.pending_bytes > 20_000_000
        monkeypatch.setattr(staging, "BATCH_BYTES", 1_000_000)
        await partition.store.flush(2)
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()
    partition.index = 2
    await partition.check_and_close()


@pytest.mark.parametrize("batch", range(BATCHES + 1))
async def test_a_crash_between_the_transactions_leaves_the_old_run_and_nothing_else(partition, monkeypatch, batch):
    await partition.kill_after_signals()
    before, stored = digest(partition.memory), stored_journals(partition.store._file)
    partition.apply(RESET)
    fail_at(monkeypatch, batch, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    with pytest.raises(StoreFull):
        await partition.store.flush(2)
    await partition.store.close()

    partition.store = LmdbStore.open(partition.directory, partition=0)
    assert (partition.store.durable_index, digest(partition.store)) == (1, before)
    assert stored_journals(partition.store._file) == stored
    StateMachine(partition.store, 0, 1).apply(2, c.Batch(LONG_RUNS_FORMAT, partition.now_ms, (RESET,)))
    await partition.check_and_close()


async def test_a_failed_write_back_goes_on_where_it_was_and_a_copy_has_none_of_it(partition, monkeypatch, tmp_path):
    await partition.kill_after_signals()
    stored = stored_journals(partition.store._file)
    partition.apply(RESET)
    fail_at(monkeypatch, 3, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    with pytest.raises(StoreFull):
        await partition.store.flush(2)
    (tmp_path / "copy").mkdir()
    assert partition.store._file.copy(tmp_path / "copy" / "data.mdb") == 1
    with closing(StoreFile.open(tmp_path / "copy", 0, 1 << 20)) as copy:
        assert stored_journals(copy) == stored

    partition.apply(c.Kill(RUN.id), replace(RESET, incarnation=2))
    await partition.check()
    partition.apply(c.Kill(RUN.id), c.Purge(RUN.id))
    loads = []
    monkeypatch.setattr(spool.SpooledFrame, "raw", property(lambda frame: loads.append(frame) or bytes(frame.size)))
    await partition.store.flush(partition.index)
    assert len(loads) == 2 * (BATCHES - 3)
    assert stored_journals(partition.store._file) == [[], []]
    await partition.check_and_close()


async def test_a_reset_in_the_millisecond_of_the_creation_replaces_the_chunks_in_place(partition):
    await partition.kill_after_signals()
    partition.apply(RESET, after_ms=0)
    await partition.check_and_close()


async def test_a_compaction_catches_up_with_a_reset(partition, monkeypatch):
    await partition.kill_after_signals()
    file = partition.store._file
    compaction = Compaction(file, 1, 1 << 20, scrubs=False)
    compaction.step()
    partition.apply(RESET)
    compaction.write(partition.store._active, 2, 0)
    calls = fail_at(monkeypatch, -1, None)
    compaction.step()
    assert len(calls) > BATCHES
    compaction.close()
    await partition.store.close()
    partition.store = LmdbStore.open(compaction.path.parent, partition=0)
    await partition.check()
    await partition.store.close()


@pytest.mark.parametrize("write", [lambda *_: 1, lambda *_: os.close(-1)], ids=["short", "failed"])
async def test_frames_stay_in_memory_if_the_spool_is_not_written(partition, monkeypatch, write):
    await partition.kill_after_signals()
    monkeypatch.setattr(spool.os, "pwrite", write)
    partition.apply(RESET)
    await partition.check_and_close()


async def test_nothing_is_staged_while_the_previous_release_may_open_the_file(partition):
    partition.format = LONG_RUNS_FORMAT - 1
    await partition.kill_after_signals()
    partition.apply(RESET)
    assert not partition.store._active.spooled
    await partition.check_and_close()


def test_a_spool_notices_damage_and_is_closed_with_its_last_frame(tmp_path):
    frame = spool.Spool(tmp_path).hold(t.Frame(bytes(1_000), 1))
    descriptor = frame.spool._opened()
    os.pwrite(descriptor, b"x", 5)
    with pytest.raises(StoreCorrupted):
        spool.loaded(frame)
    del frame
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


def repair(storage, chance):
    """Return a reset or a restart of some invocation, or nothing. It may be refused."""
    rows = [row for _, row in storage.scan(t.INVOCATIONS, b"") if row.journal_length]
    if not rows or chance.random() < 0.7:
        return []
    row = chance.choice(rows)
    cut = chance.randrange(row.journal_length)
    restart = c.RestartInvocation(row.id, row.id[:8] + chance.randbytes(16), cut, request=1)
    return [chance.choice([c.ResetInvocation(row.id, row.incarnation, str(cut), force=True, request=1), restart])]


@pytest.mark.parametrize("seed", [0, 1, 3])
async def test_random_logs_reach_the_same_tables_with_every_frame_spooled(partition, monkeypatch, seed):
    monkeypatch.setattr(spool, "FRAME_BYTES_MIN", 0)
    world, chance, spooled = World(seed), random.Random(seed), 0
    for _ in range(600):
        world.step()
    machines = [StateMachine(storage, 0, PARTITIONS) for storage in (partition.store, partition.memory)]
    for partition.index, (now_ms, commands) in enumerate(world.partitions[0].log, 1):
        batch = c.Batch(c.FORMAT_VERSION, now_ms, (*commands, *repair(partition.memory, chance)))
        assert machines[0].apply(partition.index, batch) == machines[1].apply(partition.index, batch)
        if partition.index % 20 == 0:
            spooled += len(partition.store._active.spooled)
            await partition.store.flush(partition.index)
    assert spooled
    await partition.check_and_close()
