"""A paused partition applies commands, but its leader starts no attempt and fires no timer."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from holdfast_partition_processor.model.cluster.pause import mark_paused
from holdfast_partition_processor.model.command import Command, Kill, SetPartitionPaused
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.tables.memory_store import MemoryStore
from tests.partition_processor.leader.fakes import invocation_id, invoke, loop_iterations
from tests.partition_processor.leader.fixture import Fixture, leading
from tests.waiting import until


async def apply(f: Fixture, *commands: Command) -> None:
    for command in commands:
        f.processor.submit(command)
    await f.commit()
    await loop_iterations()


async def test_calls_accepted_during_a_pause_start_once_on_resume() -> None:
    f = leading()
    await apply(f, SetPartitionPaused(True), invoke(1), invoke(2), Kill(invocation_id(2)))
    assert f.started() == []
    await apply(f, SetPartitionPaused(False), SetPartitionPaused(False), invoke(3))
    assert sorted(f.started()) == [invocation_id(1), invocation_id(3)]


async def test_a_resume_followed_by_a_pause_in_one_entry_starts_nothing() -> None:
    f = leading()
    await apply(f, SetPartitionPaused(True), invoke(1))
    await apply(f, SetPartitionPaused(False), SetPartitionPaused(True))
    assert f.started() == []


async def test_the_next_leader_stays_paused_and_does_not_restart_running_invocations() -> None:
    first = leading()
    await apply(first, invoke(1), SetPartitionPaused(True))
    second = Fixture(entries=list(first.log.entries))
    second.log.run()
    await second.commit()
    assert (second.processor.is_leading, second.started()) == (True, [])
    await apply(second, SetPartitionPaused(False))
    assert second.started() == [invocation_id(1)]


async def test_tables_marked_offline_fire_due_timers_only_after_resume() -> None:
    store = MemoryStore()
    mark_paused(store, 500)
    f = leading(store)
    await apply(f, replace(invoke(1), execute_at_ms=1_001))
    f.now_ms = 5_000
    await apply(f, replace(invoke(2), execute_at_ms=10**9))
    accepted = f.processor.counts.accepted
    await asyncio.sleep(0.02)
    assert (f.processor.counts.accepted, f.processor.paused_since_ms) == (accepted, 500)
    assert f.processor.invocation(invocation_id(1)).status is Status.SCHEDULED

    await apply(f, SetPartitionPaused(False))
    await until(lambda: f.processor.counts.accepted == accepted + 2)
    await f.commit()
    assert (f.started(), f.processor.paused_since_ms) == ([invocation_id(1)], None)
