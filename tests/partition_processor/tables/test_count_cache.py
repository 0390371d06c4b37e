"""Cached counts of unchanged key ranges are reused, and always agree with a scan."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from holdfast_partition_processor.model.tables import META
from holdfast_partition_processor.tables import stored_table
from holdfast_partition_processor.tables.store import LmdbStore


class LastDigit:
    question = "last digit"
    type = int

    def __init__(self):
        self.decoded = 0

    def recognise(self, stored):
        return [], stored

    def learn(self, rows):
        self.decoded += len(rows)

    def count(self, rows):
        return list(Counter(row % 10 for row in rows).items())


def counted(view, kinds, start=b""):
    found = Counter()
    for position, some in view.counted(META, start, kinds):
        assert position > start
        start = position
        for kind, count in some:
            found[kind] += count
    return found


def scanned(view, start=b""):
    return Counter(row % 10 for _, row in view.scan(META, b"", start))


def sub(number):
    return number.to_bytes(4, "big")


@pytest.mark.slow
async def test_counts_agree_with_a_scan(tmp_path, monkeypatch):
    """Rows are appended, inserted and deleted, while views of different ages count from random positions."""
    monkeypatch.setattr(stored_table, "BULK_ROWS", 16)
    store, rng, views = LmdbStore.open(tmp_path, partition=0), random.Random(3), []
    last, written = 0, asyncio.Event()
    store.on_durable = lambda _: written.set()
    for step in range(1, 120):
        for _ in range(rng.choice((1, 10, 90))):
            last += 1
            store.put(META, b"", sub(last), rng.randrange(1_000))
        for _ in range(rng.choice((0, 0, 2, 9))):
            number = sub(rng.randrange(last + 1))
            if rng.random() < 0.5:
                store.put(META, b"", number, rng.randrange(1_000))
            else:
                store.delete(META, b"", number)
        if rng.random() < 0.1:
            begin = rng.randrange(last)
            for number in range(begin, begin + 70):
                store.delete(META, b"", sub(number))
        if rng.random() < 0.7:
            written.clear()
            store.write_back(step)
            await written.wait()  # `flush` would wait for the open views.
        views.append(await store.view())
        for view in rng.sample(views, len(views)):
            if rng.random() < 0.6:
                start = rng.choice((b"", b"", sub(rng.randrange(last))))
                assert counted(view, LastDigit(), start) == scanned(view, start), step
        while len(views) > rng.randrange(1, 4):
            views.pop(0).close()
    for view in views:
        view.close()
    await store.close()


async def test_only_changed_ranges_are_read_again(tmp_path):
    store = LmdbStore.open(tmp_path, partition=0)

    async def read():
        view, kinds = await store.view(), LastDigit()
        assert counted(view, kinds) == scanned(view)
        view.close()
        return kinds.decoded

    for number in range(10_000):
        store.put(META, b"", sub(number), number)
    await store.flush(1)
    assert await read() == 10_000
    assert await read() < 300
    store.put(META, b"", sub(5_000), 1)
    await store.flush(2)
    assert await read() < 600
    await store.close()
