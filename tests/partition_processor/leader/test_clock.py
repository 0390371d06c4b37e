"""Durations stay correct when wall clocks differ or jump."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from holdfast_partition_processor.leader.timing.clock import PartitionClock, SteadyClock
from holdfast_partition_processor.model.command import HandlerType, Ingest, Invoke, Target
from tests.partition_processor.leader.fixture import Fixture, leading

HOUR = 3_600_000


class Machine:
    def __init__(self, wall_ms=10 * HOUR):
        self.wall_ms, self.elapsed_ms = wall_ms, 0.0
        self.clock_ms = SteadyClock(lambda: self.wall_ms, lambda: self.elapsed_ms)

    def wait(self, ms):
        self.wall_ms += ms
        self.elapsed_ms += ms


def test_a_wall_clock_that_is_an_hour_ahead_for_a_moment_changes_nothing():
    machine = Machine()
    started = machine.clock_ms()
    machine.wall_ms += HOUR
    assert machine.clock_ms() == started
    machine.wait(10_000)
    assert machine.clock_ms() - started in range(10_000, 10_101)
    machine.wall_ms -= HOUR
    machine.wait(10_000)
    assert machine.clock_ms() - started in range(20_000, 20_101)


def test_a_corrected_wall_clock_is_followed_gradually():
    for correction in (-60_000, 60_000):
        machine = Machine()
        machine.wall_ms += correction
        before = machine.clock_ms()
        for _ in range(200):
            machine.wait(HOUR // 30)
            now = machine.clock_ms()
            assert abs(now - before - HOUR // 30) <= HOUR // 30 // 100 + 1, "a duration is off by at most 1%"
            before = now
        assert machine.clock_ms() == machine.wall_ms


def test_a_new_leader_continues_the_previous_leaders_time():
    """The new leader's own clock is an hour behind or ahead."""
    for wrong in (-HOUR, HOUR):
        old, new = Machine(), Machine(10 * HOUR + wrong)
        clock_ms = PartitionClock(new.clock_ms)
        for _ in range(8):
            clock_ms.observe(old.clock_ms())
            old.wait(1_000)
            new.wait(1_000)
        clock_ms.lead(alone=False)
        assert abs(clock_ms() - old.clock_ms()) <= 1


@pytest.mark.parametrize("alone", [True, False])
@pytest.mark.parametrize("speed", [1.1, 3, 1_000])
@pytest.mark.parametrize(("passed", "expected"), [(HOUR, HOUR), (-HOUR, 0)])
def test_after_a_restart_the_wall_clock_measures_the_downtime_unless_it_went_back(alone, speed, passed, expected):
    """The log is replayed faster than it was written, so its timestamps are not the current time."""
    machine = Machine(10 * HOUR + passed)
    clock_ms = PartitionClock(machine.clock_ms)
    for number in range(-3_000, 0):
        clock_ms.observe(10 * HOUR + 10 * number)
        machine.wait(10 / speed)
    clock_ms.lead(alone)
    took = 30_000 / speed
    assert abs(clock_ms() - 10 * HOUR - expected - (took if passed > 0 else 0)) <= 100


def test_entries_delivered_late_after_a_full_restart_do_not_hide_the_downtime():
    """The tables' timestamp is known immediately, and those of later entries only once a leader is elected."""
    machine = Machine(11 * HOUR)
    clock_ms = PartitionClock(machine.clock_ms)
    clock_ms.observe(10 * HOUR)
    machine.wait(6_000)
    for number in range(1_200):  # the tables were 12 s behind
        clock_ms.observe(10 * HOUR + 10 * number)
    machine.wait(6_000)
    clock_ms.observe(10 * HOUR + 12_000)
    clock_ms.lead(alone=False)
    assert clock_ms() == 11 * HOUR + 12_000


async def test_a_delay_starts_when_the_leader_receives_the_command():
    f = leading()
    target = Target("greeter", "greet", None, HandlerType.SERVICE)
    late = f.now_ms - HOUR  # The time on the node that received the request.
    call = Invoke(bytes(24), target, b"", execute_at_ms=late + 5_000, delay_ms=5_000)
    f.processor.submit(call)
    f.processor.submit(Ingest(1, 1, call))
    await f.commit()
    first, second = f.log.commands()
    assert first == second.message
    assert (first.execute_at_ms, first.delay_ms) == (f.now_ms + 5_000, 0)


@pytest.mark.parametrize("is_deposed", [False, True])
async def test_an_elected_replica_leads_only_once_its_clock_is_checked(is_deposed):
    waiting = []
    f = Fixture(clock_check=SimpleNamespace(stepped_ms=0, when_checked=waiting.append))
    f.log.run()
    assert not f.processor.is_leading
    if is_deposed:
        f.log.depose()
        f.log.elect()  # The first entry of this term is not committed yet.
    waiting.pop()()
    assert f.processor.is_leading is not is_deposed


def test_reading_a_followers_clock_does_not_lose_the_leaders_time():
    clock_ms = PartitionClock(Machine(1_000 * HOUR).clock_ms)
    clock_ms.observe(1_001 * HOUR)
    clock_ms()
    clock_ms.lead(alone=False)
    assert clock_ms() == 1_001 * HOUR
