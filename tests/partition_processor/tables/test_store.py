"""`LmdbStore` agrees with `MemoryStorage` across write-backs and restarts, and handles damaged or full disks."""

from __future__ import annotations

import asyncio
import os
import random
import resource
import shutil
import threading
import tracemalloc
from collections.abc import AsyncIterator
from pathlib import Path

import lmdb
import pytest

from holdfast_partition_processor.model.command import FORMAT_VERSION, HandlerType, InvokedBy, Target
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import (
    DOCUMENTS,
    INBOX,
    INVOCATIONS,
    JOURNAL,
    META,
    STATE,
    TIMERS,
    Frame,
    Storage,
    TableReader,
    sortable_id,
)
from holdfast_partition_processor.tables import recent_rows, recent_state
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_partition_processor.tables.store import (
    LmdbStore,
    StoreCorrupted,
    StoreFailed,
    StoreFull,
    StoreOptions,
    WrongStore,
)
from holdfast_partition_processor.tables.stored_table import BULK_ROWS
from holdfast_partition_processor.tables.view import read_in_thread
from tests.waiting import until

LONG = b"k" * 300


def names(rng: random.Random) -> list[bytes]:
    """Return a small set of names that are hard to sort: with zero bytes, common prefixes, or too long for a key."""
    hard = [
        b"",
        b"\x00",
        b"\x00\x00",
        b"\x00\x01",
        b"\x00\xff",
        b"a",
        b"a\x00",
        b"a\x00\xff",
        b"ab",
        b"\xff",
        b"\xff\xff",
    ]
    long = [LONG + bytes((n,)) for n in (0, 1, 7, 255)] + [LONG[:112], LONG[:113], LONG[:240], LONG[:241], LONG[:255]]
    zeros = [b"\x00" * n for n in (112, 119, 120, 121, 122, 300)]
    return hard + long + zeros + [rng.randbytes(rng.randrange(1, 40)) for _ in range(6)]


def change(rng: random.Random, storages: list[Storage], groups: list[bytes], subs: list[bytes]) -> None:
    table = rng.choice((STATE, INBOX, DOCUMENTS))
    group, sub = rng.choice(groups), rng.choice(subs)
    kind = rng.random()
    row = rng.randbytes(rng.randrange(200))
    for storage in storages:
        if kind < 0.6:
            storage.put(table, group, sub, row)
        elif kind < 0.95:
            storage.delete(table, group, sub)
        else:
            storage.delete_group(table, group)


def compare(
    rng: random.Random, store: TableReader, reference: MemoryStorage, groups: list[bytes], subs: list[bytes]
) -> None:
    table = rng.choice((STATE, INBOX, DOCUMENTS))
    group, sub, prefix = rng.choice(groups), rng.choice(subs), rng.choice([*groups, b""])
    assert store.get(table, group, sub) == reference.get(table, group, sub)
    limit = rng.choice((None, 0, 1, 1, 1, 3))
    start = rng.choice((b"", sub))
    assert list(store.scan(table, group, start, limit)) == list(reference.scan(table, group, start, limit))
    prefix = prefix[: rng.randrange(len(prefix) + 1)]
    assert list(store.scan_groups(table, prefix, group)) == list(reference.scan_groups(table, prefix, group))


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
@pytest.mark.sampled(3)
async def test_random_changes_write_backs_and_reopens_match_the_reference(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    groups, subs = names(rng), names(rng)
    reference = MemoryStorage()
    store = LmdbStore.open(tmp_path, partition=0)
    for step in range(1, 1500):
        change(rng, [store, reference], groups, subs)
        compare(rng, store, reference, groups, subs)
        happens = rng.random()
        if happens < 0.04:
            store.write_back(step)
        elif happens < 0.1:
            await asyncio.sleep(rng.choice((0, 0.002)))
        elif happens < 0.13:
            view = await store.view()
            compare(rng, view, reference, groups, subs)
            view.close()
        elif happens < 0.14:
            await store.flush(step)
            assert store.durable_index == step
            await store.close()
            store = LmdbStore.open(tmp_path, partition=0)
            assert store.durable_index == step
    assert digest(store) == digest(reference)
    view = await store.view()
    assert await asyncio.to_thread(digest, view) == digest(reference)
    view.close()
    await store.flush(2000)
    assert digest(store) == digest(reference)
    await store.close()


@pytest.mark.parametrize("seed", range(4))
async def test_cached_object_state_is_never_stale(seed: int, store: LmdbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Objects grow beyond the cache's limits for one object and for all, and shrink again."""
    monkeypatch.setattr(recent_state, "BYTES_MAX", 12_000)
    rng, reference = random.Random(seed), MemoryStorage()
    for step in range(1, 3_000):
        group, kind = b"%d" % rng.randrange(5), rng.random()
        sub = b"%d" % rng.randrange(3 if step % 1_000 < 700 else 25)
        value = rng.randbytes(rng.choice((0, 5, 5, 5, 5, 3_000)))
        for storage in (store, reference):
            if kind < 0.6:
                storage.put(STATE, group, sub, value)
            elif kind < 0.95:
                storage.delete(STATE, group, sub)
            else:
                storage.delete_group(STATE, group)
        if rng.random() < 0.1:
            store.write_back(step)
            await asyncio.sleep(0)
        group = b"%d" % rng.randrange(5)
        assert list(store.scan(STATE, group)) == list(reference.scan(STATE, group))
    cache = store._state
    assert 0 < cache._bytes == sum(recent_state._size(*each) for each in cache._objects.items()) <= 12_000


async def test_a_crash_leaves_exactly_the_state_of_the_durable_index(tmp_path: Path) -> None:
    rng = random.Random(7)
    groups, subs = names(rng), names(rng)
    reference, states = MemoryStorage(), {0: digest(MemoryStorage())}
    store = LmdbStore.open(tmp_path / "live", partition=0)
    for step in range(1, 400):
        change(rng, [store, reference], groups, subs)
        states[step] = digest(reference)
        if rng.random() < 0.1:
            store.write_back(step)
        await asyncio.sleep(rng.choice((0, 0, 0.001)))
        if rng.random() < 0.1 and store._writing is None:
            after_crash = tmp_path / f"crash{step}"
            after_crash.mkdir()
            shutil.copy(tmp_path / "live" / "data.mdb", after_crash)
            reopened = LmdbStore.open(after_crash, partition=0)
            assert digest(reopened) == states[reopened.durable_index]
            await reopened.close()
    assert store.durable_index > 0
    await store.close()


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[LmdbStore]:
    store = LmdbStore.open(tmp_path, partition=3)
    yield store
    await store.close()


async def test_a_scan_does_not_copy_the_large_value_of_the_next_group(store: LmdbStore) -> None:
    store.put(STATE, b"a", b"name", b"small")
    store.put(STATE, b"b", b"name", bytes(4_000_000))
    await store.flush(1)
    tracemalloc.start()
    try:
        assert list(store.scan(STATE, b"a", b"n")) == [(b"name", b"small")]
        assert list(store.scan_groups(STATE, b"a")) == [b"a"]
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


async def test_rows_of_several_types_survive_a_write_back(store: LmdbStore) -> None:
    id = bytes(range(24))
    row = Invocation(
        id,
        Target("s", "h", "k", HandlerType.EXCLUSIVE),
        Status.INVOKED,
        1,
        2,
        InvokedBy.INGRESS,
        b"",
        (),
        "ik",
        0,
        5,
        6,
    )
    store.put(INVOCATIONS, b"", sortable_id(id), row)
    store.put(JOURNAL, sortable_id(id), b"\0\0\0\0", Frame(b"raw", 17))
    store.put(META, b"", b"inbox", 1 << 63)
    await store.flush(1)
    assert store.get(INVOCATIONS, b"", sortable_id(id)) == row
    assert list(store.scan(JOURNAL, sortable_id(id))) == [(b"\0\0\0\0", Frame(b"raw", 17))]
    assert store.get(META, b"", b"inbox") == 1 << 63
    assert not store.is_dirty
    assert store.pending_bytes == 0


async def test_a_scan_survives_concurrent_write_backs_and_changes(store: LmdbStore) -> None:
    for number in range(2000):
        store.put(TIMERS, b"", number.to_bytes(8, "big"), b"")
    await store.flush(1)
    for number in range(2000, 2500):
        store.put(TIMERS, b"", number.to_bytes(8, "big"), b"")
    seen = []
    for sub, _ in store.scan(TIMERS, b""):
        seen.append(int.from_bytes(sub, "big"))
        store.delete(TIMERS, b"", sub)
        if len(seen) in (700, 2200):
            await store.flush(len(seen))
    assert seen == list(range(2500))
    assert list(store.scan(TIMERS, b"")) == []


async def test_keys_added_between_scans_are_returned_in_order(store: LmdbStore) -> None:
    rng = random.Random(3)
    reference = MemoryStorage()
    for count in (1, 5, 40, 3, 200, 33):  # A few new keys are inserted; many are merged.
        for _ in range(count):
            sub = rng.randbytes(3)
            store.put(TIMERS, b"", sub, b"")
            reference.put(TIMERS, b"", sub, b"")
        assert list(store.scan(TIMERS, b"")) == list(reference.scan(TIMERS, b""))


async def test_a_long_group_is_read_in_order_from_all_layers(store: LmdbStore) -> None:
    rng = random.Random(5)
    reference = MemoryStorage()
    for layer in range(3):  # The file, the frozen overlay, and the active overlay.
        for _ in range(1500):
            sub = rng.randrange(2000).to_bytes(2, "big")
            for storage in (store, reference):
                if sub[1] % 3 == layer:
                    storage.delete(STATE, b"o", sub)
                else:
                    storage.put(STATE, b"o", sub, bytes((layer,)))
        if layer == 0:
            await store.flush(1)
        elif layer == 1:
            store.write_back(2)
    for start, limit in ((0, None), (0, 1), (0, 300), (777, None), (777, 9), (1999, None), (2000, 5)):
        sub = start.to_bytes(2, "big")
        assert list(store.scan(STATE, b"o", sub, limit)) == list(reference.scan(STATE, b"o", sub, limit))


async def test_short_lived_rows_do_not_affect_the_stored_ones(store: LmdbStore) -> None:
    store.put(DOCUMENTS, b"", b"old", b"stays")
    store.put(DOCUMENTS, b"", b"old too", b"goes")
    await store.flush(1)
    store.delete(DOCUMENTS, b"", b"old too")
    for number in range(50):
        store.put(DOCUMENTS, b"", bytes((number,)), b"")
        store.delete(DOCUMENTS, b"", bytes((number,)))
    await store.flush(2)
    assert list(store.scan(DOCUMENTS, b"")) == [(b"old", b"stays")]


async def test_a_write_back_unmaps_the_pages_that_were_read(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0)
    for number in range(30):
        store.put(STATE, b"o", bytes((number,)), bytes(1_000_000))
    await store.flush(1)
    assert sum(len(row) for _, row in store.scan(STATE, b"o")) == 30_000_000
    assert mapped_kib(tmp_path / "data.mdb") > 20_000
    store.put(STATE, b"o", b"k", b"small")
    await store.flush(2)
    assert mapped_kib(tmp_path / "data.mdb") < 5_000
    assert len(list(store.scan(STATE, b"o"))) == 31
    await store.close()


def mapped_kib(path: Path) -> int:
    """Return the resident memory of this process that maps the file."""
    parts = Path("/proc/self/smaps").read_text().split(f"{path}\n")[1:]
    return sum(int(part.split("Rss:")[1].split()[0]) for part in parts)


async def test_a_deleted_group_is_written_although_no_row_is_left_in_memory(store: LmdbStore) -> None:
    store.put(STATE, b"o", b"k", b"v")
    await store.flush(1)
    store.put(STATE, b"o", b"other", b"v")
    store.delete_group(STATE, b"o")
    store.delete_group(STATE, b"o")
    assert store.is_dirty
    assert list(store.scan(STATE, b"o")) == []
    await store.flush(2)
    assert not store.is_dirty
    assert store.pending_bytes == 0
    assert list(store.scan(STATE, b"o")) == []


async def test_pending_bytes_shrink_when_rows_are_replaced_or_deleted(store: LmdbStore) -> None:
    store.put(STATE, b"o", b"k", bytes(1_000_000))
    assert store.pending_bytes > 1_000_000
    store.put(STATE, b"o", b"k", b"small")
    assert store.pending_bytes < 1_000
    store.put(STATE, b"o", b"k", bytes(1_000_000))
    store.delete(STATE, b"o", b"k")
    assert store.pending_bytes < 1_000
    store.put(STATE, b"o", b"k", bytes(1_000_000))
    store.delete_group(STATE, b"o")
    assert store.pending_bytes < 1_000


async def test_draining_a_long_queue_takes_linear_time(store: LmdbStore) -> None:
    for number in range(20_000):
        store.put(INBOX, b"o", number.to_bytes(8, "big"), b"id")
    await store.flush(1)
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    for number in range(20_000):
        sub, _ = next(store.scan(INBOX, b"o", limit=1))
        assert sub == number.to_bytes(8, "big")
        store.delete(INBOX, b"o", sub)
    assert next(store.scan(INBOX, b"o", limit=1), None) is None
    assert loop.time() - started_at < 20  # It takes 0.3 s, or minutes if each scan passes all tombstones.
    store.put(INBOX, b"o", (5).to_bytes(8, "big"), b"late")
    assert list(store.scan(INBOX, b"o")) == [((5).to_bytes(8, "big"), b"late")]


async def test_a_bulk_read_returns_the_same_rows_as_a_scan(store: LmdbStore) -> None:
    """This holds from any start, and with any changes since the last write-back."""
    rng = random.Random(11)
    groups = [b"", b"a"]
    for step in range(1, 6):
        for _ in range(3_000):
            group, sub = rng.choice(groups), rng.randrange(20_000).to_bytes(4, "big")
            if rng.random() < 0.8:
                store.put(META, group, sub, rng.randrange(1_000))
            else:
                store.delete(META, group, sub)
        view = await store.view()
        for group in groups:
            start = rng.choice((b"", rng.randrange(20_000).to_bytes(4, "big")))
            wanted = sorted(row for _, row in view.scan(META, group, start))
            found = []
            for position, rows in view.bulk(META, group, start, int):
                assert position > start
                start = position
                found += rows
            assert sorted(found) == wanted
        view.close()
        await store.flush(step)


async def test_a_bulk_read_also_batches_the_unwritten_rows(store: LmdbStore) -> None:
    """Otherwise a query's first page would hold all changes of a busy node since its last write-back."""
    for number in range(1_000):
        store.put(META, b"", number.to_bytes(4, "big"), number)
    view = await store.view()
    pieces = [rows for _, rows in view.bulk(META, b"", b"", int)]
    assert max(map(len, pieces)) <= BULK_ROWS
    assert [row for rows in pieces for row in rows] == list(range(1_000))
    view.close()


async def test_the_map_grows_by_itself(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0, options=StoreOptions(map_bytes_initial=256 * 1024))
    value = bytes(50_000)
    for number in range(100):
        store.put(STATE, b"o", number.to_bytes(2, "big"), value)
    await store.flush(1)
    assert sum(len(row) for _, row in store.scan(STATE, b"o")) == 5_000_000
    await store.close()


async def test_the_map_does_not_move_under_a_view_and_grows_when_it_is_closed(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0, options=StoreOptions(map_bytes_initial=1024 * 1024))
    store.put(STATE, b"g", b"before", b"x")
    await store.flush(1)
    view = await store.view()
    for number in range(40):
        store.put(STATE, b"g", bytes((number,)), bytes(100_000))
    store.write_back(2)
    await until(lambda: store._grow_waits)
    assert view.get(STATE, b"g", b"before") == b"x"
    later = asyncio.ensure_future(store.view())  # A new view must not delay the growth further.
    await asyncio.sleep(0)
    assert not later.done()
    view.close()
    grown = await later
    assert grown.get(STATE, b"g", b"\0") == bytes(100_000)
    grown.close()
    await store.flush(2)
    assert store.durable_index == 2
    await store.close()


async def test_a_view_stays_open_for_its_thread_after_the_caller_is_cancelled(store: LmdbStore) -> None:
    store.put(STATE, b"g", b"name", b"value")
    await store.flush(1)
    view = await store.view()
    started, may_read, found = threading.Event(), threading.Event(), []

    def read() -> None:
        started.set()
        may_read.wait(10)
        found.append(view.get(STATE, b"g", b"name"))

    waiting = asyncio.create_task(read_in_thread(view, read))
    await asyncio.to_thread(started.wait, 10)
    waiting.cancel()
    await asyncio.wait([waiting])
    may_read.set()
    await store.close()  # This waits for open views.
    assert found == [b"value"]


async def test_a_damaged_row_is_reported_and_never_returned(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0)
    store.put(STATE, b"object", b"balance", b"one million")
    await store.flush(1)
    await store.close()
    file = tmp_path / "data.mdb"
    content = file.read_bytes()
    assert content.count(b"one million") == 1
    file.write_bytes(content.replace(b"one million", b"two million"))
    store = LmdbStore.open(tmp_path, partition=0)
    with pytest.raises(StoreCorrupted, match=r"data.*|table state, key .*checksum") as caught:
        store.get(STATE, b"object", b"balance")
    assert caught.value.table == "state"
    with pytest.raises(StoreCorrupted):
        list(store.scan(STATE, b"object"))
    view = await store.view()
    with pytest.raises(StoreCorrupted, match="checksum"):
        list(view.bulk(STATE, b"object", b"", bytes))
    view.close()
    await store.close()


async def test_a_file_that_is_not_a_store_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"not a store" * 1000)
    with pytest.raises(StoreCorrupted, match=r"data\.mdb"):
        LmdbStore.open(tmp_path, partition=0)


async def test_another_partitions_store_is_refused(tmp_path: Path) -> None:
    await LmdbStore.open(tmp_path, partition=1).close()
    with pytest.raises(WrongStore, match="holds partition 1, not 2"):
        LmdbStore.open(tmp_path, partition=2)
    await LmdbStore.open(tmp_path, partition=1).close()


async def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=1)
    with store._file._env.begin(write=True) as writer:
        store._file._write_number(writer, b"format", FORMAT_VERSION + 1)
    await store.close()
    with pytest.raises(WrongStore, match=f"format {FORMAT_VERSION + 1}, this release knows up to {FORMAT_VERSION}"):
        LmdbStore.open(tmp_path, partition=1)


async def test_a_full_disk_delays_the_write_back_and_loses_nothing(tmp_path: Path) -> None:
    options = StoreOptions(retry_seconds_min=0.01, retry_seconds_max=0.02)
    store = LmdbStore.open(tmp_path, partition=0, options=options)
    errors: list[StoreFull | StoreFailed] = []
    store.on_error = errors.append
    store.put(STATE, b"o", b"before", b"1")
    await store.flush(1)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1024 * 1024, limits[1]))
    try:
        for number in range(40):
            store.put(STATE, b"o", number.to_bytes(2, "big"), bytes(50_000))
        with pytest.raises(StoreFull, match="free some space"):
            await store.flush(2)
        await until(lambda: len(errors) >= 3)
        assert store.durable_index == 1
        store.put(STATE, b"o", b"meanwhile", b"2")
        assert store.get(STATE, b"o", b"before") == b"1"
        assert store.pending_bytes > 2_000_000
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    await until(lambda: store.durable_index == 2)
    assert store.failure is None
    await store.flush(3)
    await store.close()
    reopened = LmdbStore.open(tmp_path, partition=0)
    assert reopened.durable_index == 3
    assert reopened.get(STATE, b"o", b"meanwhile") == b"2"
    assert len(list(reopened.scan(STATE, b"o"))) == 42
    await reopened.close()


async def test_a_disk_error_is_final(store: LmdbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[StoreFull | StoreFailed] = []
    store.on_error = errors.append

    def fail(*_: object) -> None:
        raise lmdb.Error("mdb_txn_commit: Input/output error")

    monkeypatch.setattr(store._file, "write", fail)
    store.put(STATE, b"o", b"k", b"v")
    with pytest.raises(StoreFailed, match="Input/output"):
        await store.flush(1)
    monkeypatch.undo()
    with pytest.raises(StoreFailed):
        await store.flush(1)
    assert len(errors) == 1
    assert store.durable_index == 0


async def test_the_file_is_compacted_after_a_large_deletion(tmp_path: Path) -> None:
    """Changes and write-backs continue during the compaction."""
    options = StoreOptions(unused_bytes_max=1_000_000, unused_seconds=0.0)
    store, reference = LmdbStore.open(tmp_path, partition=0, options=options), MemoryStorage()
    for number in range(500):
        store.put(STATE, b"gone", b"%d" % number, bytes(20_000))
    store.put(STATE, b"kept", b"a", b"1")
    await store.flush(1)
    largest = store.file_bytes
    store.delete_group(STATE, b"gone")
    index = 1
    while store.file_bytes > largest // 10:
        index += 1
        for storage in (store, reference):
            storage.put(STATE, b"kept", b"%06d" % index, b"2")
        store.write_back(index)
        assert next(iter(store.scan(STATE, b"kept"))) == (b"000002", b"2")
        await asyncio.sleep(0.01)
    reference.put(STATE, b"kept", b"a", b"1")
    assert digest(store) == digest(reference)
    await store.flush(index)
    await store.close()
    assert "compaction" not in os.listdir(tmp_path)
    reopened = LmdbStore.open(tmp_path, partition=0)
    assert (digest(reopened), reopened.durable_index) == (digest(reference), index)
    await reopened.close()


async def test_a_bulk_read_yields_large_rows_one_by_one(store: LmdbStore) -> None:
    """The caller can then end a page as soon as it is full."""
    for number in range(20):
        store.put(DOCUMENTS, b"", bytes((number,)), bytes((number,)) * 100_000)
    await store.flush(1)
    view = await store.view()
    found = list(view.bulk(DOCUMENTS, b"", b"\x02", bytes))
    assert [(position, [row[:1] for row in rows]) for position, rows in found] == [
        (bytes((number, 0)), [bytes((number,))]) for number in range(2, 20)
    ]
    view.close()


@pytest.mark.parametrize("seed", range(3))
async def test_cached_invocations_are_never_stale(seed: int, store: LmdbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(recent_rows.ROWS_MAX, INVOCATIONS.name, 6)
    rng, reference = random.Random(seed), MemoryStorage()
    ids = [bytes([number]) * 24 for number in range(20)]
    target = Target("s", "h", None, HandlerType.SERVICE)
    cached = 0
    for step in range(1, 400):
        id, status = rng.choice(ids), rng.choice((Status.INVOKED, Status.INVOKED, Status.COMPLETED, None))
        for storage in (store, reference):
            if status is None:
                storage.delete(INVOCATIONS, b"", id)
            else:
                row = Invocation(id, target, status, 1, step, InvokedBy.INGRESS, b"", (), None, 0, 0, 0)
                storage.put(INVOCATIONS, b"", id, row)
        if rng.random() < 0.03:
            await store.flush(step)
        elif rng.random() < 0.1:
            store.write_back(step)
        assert [store.get(INVOCATIONS, b"", id) for id in ids] == [reference.get(INVOCATIONS, b"", id) for id in ids]
        cached = max(cached, len(store._recent.tables[INVOCATIONS.name]))
    assert 0 < cached <= 6
