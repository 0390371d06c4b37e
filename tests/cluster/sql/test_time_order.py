"""Paging by creation time gives the same pages as a full sort, and reads only the rows of each page."""

from __future__ import annotations

import random
from itertools import count, islice
from types import SimpleNamespace

import pytest

from holdfast_cluster.admin.sql.query import _Query
from holdfast_cluster.admin.sql.scan import time_order
from holdfast_cluster.admin.sql.scan.pages import Filter
from holdfast_cluster.admin.sql.scan.time_order import (
    NO_MORE,
    TimeOrderPage,
    TimeOrderRequest,
    read_time_order_page,
)
from holdfast_cluster.admin.sql.scan.values import id_text
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_partition_processor.leader.tracking.recent import END_OF_TIME_MS
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Failure, HandlerType, InvokedBy, Target
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.tables import stored_table
from holdfast_partition_processor.tables.store import LmdbStore

FAILED = Filter("completion_result", "=", ("failure",))


def row(drawn, created_ms):
    """Return an invocation whose id starts with its creation time, or is random like one with an idempotency key."""
    unique = created_ms.to_bytes(6, "big") + drawn.randbytes(10) if drawn.random() < 0.8 else drawn.randbytes(16)
    target = Target(drawn.choice(("greeter", "shop")), "greet", None, HandlerType.SERVICE)
    status = drawn.choice((Status.COMPLETED, Status.COMPLETED, Status.PAUSED))
    failure = Failure(500, "no") if status is Status.COMPLETED and drawn.random() < 0.1 else None
    return Invocation(
        drawn.randbytes(8) + unique, target, status, created_ms, created_ms, InvokedBy.INGRESS, b"", (), None, 0, 0, 0,
        failure=failure,
    )  # fmt: skip


async def asked(store, question):
    view = await store.view()
    part = SimpleNamespace(view=view, number=0, attempt=lambda _: None)
    try:
        return read_time_order_page(part, question)
    finally:
        view.close()


@pytest.mark.slow
async def test_pages_are_those_of_a_sorted_list(tmp_path, monkeypatch):
    """Rows are added and removed meanwhile, many share a millisecond, and some are not yet written back."""
    monkeypatch.setattr(stored_table, "BULK_ROWS", 16)
    store, drawn = LmdbStore.open(tmp_path, partition=0), random.Random(5)
    there, now_ms = {}, 1_000_000
    for step in range(1, 40):
        for _ in range(drawn.choice((3, 40, 200))):
            now_ms += drawn.random() < 0.2
            made = row(drawn, now_ms)
            there[made.id] = made
            store.put(t.INVOCATIONS, b"", t.sortable_id(made.id), made)
        for gone in drawn.sample(sorted(there), len(there) // 10):
            del there[gone]
            store.delete(t.INVOCATIONS, b"", t.sortable_id(gone))
        if drawn.random() < 0.6:
            await store.flush(step)
        for filters, passes in (
            ((), lambda _: True),
            ((FAILED,), lambda each: each.failure is not None),
            (
                (Filter("status", "=", ("paused",)), Filter("target_service_name", "=", ("shop",))),
                lambda each: each.status is Status.PAUSED and each.target.service == "shop",
            ),
        ):
            every = {(each.created_ms, each.id) for each in there.values() if passes(each)}
            oldest = drawn.random() < 0.3
            if oldest:
                every = {(-created, its) for created, its in every}
            passed, since_ms, count, end = 0, END_OF_TIME_MS, drawn.choice((1, 7, 100)), END_OF_TIME_MS + 1
            while since_ms > NO_MORE:
                answer = await asked(
                    store, TimeOrderRequest("sys_invocation", since_ms + 1, count, filters, end, 9, oldest)
                )
                created = sorted((created for created, _ in every), reverse=True)
                assert answer.marks == created[8::9]
                assert answer.later == passed
                since_ms, found = answer.since_ms, answer.created
                assert len(found) == len(set(found))
                assert set(found) == {each for each in every if each[0] > since_ms}
                assert len(found) >= min(count, len(every))
                every -= set(found)
                passed += len(found)
                count *= 4
            assert not every
    await store.close()


class Listing(_Query):
    """A query over fake partitions, whose requests are answered from lists in memory."""

    def __init__(self, partitions):
        super().__init__(SimpleNamespace(partitions=len(partitions)), None, catalog=None, cluster=None, workers=None)
        self.rows = partitions

    def _older(self, asked):
        sign = -1 if asked.oldest else 1

        def answer(rows):
            rows = [(sign * created, its) for created, its in rows]
            created = sorted((row for row in rows if row[0] < asked.before_ms), reverse=True)
            later = sum(asked.before_ms <= row[0] < asked.until_ms for row in rows)
            marks = [row[0] for row in created[asked.every - 1 :: asked.every]] if asked.every else []
            since_ms = created[asked.count - 1][0] - 1 if asked.count <= len(created) and asked.count else NO_MORE
            return TimeOrderPage(since_ms, [row for row in created if row[0] > since_ms], later, marks)

        return list(map(answer, self.rows))


@pytest.mark.slow
@pytest.mark.long
def test_a_large_offset_gives_the_same_rows_as_a_full_sort():
    drawn = random.Random(7)
    for partitions, moments in (1, 9_000), (3, 50), (4, 9_000), (4, 3), (24, 900):
        rows = [(drawn.randrange(1, moments), drawn.randbytes(24)) for _ in range(12_000)]
        listing = Listing([rows[number::partitions] for number in range(partitions)])
        every = sorted(rows, key=lambda row: (-row[0], id_text(row[1])))
        anchor = Filter("created_at", "<=", (moments - 2,))
        for filters, there in ((), every), ((anchor,), [row for row in every if row[0] <= moments - 2]):
            for skipped in (1_000, 1_001, 7_777, len(there) - 1, len(there), 20_000):
                for oldest in (False, True):
                    ordered = sorted(there, key=lambda row: row[0]) if oldest else there
                    left_out, ids = listing._newest("sys_invocation", filters, skipped, oldest)
                    assert left_out == skipped
                    assert list(islice(ids, 5)) == [id_text(row[1]) for row in ordered[skipped : skipped + 5]]


@pytest.mark.slow
async def test_only_the_requested_page_of_a_long_list_is_read(tmp_path, monkeypatch):
    store, drawn, decoded = LmdbStore.open(tmp_path, partition=0), random.Random(5), []
    for number in range(20_000):
        made = row(SimpleNamespace(random=lambda: 0.5, choice=drawn.choice, randbytes=drawn.randbytes), 9_000 + number)
        store.put(t.INVOCATIONS, b"", t.sortable_id(made.id), made)
    await store.flush(1)
    read = stored_table.StoredTable._decoded
    monkeypatch.setattr(
        stored_table.StoredTable,
        "_decoded",
        lambda table, rows, *more: decoded.append(len(rows)) or read(table, rows, *more),
    )
    for before_ms in (20_000, 10_000, 25_000):
        decoded.clear()
        answer = await asked(store, TimeOrderRequest("sys_invocation", before_ms, 100))
        assert min(answer.created)[0] == answer.since_ms + 1 == before_ms - 100
    assert sum(decoded) < 1_000
    await store.close()


async def test_a_request_that_times_out_gets_further_on_each_retry(tmp_path, monkeypatch):
    store, drawn = LmdbStore.open(tmp_path, partition=0), random.Random(5)
    for number in range(5_000):
        made = row(drawn, 9_000 + number)
        store.put(t.INVOCATIONS, b"", t.sortable_id(made.id), made)
    await store.flush(1)
    clock = count()
    monkeypatch.setattr(time_order, "time", SimpleNamespace(monotonic=lambda: next(clock) / 4))
    read = stored_table.StoredTable._decoded
    chunks = []
    monkeypatch.setattr(
        stored_table.StoredTable, "_decoded", lambda table, *more: chunks.append(1) or read(table, *more)
    )
    with pytest.raises(Unavailable):
        await asked(store, TimeOrderRequest("sys_invocation", 20_000, 10))
    before = len(chunks)
    monkeypatch.undo()
    monkeypatch.setattr(
        stored_table.StoredTable, "_decoded", lambda table, *more: chunks.append(1) or read(table, *more)
    )
    assert len((await asked(store, TimeOrderRequest("sys_invocation", 20_000, 10))).created) == 10
    assert 5 < before < 5_000 / stored_table.BULK_ROWS
    assert len(chunks) < 5_000 / stored_table.BULK_ROWS + 15
    await store.close()
