"""Long names with a common start are listed in order, and a listing in pages reads each of them only a few times."""

from __future__ import annotations

import asyncio
import random
import tracemalloc

import pytest

from holdfast_partition_processor.model.tables import STATE
from holdfast_partition_processor.tables import name_order, row_format, stored_table
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_partition_processor.tables.store import LmdbStore
from tests.partition_processor.tables.test_store import change, compare, names

COUNT = 2_000
NAMES = sorted(b"u" * 300 + b"%d" % number for number in range(COUNT))


@pytest.fixture
async def store(tmp_path):
    store = LmdbStore.open(tmp_path, partition=0)
    yield store
    await asyncio.wait_for(store.close(), 10)  # A test that fails may leave a view open.


@pytest.fixture
def reads(monkeypatch):
    """Get a list with an item for each time that a long name is read from a value."""
    found, split = [], row_format.split_long
    monkeypatch.setattr(row_format, "split_long", lambda body: found.append(None) or split(body))
    return found


@pytest.mark.parametrize("listed", ["subs", "groups"])
async def test_pages_in_separate_views_between_write_backs_read_each_name_a_few_times(store, reads, listed):
    def put(name):
        store.put(STATE, *((b"object", name) if listed == "subs" else (name, b"sub")), b"value")

    for name in NAMES:
        put(name)
    found = [b""]
    for page in range(1, 11):
        put(b"u" * 300 + b"!%d" % page)  # It sorts before the other names.
        await store.flush(page)
        view, start = await store.view(), max(NAMES[0], found[-1] + b"\0")
        following = (sub for sub, _ in view.scan(STATE, b"object", start))
        following = following if listed == "subs" else view.scan_groups(STATE, b"u", start)
        found += [next(following) for _ in range(COUNT // 10)]
        view.close()
    assert found[1:] == NAMES
    assert len(reads) < 4 * COUNT


async def test_a_scan_on_the_event_loop_reads_each_name_a_few_times(store, reads):
    for name in NAMES:
        store.put(STATE, b"object", name, b"value")
    await store.flush(1)
    assert [sub for sub, _ in store.scan(STATE, b"object")] == NAMES
    assert len(reads) < 4 * COUNT


async def test_a_scan_does_not_hold_all_values(store):
    for name in NAMES[:100]:
        store.put(STATE, b"object", name, bytes(200_000))
    await store.flush(1)
    tracemalloc.start()
    try:
        assert [sub for sub, _ in store.scan(STATE, b"object")] == NAMES[:100]
        assert tracemalloc.get_traced_memory()[1] < 8_000_000
    finally:
        tracemalloc.stop()


async def test_a_scan_of_groups_skips_one_that_a_write_back_has_deleted_meanwhile(store):
    for name in NAMES[:3]:
        store.put(STATE, name, b"sub", b"value")
    await store.flush(1)
    groups = store._file.tables[STATE.name].groups(lambda: store._file.reader, b"u", b"")
    assert next(groups) == NAMES[0]
    store.delete_group(STATE, NAMES[1])
    await store.flush(2)
    assert list(groups) == [NAMES[2]]


@pytest.mark.parametrize(("seed", "batch_rows"), list(enumerate((1, 2, 3, 64))))
async def test_the_order_follows_changes_and_an_earlier_view_keeps_its_own(store, monkeypatch, seed, batch_rows):
    monkeypatch.setattr(stored_table, "BATCH_ROWS", batch_rows)
    monkeypatch.setattr(name_order, "TAILS_MAX", 50)
    rng, reference = random.Random(seed), MemoryStorage()
    subs = names(rng) + [stem * 250 + b"%d" % 7**power for stem in (b"u", b"\xff") for power in range(15)]
    groups = subs if seed % 2 else subs[-2:]
    for index in range(1, 16):
        earlier = await store.view()
        rows = {group: list(reference.scan(STATE, group)) for group in groups}
        store.write_back(index)  # The view shares the overlay that this freezes, and none of the following changes.
        store.put(STATE, groups[-1], subs[-1], b"")
        reference.put(STATE, groups[-1], subs[-1], b"")
        for _ in range(rng.choice((3, 100))):
            change(rng, [store, reference], groups, subs)
        while store.durable_index < index or store.is_dirty:
            store.write_back(index)
            await asyncio.wait([store._writing])  # A bare await would not run its callback if it is done already.
        for _ in range(20):
            compare(rng, store, reference, groups, subs)
        assert {group: list(earlier.scan(STATE, group)) for group in groups} == rows
        earlier.close()
