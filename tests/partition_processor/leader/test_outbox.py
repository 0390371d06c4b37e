"""The outbox sends the rows of its table, and has them deleted once the target's log has them."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from holdfast_log.types import NotLeader
from holdfast_partition_processor.leader.messages import outbox
from holdfast_partition_processor.leader.messages.outbox import IN_FLIGHT_MAX, Outbox
from holdfast_partition_processor.model.cluster.history import OUTBOX_COUNTER
from holdfast_partition_processor.model.command import HandlerType, Invoke, Kill, NotifySignal, OutboxShipped, Target
from holdfast_partition_processor.model.tables import META, OUTBOX
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from tests.partition_processor.leader.test_ordered_sender import FakeTarget
from tests.programs.pairs.virtual_loop import VirtualLoop
from tests.waiting import until

SOURCE, TARGET = 3, 1


def at_once(report) -> None:
    """Stand in for a busy partition, whose next entry is always about to be proposed."""
    report()


class Fixture:
    def __init__(self) -> None:
        self.storage = MemoryStorage()
        self.target = FakeTarget()
        self.shipped: list[OutboxShipped] = []
        self.sequence = 0
        self.outbox = Outbox(SOURCE, self.storage, self.target, self.submit, lambda: 1_000, at_once)

    def submit(self, command: OutboxShipped) -> None:
        self.shipped.append(command)
        group = command.target.to_bytes(2, "big")
        for sub, _ in self.storage.scan(OUTBOX, group):
            if int.from_bytes(sub, "big") <= command.sequence:
                self.storage.delete(OUTBOX, group, sub)

    def put(self) -> None:
        self.sequence += 1
        self.storage.put(OUTBOX, TARGET.to_bytes(2, "big"), self.sequence.to_bytes(8, "big"), Kill(b"x" * 24))

    def ship(self) -> None:
        self.put()
        self.outbox.ship(TARGET, self.sequence, Kill(b"x" * 24))

    def left(self) -> int:
        return len(list(self.storage.scan(OUTBOX, TARGET.to_bytes(2, "big"))))


async def test_a_new_leader_ships_stored_rows_before_new_ones() -> None:
    f = Fixture()
    for _ in range(3):
        f.put()
    f.outbox.start()
    f.ship()
    assert f.target.received == [1, 2, 3, 4]


async def test_a_remaining_delay_is_sent_as_a_duration() -> None:
    f = Fixture()
    target = Target("greeter", "greet", None, HandlerType.SERVICE)
    for number, due_ms in enumerate((0, 900, 6_000)):
        f.outbox.ship(TARGET, number + 1, Invoke(b"x" * 24, target, b"", execute_at_ms=due_ms))
    sent = [ingest.message for ingest, _, _ in f.target.pending]
    assert [(message.execute_at_ms, message.delay_ms) for message in sent] == [(0, 0), (0, 0), (6_000, 5_000)]


async def test_a_row_read_from_the_table_is_not_sent_again_by_its_action() -> None:
    f = Fixture()
    f.put()
    f.put()
    f.outbox.start()
    f.outbox.ship(TARGET, 2, Kill(b"x" * 24))
    assert f.target.received == [1, 2]


async def test_rows_are_deleted_lazily_and_only_when_the_target_has_them() -> None:
    f = Fixture()
    for _ in range(5):
        f.ship()
    f.target.commit(3)
    assert not f.shipped
    await until(lambda: bool(f.shipped))
    assert f.shipped == [OutboxShipped(TARGET, 3)]
    assert f.left() == 2


async def test_after_a_report_only_large_rows_are_deleted_before_the_pause_ends(monkeypatch) -> None:
    monkeypatch.setattr(outbox, "REPORT_PAUSE_SECONDS", 3_600)
    monkeypatch.setattr(outbox, "REPORT_SECONDS", 0)
    f = Fixture()

    async def deliver(size: int) -> list[int]:
        """Ship a message, let the report's timer fire, and return the numbers of all reports so far."""
        f.put()
        f.outbox.ship(TARGET, f.sequence, NotifySignal(b"x" * 24, bytes(size)))
        f.target.commit()
        await asyncio.sleep(0.01)  # Timers fire in the order of their due times.
        return [report.sequence for report in f.shipped]

    assert await deliver(10) == [1]
    assert await deliver(10) == await deliver(outbox.UNREPORTED_BYTES_MAX // 2) == [1]
    assert await deliver(outbox.UNREPORTED_BYTES_MAX // 2) == [1, 4]
    assert await deliver(10) == [1, 4]


async def test_rows_that_are_acknowledged_during_the_pause_are_deleted_without_further_traffic() -> None:
    f = Fixture()
    for _ in range(2):
        f.ship()
        f.target.commit()
        await until(lambda: not f.left())


async def test_rows_beyond_the_window_follow_from_the_table() -> None:
    f = Fixture()
    for _ in range(3 * IN_FLIGHT_MAX):
        f.ship()
    assert len(f.target.pending) == IN_FLIGHT_MAX
    while f.target.pending:
        f.target.commit()
    assert f.target.received == list(range(1, 3 * IN_FLIGHT_MAX + 1))


async def test_a_new_leader_repeats_undeleted_rows_and_the_target_applies_each_once() -> None:
    f = Fixture()
    for _ in range(4):
        f.ship()
    f.target.commit(2)
    f.outbox.close()
    f.target.lose_leadership()
    Outbox(SOURCE, f.storage, f.target, f.submit, lambda: 1_000, at_once).start()
    await until(lambda: f.target.commit() or not f.left())
    assert (f.target.received, f.target.applied) == ([1, 2, 3, 4, 1, 2, 3, 4], [1, 2, 3, 4])


async def test_a_deposed_leader_ships_nothing_more() -> None:
    f, refused = Fixture(), []

    def refuse(command: OutboxShipped) -> None:
        refused.append(command)
        raise NotLeader(SOURCE, None)

    f.outbox = Outbox(SOURCE, f.storage, f.target, refuse, lambda: 1_000, at_once)
    f.ship()
    f.target.commit()
    await until(lambda: bool(refused))
    f.ship()
    assert f.target.received == [1]


async def test_a_watcher_is_told_when_the_messages_before_it_are_applied_or_overdue(monkeypatch):
    f, told = Fixture(), []
    for name in ("first", "second"):
        f.ship()
        f.storage.put(META, b"", OUTBOX_COUNTER, f.sequence)
        f.outbox.when_delivered([TARGET, SOURCE], partial(told.append, name))
    f.outbox.when_delivered([SOURCE], partial(told.append, "local"))
    assert told == ["local"]
    f.target.commit(1)
    assert told == ["local", "first"]
    monkeypatch.setattr(outbox, "DELIVERY_SECONDS_MAX", 0)
    f.outbox.when_delivered([TARGET], partial(told.append, "overdue"))
    await until(lambda: "overdue" in told)
    f.target.commit(1)
    assert told == ["local", "first", "overdue", "second"]


@pytest.mark.parametrize(("event", "seconds"), [("none", 5.05), ("entry", 1), ("waiter", 1), ("large row", 1.05)])
def test_a_report_waits_for_another_entry(event: str, seconds: float) -> None:
    async def time_of_deletion() -> float:
        f, waiting, loop = Fixture(), [], asyncio.get_running_loop()
        f.outbox = Outbox(SOURCE, f.storage, f.target, f.submit, lambda: 1_000, waiting.append)
        start = loop.time()
        f.ship()
        f.target.commit()
        await asyncio.sleep(1)
        assert not f.shipped
        if event == "entry":
            waiting.pop()()
        elif event == "waiter":
            f.outbox.report()
        elif event == "large row":
            f.put()
            f.outbox.ship(TARGET, 2, NotifySignal(b"x" * 24, bytes(outbox.UNREPORTED_BYTES_MAX)))
            f.target.commit()
        while f.left() and loop.time() < start + 10:  # noqa: ASYNC110 - on virtual time
            await asyncio.sleep(0.01)
        return loop.time() - start

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(time_of_deletion()) == pytest.approx(seconds, abs=0.02)
