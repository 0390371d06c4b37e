"""An ordered sender gets each message applied once and in order, however often the target fails."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

import pytest

from holdfast_log.types import Overloaded
from holdfast_partition_processor.leader.messages import ordered_sender
from holdfast_partition_processor.leader.messages.ordered_sender import OnDurable, OrderedSender
from holdfast_partition_processor.model.command import HandlerType, Ingest, Invoke, Target
from tests.waiting import until

GREET = Target("greeter", "greet", None, HandlerType.SERVICE)


class FakeTarget:
    """A courier together with the target's log. ``pending`` has the messages that are proposed but not committed."""

    def __init__(self) -> None:
        self.applied: list[int] = []
        self.received: list[int] = []
        self.pending: list[tuple[Ingest, OnDurable, Callable[[], None]]] = []
        self.refuses = False
        self.capacity = 1_000

    def __call__(self, target: int, ingest: Ingest, durable: OnDurable, failed: Callable[[], None]) -> None:
        if self.refuses or len(self.pending) == self.capacity:
            raise Overloaded("the log is full")
        self.received.append(ingest.sequence)
        self.pending.append((ingest, durable, failed))

    def commit(self, count: int | None = None) -> None:
        committed = self.pending[:count]
        del self.pending[:count]
        for ingest, durable, _ in committed:
            if ingest.sequence > (self.applied[-1] if self.applied else 0):
                self.applied.append(ingest.sequence)
            durable()

    def lose_leadership(self) -> None:
        lost, self.pending = self.pending, []
        for _, _, failed in lost:
            failed()


class Source:
    """A sender with a backlog in memory."""

    def __init__(self, window_max: int = 8, bytes_max: int | None = None) -> None:
        self.target = FakeTarget()
        self.backlog: dict[int, Ingest] = {}
        self.failures = 0
        self.sender = OrderedSender(
            1,
            self.target,
            lambda after: [ingest for sequence, ingest in self.backlog.items() if sequence > after],
            window_max=window_max,
            bytes_max=bytes_max,
            on_durable=self.backlog.pop,
            on_failure=self._count_failure,
        )

    def _count_failure(self) -> None:
        self.failures += 1

    def send(self, *sequences: int, size: int = 0) -> None:
        for sequence in sequences:
            self.backlog[sequence] = Ingest(0, sequence, Invoke(b"x" * 24, GREET, bytes(size)))
            self.sender.send(self.backlog[sequence])

    async def drain(self) -> None:
        await until(lambda: self.target.commit() or not self.backlog)


@pytest.fixture(autouse=True)
def short_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordered_sender, "RETRY_SECONDS_MIN", 0.0001)
    monkeypatch.setattr(ordered_sender, "RETRY_SECONDS_MAX", 0.001)


async def test_the_window_bounds_the_messages_in_flight() -> None:
    source = Source(window_max=8)
    source.send(*range(1, 31))
    assert len(source.target.pending) == 8
    while source.target.pending:
        source.target.commit(3)
        assert len(source.target.pending) <= 8
    assert source.target.received == list(range(1, 31))


async def test_a_message_above_the_byte_limit_is_sent_alone() -> None:
    source = Source(bytes_max=10_000)
    source.send(1, 2, size=20_000)
    assert source.target.received == [1]
    source.target.commit()
    assert source.target.received == [1, 2]


async def test_a_message_is_acknowledged_only_with_all_earlier_ones() -> None:
    source = Source()
    source.send(1, 5, 9)
    first, second, third = (durable for _, durable, _ in source.target.pending)
    third()
    assert source.sender.acknowledged == 0
    first()
    assert source.sender.acknowledged == 1, "the numbers 2 to 4 belong to messages for other targets"
    second()
    assert source.sender.acknowledged == 9


async def test_after_a_failure_the_first_lost_message_is_sent_alone() -> None:
    source = Source()
    source.send(1, 2, 3, 4)
    source.target.commit(1)
    source.target.lose_leadership()
    source.send(5)
    await until(lambda: bool(source.target.pending))
    assert (source.target.received, source.failures) == ([1, 2, 3, 4, 2], 1)
    await source.drain()
    assert source.target.applied == [1, 2, 3, 4, 5]


async def test_a_target_that_accepts_few_at_a_time_receives_all() -> None:
    source = Source()
    source.target.capacity = 2
    source.send(*range(1, 21))
    await source.drain()
    assert source.target.applied == list(range(1, 21))


async def test_a_closed_sender_sends_and_reports_nothing() -> None:
    source = Source()
    source.send(1)
    source.sender.close()
    source.send(2)
    source.sender.catch_up()
    source.target.commit()
    assert (source.target.received, list(source.backlog)) == ([1], [1, 2])


@pytest.mark.parametrize("seed", range(6))
async def test_all_messages_are_applied_in_order_under_random_failures(seed: int) -> None:
    rng, source, sent = random.Random(seed), Source(window_max=5), [0]
    for _ in range(1_000):
        match rng.randrange(9):
            case 0 | 1:
                sent.append(sent[-1] + rng.randint(1, 3))
                source.send(sent[-1])
            case 2 | 3 | 4:
                source.target.commit(rng.randrange(6))
            case 5:
                source.target.lose_leadership()
            case 6:
                source.target.refuses = rng.random() < 0.3
            case _:
                await asyncio.sleep(rng.choice((0, 0.0005)))
    source.target.refuses = False
    await source.drain()
    assert source.target.applied == sent[1:]


async def test_a_duplicate_is_reported_unless_a_retry_may_have_caused_it() -> None:
    source = Source()
    source.send(1)
    source.target.lose_leadership()
    source.send(2)
    for expected in (0, 2):
        await until(lambda: bool(source.target.pending))
        _, durable, _ = source.target.pending.pop()
        durable(True)
        assert source.sender.last_duplicate == expected
