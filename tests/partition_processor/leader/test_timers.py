"""Timers fire in order, on time, once each, however many there are and whatever the clock does."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

import pytest

from holdfast_log.types import NotLeader
from holdfast_partition_processor.leader.timing import timers
from holdfast_partition_processor.leader.timing.timer_queue import (
    CLEANUP_RANGE_MS,
    READ_AHEAD_MS,
    TimerQueues,
    due_ms_of,
)
from holdfast_partition_processor.leader.timing.timers import FIRED_AT_ONCE, IN_MEMORY, TimerService
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import (
    AwaitEvent,
    HandlerType,
    InvokedBy,
    JoinGathering,
    ResponseSink,
    ScheduleSpec,
    Target,
    TimerFired,
)
from holdfast_partition_processor.model.features.schedule import Schedule
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import Flow, Limit, LimitState
from holdfast_partition_processor.model.limits.gathering import Member, Stamp
from holdfast_partition_processor.model.tables import TIMERS, TimerKind, timer
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto.names.namespaces import qualify
from tests.partition_processor.leader.fakes import loop_iterations
from tests.waiting import until

WINDOW = IN_MEMORY // 2


class Fixture:
    """A timer service over a table. Fired timers are deleted by `apply`, which runs by itself if ``automatic``."""

    def __init__(self, automatic: bool = True, in_memory: int = IN_MEMORY) -> None:
        self.storage = MemoryStorage()
        self.shift_ms = 0
        self.services: dict[bytes, str] = {}
        self.fired: list[TimerFired] = []
        self.in_flight: list[tuple[TimerFired, Callable[[], None] | None]] = []
        self.automatic = automatic
        self.service = TimerService(self.storage, self.clock_ms, self.submit, in_memory)

    def clock_ms(self) -> int:
        # A day is added because the loop's time starts with the machine, and a jump back must not make it negative.
        return int((asyncio.get_running_loop().time() + 86_400) * 1000) + self.shift_ms

    def put(self, due_ms: int, timer: bytes) -> None:
        self.storage.put(TIMERS, b"", due_ms.to_bytes(8, "big") + timer, b"")

    def timer_of(self, service: str, kind: TimerKind) -> bytes:
        """Store the row that a new timer of ``service`` refers to, and return the timer."""
        subject = (len(self.services) + 1).to_bytes(24, "big")
        made, target = timer(kind, subject), Target(service, "run", None, HandlerType.SERVICE)
        self.services[made] = service
        if kind is TimerKind.SCHEDULE:
            self.storage.put(t.SCHEDULES, b"", subject, Schedule(subject, ScheduleSpec("", target, b""), "", *[0] * 5))
        elif kind is TimerKind.LIMIT:
            self.storage.put(t.LIMITS, b"", subject, LimitState(subject.hex(), Limit(len(service)), None, 0))
        elif kind is TimerKind.EVENT_TIMEOUT:
            wait = AwaitEvent(
                subject[:16], subject[16:], ResponseSink(subject, 0, 0), "", service, False, 0, 0, 0, 0, 1
            )
            self.storage.put(t.EVENT_WAITS, subject[:16], made[17:], wait)
        elif kind is TimerKind.GATHERING:
            latest = JoinGathering(subject, Member(subject, 1), Stamp(0, 0, 0), target, Flow())
            self.storage.put(t.GATHERINGS, b"", subject, t.Gathering(latest))
        elif kind is TimerKind.EXPIRE_STATE:
            self.storage.put(t.EXPIRING, b"", made, t.StateKey(t.object_group(service, subject.hex()), b"name"))
        elif kind is TimerKind.EXPIRE_PROMISE:
            self.storage.put(t.PROMISE_TERMS, b"", made, t.PromiseTerm(service, subject.hex(), "name", 0, False))
        else:
            row = Invocation(subject, target, Status.SUSPENDED, 0, 0, InvokedBy.INGRESS, b"", (), None, 0, 0, 0)
            self.storage.put_invocation(t.sortable_id(subject), row)
        return made

    def set(self, due_ms: int, timer: bytes) -> None:
        self.put(due_ms, timer)
        self.service.set(due_ms, timer)

    def submit(self, command: TimerFired, durable: Callable[[], None] | None = None) -> None:
        self.in_flight.append((command, durable))
        if self.automatic:
            asyncio.get_running_loop().call_soon(self.apply)

    def apply(self) -> None:
        in_flight, self.in_flight = self.in_flight, []
        for command, durable in in_flight:
            self.fired.append(command)
            self.storage.delete(TIMERS, b"", command.due_ms.to_bytes(8, "big") + command.timer)
            if durable is not None:
                durable()

    def left(self) -> int:
        return len(list(self.storage.scan(TIMERS, b"")))


async def test_timers_of_the_table_and_new_ones_fire_in_the_order_of_their_times() -> None:
    f = Fixture()
    now = f.clock_ms()
    f.put(now + 40, b"third")
    f.put(now - 5_000, b"long due")
    f.service.start()
    f.set(now + 20, b"second")
    await until(lambda: not f.left())
    assert [fired.timer for fired in f.fired] == [b"long due", b"second", b"third"]
    assert f.clock_ms() >= now + 40


async def test_a_sooner_timer_is_not_kept_waiting_by_a_later_one() -> None:
    f = Fixture()
    f.service.start()
    f.set(f.clock_ms() + 60_000, b"later")
    f.set(f.clock_ms() + 5, b"sooner")
    await until(lambda: len(f.fired) == 1, seconds=20)
    assert f.fired[0].timer == b"sooner"


async def test_a_timer_that_is_set_twice_fires_once() -> None:
    f = Fixture()
    f.service.start()
    due = f.clock_ms() + 5
    f.set(due, b"x")
    f.set(due, b"x")
    await until(lambda: not f.left())
    assert [fired.timer for fired in f.fired] == [b"x"]


async def test_none_fires_before_its_time() -> None:
    f = Fixture()
    f.service.start()
    f.set(f.clock_ms() + 60_000, b"x")
    await asyncio.sleep(0.02)
    assert not f.fired


async def test_a_timer_whose_row_is_gone_is_not_fired() -> None:
    f = Fixture()
    f.service.start()
    due = f.clock_ms() + 5
    f.set(due, b"cancelled")
    f.set(due, b"kept")
    f.storage.delete(TIMERS, b"", due.to_bytes(8, "big") + b"cancelled")
    await until(lambda: len(f.fired) == 1)
    await asyncio.sleep(0.02)
    assert [fired.timer for fired in f.fired] == [b"kept"]


@pytest.mark.slow
async def test_more_timers_than_are_held_in_memory_all_fire_once_and_in_order() -> None:
    f = Fixture()
    rng = random.Random(1)
    now = f.clock_ms()
    for number in range(2 * WINDOW):
        f.put(now - rng.randrange(1, 100_000), timer(TimerKind.START, number.to_bytes(24, "big")))
    f.service.start()
    for number in range(2 * WINDOW, 5 * WINDOW):
        f.set(now - rng.randrange(1, 100_000), timer(TimerKind.START, number.to_bytes(24, "big")))
        assert len(f.service._queues) <= IN_MEMORY
    await until(lambda: not f.left(), seconds=60)
    assert len(f.fired) == 5 * WINDOW
    keys = [(fired.due_ms, fired.timer) for fired in f.fired]
    assert len(set(keys)) == 5 * WINDOW
    assert keys == sorted(keys)


async def test_timers_in_the_table_follow_a_full_batch_that_empties_the_heap() -> None:
    """This happens after a restart when thousands of timers are overdue."""
    f = Fixture()
    for number in range(WINDOW + 1):
        f.put(1, number.to_bytes(4, "big"))
    f.service.start()
    await until(lambda: not f.left())
    assert len(f.fired) == WINDOW + 1


async def test_only_one_batch_is_in_the_log_at_a_time() -> None:
    f = Fixture(automatic=False)
    for number in range(3 * FIRED_AT_ONCE):
        f.put(1, number.to_bytes(4, "big"))
    f.service.start()
    await asyncio.sleep(0.02)
    assert len(f.in_flight) == FIRED_AT_ONCE
    f.set(1, b"due too")
    await asyncio.sleep(0.02)
    assert len(f.in_flight) == FIRED_AT_ONCE
    f.apply()
    await asyncio.sleep(0.02)
    assert len(f.in_flight) == FIRED_AT_ONCE
    f.automatic = True
    f.apply()
    await until(lambda: not f.left())
    assert len(f.fired) == 3 * FIRED_AT_ONCE + 1


@pytest.mark.parametrize("shift_ms", [-3_600_000, 3_600_000])
async def test_a_clock_that_jumps_makes_timers_late_or_early_but_loses_and_doubles_none(
    shift_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timers, "SLEEP_SECONDS_MAX", 0.01)
    f = Fixture()
    f.service.start()
    due = f.clock_ms() + 1_000
    f.set(due, b"x")
    f.shift_ms = shift_ms
    await asyncio.sleep(0.05)
    assert [fired.timer for fired in f.fired] == ([b"x"] if shift_ms > 0 else [])
    f.shift_ms = 1_000
    await asyncio.sleep(0.05)
    assert [fired.timer for fired in f.fired] == [b"x"]


async def test_nothing_fires_after_closing_or_when_leadership_is_gone() -> None:
    f = Fixture()
    f.service.start()
    f.set(f.clock_ms() + 5, b"x")
    f.service.close()
    f.set(f.clock_ms(), b"y")
    await asyncio.sleep(0.03)
    assert not f.fired

    def refuse(command: TimerFired, durable: Callable[[], None] | None = None) -> None:
        raise NotLeader(0, None)

    service = TimerService(f.storage, f.clock_ms, refuse)
    service.start()
    await loop_iterations()
    assert service._closed


def purge(number: int) -> bytes:
    return timer(TimerKind.PURGE, number.to_bytes(24, "big"))


async def test_cleanup_timers_do_not_delay_other_due_timers() -> None:
    f = Fixture()
    now = f.clock_ms()
    for number in range(3 * WINDOW):
        f.put(now - 50_000 + number, purge(number))
    f.put(now - 1, b"\x00woken")
    f.service.start()
    await until(lambda: not f.left())
    assert [fired.timer for fired in f.fired].index(b"\x00woken") < WINDOW // 8
    assert len(f.fired) == 3 * WINDOW + 1


@pytest.mark.parametrize(("late_ms", "at_once"), [(0, timers.CLEANUP_AT_ONCE), (100_000, timers.CLEANUP_AT_ONCE_LATE)])
async def test_cleanup_pauses_for_incoming_calls_unless_it_is_late(
    late_ms: int, at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timers, "CLEANUP_PAUSE_MS", 3_600_000)
    f = Fixture(automatic=False)
    calls = iter(range(1_000))
    f.service = TimerService(f.storage, f.clock_ms, f.submit, accepted=lambda: next(calls))
    now = f.clock_ms()
    for number in range(200):
        f.put(now - late_ms - 1, purge(number))
    f.service.start()
    await until(lambda: len(f.in_flight) > 0)
    assert len(f.in_flight) == at_once
    f.apply()
    await loop_iterations(20)
    assert bool(f.in_flight) is (late_ms > 0), "only late cleanup continues without a pause"


async def test_frequent_cleanup_timers_are_due_in_ranges_and_rare_ones_on_time() -> None:
    f, start = Fixture(), 100 * CLEANUP_RANGE_MS
    for number in range(3 * CLEANUP_RANGE_MS):
        f.put(start + 1 + number, purge(number))
    f.put(rare_ms := start + 3 * CLEANUP_RANGE_MS + 7, purge(3 * CLEANUP_RANGE_MS))
    queues, taken = TimerQueues(f.storage, IN_MEMORY), []
    read_all(queues, start)
    assert not list(queues.take_due(start + CLEANUP_RANGE_MS - 1, cleanup=True))
    while (now := queues.next_due_ms(cleanup=True)) is not None:
        taken.append((now, len(list(queues.take_due(now, cleanup=True)))))
    assert taken == [*((start + n * CLEANUP_RANGE_MS, CLEANUP_RANGE_MS) for n in (1, 2, 3)), (rare_ms, 1)]


# ---------------------------------------------------------------- sharing between services


def read_all(queues: TimerQueues, now_ms: int) -> None:
    while (read_ms := queues.next_read_ms()) is not None and read_ms <= now_ms:
        queues.read(now_ms)


@pytest.mark.parametrize("kind", list(TimerKind))
async def test_a_timer_is_not_put_behind_more_due_timers_of_another_service_than_fit_in_memory(kind: TimerKind) -> None:
    f = Fixture()
    for _ in range(500):
        f.put(1_000, f.timer_of("mail", kind))
    f.put(1_001, other := f.timer_of("payments", kind))
    queues = TimerQueues(f.storage, in_memory=64)
    read_all(queues, 1_001)
    assert len(queues) <= 64
    taken = [key[8:] for cleanup in (False, True) for key in queues.take_due(1_001, cleanup=cleanup)]
    assert other in taken[:3]


async def test_a_sleep_that_begins_during_a_flood_fires_with_the_next_batch() -> None:
    f = Fixture(automatic=False)
    for _ in range(2_000):
        f.put(1, f.timer_of("mail", TimerKind.START))
    f.service.start()
    await until(lambda: len(f.in_flight) > 0)
    f.set(f.clock_ms(), sleep := f.timer_of("shop", TimerKind.SLEEP))
    f.apply()
    await until(lambda: len(f.in_flight) > 0)
    assert sleep in [command.timer for command, _ in f.in_flight]


async def test_a_new_sleep_does_not_wait_until_the_flood_has_been_read() -> None:
    f = Fixture()
    for _ in range(100):
        f.put(1, f.timer_of("mail", TimerKind.START))
    queues = TimerQueues(f.storage, in_memory=64)
    queues.read(1_000)
    f.put(1_000, sleep := f.timer_of("shop", TimerKind.SLEEP))
    queues.add(1_000, sleep)
    assert sleep in [key[8:] for key in queues.take_due(1_000, cleanup=False)][:2]


async def test_late_cleanup_is_not_starved_by_other_due_timers() -> None:
    f = Fixture(automatic=False)
    f.put(1, late := purge(1))
    for _ in range(2 * FIRED_AT_ONCE):
        f.put(2, f.timer_of("mail", TimerKind.START))
    f.service.start()
    await until(lambda: len(f.in_flight) > 0)
    assert late in [command.timer for command, _ in f.in_flight]


@pytest.mark.parametrize("seed", range(40))
async def test_no_timer_is_lost_or_early_and_each_services_delayed_calls_keep_their_order(seed: int) -> None:
    """Timers are added, read and taken in any order, with little memory, while some lose their invocation."""
    f, rng, now = Fixture(), random.Random(seed), 100_000
    queues = TimerQueues(f.storage, in_memory=rng.choice((4, 16, 64)))
    last_start: dict[str, int] = {}

    def take(count: int, cleanup: bool) -> None:
        for _, key in zip(range(count), queues.take_due(now, cleanup=cleanup), strict=False):
            assert due_ms_of(key) <= now
            f.storage.delete(TIMERS, b"", key)
            if key[8] == TimerKind.START:
                assert due_ms_of(key) >= last_start.get(f.services[key[8:]], 0)
                last_start[f.services[key[8:]]] = due_ms_of(key)

    for _ in range(300):
        for _ in range(rng.choice((0, 1, 1, 8))):
            kind = rng.choice((TimerKind.START, TimerKind.SLEEP, TimerKind.PURGE))
            made, due = f.timer_of(rng.choice("aaaabbc"), kind), now + rng.randrange(rng.choice((9, 3 * READ_AHEAD_MS)))
            f.put(due, made)
            queues.add(due, made)
        if f.services and (made := rng.choice(list(f.services)))[0] != TimerKind.START:
            f.storage.delete(t.INVOCATIONS, b"", t.sortable_id(made[1:-4]))
        if rng.random() < 0.5:
            queues.read(now)
        take(rng.randrange(5), cleanup=rng.random() < 0.3)
        now += rng.choice((0, 1, 50, 2_000))
    now += 3 * READ_AHEAD_MS
    while len(queues) or queues.next_read_ms() is not None:
        queues.read(now)
        take(9, cleanup=False)
        take(9, cleanup=True)
    assert not f.left()


async def test_namespaces_take_turns_across_batches_however_many_services_they_have() -> None:
    f = Fixture()
    for number in range(100):
        f.put(1_000, f.timer_of(qualify("staging", f"s{number}"), TimerKind.SLEEP))
    quiet = {f.timer_of("shop", TimerKind.SLEEP) for _ in range(10)}
    for each in quiet:
        f.put(1_001, each)
    queues = TimerQueues(f.storage, IN_MEMORY)
    read_all(queues, 1_001)
    taken = [next(queues.take_due(1_001, cleanup=False)) for _ in range(10)] + [*queues.take_due(1_001, cleanup=False)]
    assert {key[8:] for key in taken[1:20:2]} == quiet
    assert len(taken) == 110
