"""A leader on a node that has just started runs nothing until the node has loaded the catalog."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from holdfast_partition_processor.model.command import SetPartitionPaused
from tests.partition_processor.leader.fakes import invocation_id, invoke
from tests.partition_processor.leader.fixture import Fixture, leading
from tests.partition_processor.leader.test_pause import apply
from tests.waiting import until


class Starting(Fixture):
    def when_loaded(self, done: Callable[[], None]) -> None:
        self.load_catalog = done


async def restarted() -> Starting:
    """Return a new leader with a running invocation, one that is due, and one that it has accepted itself."""
    before = leading()
    await apply(before, invoke(1), replace(invoke(2), execute_at_ms=2_000))
    f = Starting(entries=list(before.log.entries))
    f.now_ms = 5_000
    f.log.run()
    await f.commit()
    await apply(f, invoke(3))
    return f


async def test_attempts_and_timers_wait_for_the_catalog() -> None:
    f = await restarted()
    await apply(f, SetPartitionPaused(True), SetPartitionPaused(False))
    await asyncio.sleep(0.02)
    await f.commit()
    accepted = f.processor.counts.accepted
    assert (f.started(), f.processor.invocation(invocation_id(2)).has_started) == ([], False)
    f.load_catalog()
    await until(lambda: f.processor.counts.accepted > accepted)
    await f.commit()
    assert sorted(f.started()) == [invocation_id(number) for number in (1, 2, 3)]


async def test_the_catalog_does_not_end_a_pause() -> None:
    f = await restarted()
    await apply(f, SetPartitionPaused(True))
    f.load_catalog()
    await asyncio.sleep(0.02)
    await f.commit()
    assert (f.started(), f.processor.invocation(invocation_id(2)).has_started) == ([], False)
