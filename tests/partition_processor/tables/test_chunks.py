"""Chunked tables hold the same rows as tables in memory, whenever write-backs are written and whatever the format."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from holdfast_partition_processor.legacy import unchunked_rows
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.tables import chunked_table
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_partition_processor.tables.stored_table import StoredTable
from holdfast_partition_processor.tables.write_back import WriteBackOptions, WriteBackScheduler
from tests.partition_processor.machine.test_random_logs import PARTITIONS, World
from tests.waiting import until

TARGET = c.Target("greeter", "greet", None, c.HandlerType.SERVICE)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(chunked_table, "CHUNK_ROWS_MAX", 3)
    monkeypatch.setattr(chunked_table, "FEW_ROWS", 2)
    monkeypatch.setattr(chunked_table, "CHUNK_BYTES_MAX", 100)
    monkeypatch.setattr(unchunked_rows, "MOVED_ROWS_MAX", 1)


def invocation(id, created_ms, incarnation):
    return Invocation(
        id, TARGET, Status.INVOKED, created_ms, 0, c.InvokedBy.INGRESS, b"", (), None, 0, 0, 0, incarnation=incarnation
    )


def stored_rows(store):
    return {name: table.stat(store._file.reader)["entries"] for name, table in store._file._stored.items()}


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.slow
async def test_replicas_that_write_back_at_different_entries_have_the_same_digest(tmp_path, seed):
    world, rng = World(seed), random.Random(seed)
    for _ in range(200):
        world.step()
    log = world.partitions[seed % PARTITIONS].log
    upgrade_at, digests = rng.randrange(len(log)), set()
    for name, chance in (("often", 0.5), ("seldom", 0.05)):
        memory, store = MemoryStorage(), LmdbStore.open(tmp_path / name, partition=0)
        machines = [StateMachine(storage, seed % PARTITIONS, PARTITIONS) for storage in (memory, store)]
        for index, (now_ms, commands) in enumerate(log, 1):
            batch = c.Batch(2 if index <= upgrade_at else 3 + seed % 2, now_ms, tuple(commands))
            assert machines[0].apply(index, batch) == machines[1].apply(index, batch)
            if rng.random() < chance:
                await store.flush(index)
        await store.flush(len(log))
        assert digest(store) == digest(memory)
        digests.add((await store.digest()).digest)
        await store.close()
    assert len(digests) == 1


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.slow
async def test_random_rows_read_back_while_ids_are_reused_and_the_file_is_migrated(tmp_path, seed):
    rng, memory, store = random.Random(seed), MemoryStorage(), LmdbStore.open(tmp_path, partition=0)
    ids = [rng.choice((b"\0", b"\xff", b"a")) * 23 + bytes((number,)) for number in range(8)]
    subs = [b"", *(number.to_bytes(4, "big") for number in range(12))]
    subs += [b"n" * length + bytes((last,)) for length in (198, 199, 200, 1_000) for last in range(4)]
    for index in range(1, 41):
        for _ in range(12):
            id, sub, number, again = rng.choice(ids), rng.choice(subs), rng.randrange(1 << 40), rng.random() < 0.05
            for storage in (memory, store):
                if index == 20:
                    storage.put(t.META, b"", t.FORMAT, 3)
                if again or storage.get(t.INVOCATIONS, b"", id) is None:
                    for table in t.CHUNKED_TABLES:
                        storage.delete_group(table, id)
                    storage.put(t.INVOCATIONS, b"", id, invocation(id, number, index))
                storage.put(t.COMPLETED_COMMANDS, id, sub, number)
                if number % 5 == 0:
                    storage.put(t.OUTPUT, id, b"", b"%d" % number)
        if index in (19, 20) or rng.random() < 0.5:
            await store.flush(index)
            if rng.random() < 0.3:
                await store.close()
                store = LmdbStore.open(tmp_path, partition=0)
        if index == 19:
            assert stored_rows(store)["completed_commands_chunks"] == 0, "an earlier release can read the file"
        view, id, start = await store.view(), rng.choice(ids), rng.choice(subs)
        for reading in (store, view):
            assert digest(reading) == digest(memory)
            for table in t.CHUNKED_TABLES:
                assert [reading.get(table, id, sub) for sub in subs] == [memory.get(table, id, sub) for sub in subs]
                assert list(reading.scan(table, id, start, 5)) == list(memory.scan(table, id, start, 5))
        view.close()
    for id in ids:
        store.delete(t.INVOCATIONS, b"", id)
        for table in t.CHUNKED_TABLES:
            store.delete_group(table, id)
    await store.flush(41)
    assert {name for name, rows in stored_rows(store).items() if rows} == {"meta"}
    await store.close()


@pytest.mark.parametrize("format", [2, 3, 4])
async def test_a_view_reads_inputs_before_and_after_they_are_written(tmp_path, format):
    store, (kept, large, purged, reused) = LmdbStore.open(tmp_path, partition=0), (bytes((n,)) * 24 for n in range(4))
    inputs = {kept: b"a", large: random.Random(0).randbytes(100_000), purged: b"b", reused: b"c"}

    def start(id, created_ms, index):
        store.put(t.INVOCATIONS, b"", id, invocation(id, created_ms, index))
        for number in range(5):
            store.put(t.JOURNAL, id, t.number_key(number), t.Frame(b"later" if number else inputs[id], 1))

    async def check():
        view = await store.view()
        frames = {id: view.input_frame(id, row.created_ms) for id, row in view.scan(t.INVOCATIONS, b"")}
        view.close()
        assert {id: frame and frame.raw for id, frame in frames.items()} == inputs

    store.put(t.META, b"", t.FORMAT, format)
    for id in inputs:
        start(id, 1, 1)
    await check()
    await store.flush(1)
    await check()
    store.put(t.JOURNAL, kept, t.number_key(5), t.Frame(b"later", 1))
    inputs |= {purged: None, reused: b"d"}
    for id in purged, reused:
        store.delete_group(t.JOURNAL, id)
    start(reused, 2, 2)
    await check()
    await store.flush(2)
    await check()
    await store.close()


async def test_a_scan_of_groups_misses_none_that_are_migrated_meanwhile(tmp_path):
    store, ids = LmdbStore.open(tmp_path, partition=0), [bytes((number,)) * 24 for number in range(6)]
    for id in ids:
        store.put(t.INVOCATIONS, b"", id, invocation(id, 1, 1))
        store.put(t.JOURNAL, id, bytes(4), t.Frame(b"input", 1))
    await store.flush(1)
    groups = store.scan_groups(t.JOURNAL, b"")
    found = [next(groups)]
    store.put(t.META, b"", t.FORMAT, 3)
    for index in range(2, 6):
        await store.flush(index)
    assert store._file.rows_to_migrate == 2
    assert store.is_dirty, "an idle partition must continue its write-backs"
    assert [*found, *groups] == ids
    await store.close()


async def test_an_idle_partition_migrates_by_itself_and_drops_rows_without_an_invocation(tmp_path):
    store, ids = LmdbStore.open(tmp_path, partition=0), [bytes((number,)) * 24 for number in range(6)]
    for id in ids:
        store.put(t.JOURNAL, id, bytes(4), t.Frame(b"input", 1))
    for id in ids[::2]:
        store.put(t.INVOCATIONS, b"", id, invocation(id, 1, 1))
    await store.flush(1)
    log = SimpleNamespace(partition=0, trim=lambda index: None)
    scheduler = WriteBackScheduler(store, log, WriteBackOptions(seconds=0.001), on_failed=pytest.fail)
    store.put(t.META, b"", t.FORMAT, 3)
    scheduler.applied(2)
    await until(lambda: stored_rows(store)["journal"] == 0)
    assert list(store.scan_groups(t.JOURNAL, b"")) == ids[::2]
    await scheduler.finish()


async def test_look_ups_in_one_journal_decode_its_invocation_once(tmp_path, monkeypatch):
    """The row of a parent lists each call that it awaits, so reading its calls would take quadratic time."""
    store, id = LmdbStore.open(tmp_path, partition=0), b"p" * 24
    store.put(t.META, b"", t.FORMAT, 4)
    store.put(t.INVOCATIONS, b"", id, invocation(id, 1, 1))
    for number in range(20):
        store.put(t.COMPLETED_COMMANDS, id, bytes((number,)), number)
    await store.flush(1)
    view, decoded, get = await store.view(), [], StoredTable.get
    monkeypatch.setattr(StoredTable, "get", lambda table, *key: decoded.append(table.name) or get(table, *key))

    assert [view.get(t.COMPLETED_COMMANDS, id, bytes((number,))) for number in range(20)] == list(range(20))
    assert decoded.count(t.INVOCATIONS.name) == 1
    view.close()
    await store.close()
