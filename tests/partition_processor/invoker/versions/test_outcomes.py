"""Successes that arrive in one flush are recorded once, with the same result as if each had been."""

import asyncio
from itertools import product
from types import SimpleNamespace

from holdfast_partition_processor.invoker.versions.outcomes import Outcomes
from holdfast_proto.sessions.session import Limits, Session

HANDLERS = [
    SimpleNamespace(
        service=SimpleNamespace(name="shop"), handler=SimpleNamespace(name=name), deployment=SimpleNamespace(id="v1")
    )
    for name in ("pay", "ship")
]


def catalog():
    return SimpleNamespace(deployments={"v1": None})


async def test_every_short_sequence_gives_the_same_streaks_in_one_turn_as_in_many():
    workers = [Session(Limits(0, 0), name) for name in "ab"]

    async def streaks_after(events, *, yields):
        outcomes = Outcomes()
        for kind, handler, worker in events:
            if kind == "success":
                outcomes.succeeded(handler, worker, catalog)
            elif kind == "failure":
                outcomes.failed(handler, worker, b"id", catalog)
            else:
                outcomes.forget("v1")
            if yields:
                await asyncio.sleep(0)
        return {
            (owner, key): (streak.succeeded_at is None, list(streak.failed_at))
            for owner, streaks in {**outcomes.of_versions, **outcomes.of_workers}.items()
            for key, streak in streaks.items()
        }

    for events in product([*product(("success", "failure"), HANDLERS, workers), ("removal", None, None)], repeat=3):
        assert await streaks_after(events, yields=False) == await streaks_after(events, yields=True), events


async def test_a_success_in_a_later_turn_has_a_later_time():
    outcomes, times = Outcomes(), []
    for _ in range(2):
        outcomes.succeeded(HANDLERS[0], None, catalog)
        times.append(outcomes.of_versions["v1"]["shop", "pay"].succeeded_at)
        await asyncio.sleep(0.01)
    assert times[0] < times[1]
