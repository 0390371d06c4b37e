"""Counts of parts in which nothing was written are used again, and are those of a scan whoever reads, and when."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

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
    for place, some in view.counted(META, start, kinds):
        assert place > start
        start = place
        for kind, count in some:
            found[kind] += count
    return found


def scanned(view, start=b""):
    return Counter(row % 10 for _, row in view.scan(META, b"", start))


def sub(number):
    return number.to_bytes(4, "big")


async def test_they_are_those_of_a_scan(tmp_path, monkeypatch):
    """Also while rows come at the end, in between and go, by readers of different age, from any place on."""
    monkeypatch.setattr(stored_table, "BULK_ROWS", 16)
    store, drawn, views = LmdbStore.open(tmp_path, partition=0), random.Random(3), []
    last, written = 0, asyncio.Event()
    store.on_durable = lambda _: written.set()
    for step in range(1, 120):
        for _ in range(drawn.choice((1, 10, 90))):
            last += 1
            store.put(META, b"", sub(last), drawn.randrange(1_000))
        for _ in range(drawn.choice((0, 0, 2, 9))):
            number = sub(drawn.randrange(last + 1))
            if drawn.random() < 0.5:
                store.put(META, b"", number, drawn.randrange(1_000))
            else:
                store.delete(META, b"", number)
        if drawn.random() < 0.1:
            begin = drawn.randrange(last)
            for number in range(begin, begin + 70):
                store.delete(META, b"", sub(number))
        if drawn.random() < 0.7:
            written.clear()
            store.write_back(step)
            await written.wait()  # to flush would mean to wait for the views
        views.append(await store.view())
        for view in drawn.sample(views, len(views)):
            if drawn.random() < 0.6:
                start = drawn.choice((b"", b"", sub(drawn.randrange(last))))
                assert counted(view, LastDigit(), start) == scanned(view, start), step
        while len(views) > drawn.randrange(1, 4):
            views.pop(0).close()
    for view in views:
        view.close()
    await store.close()


async def test_only_what_was_written_is_read_again(tmp_path):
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
