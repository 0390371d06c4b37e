"""Replay issues the same commands for every asyncio feature, when suspended at each wait and from each prefix."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from holdfast import ObjectContext, TerminalError, VirtualObject
from holdfast._handler.attempt.attempt import Attempt
from holdfast.handler import Handler
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk import programs as p
from tests.sdk.driver import Driver, DriverStream, Entry, MakeDriver, Record, check_every_prefix, timeless
from tests.sdk.handler import asyncio_programs as more

CASES: list[tuple[Handler[..., Any], tuple[Any, ...], Any]] = [
    (p.greet, ("Ada",), "Hello Ada"),
    (p.steps, (1,), 2 + 6 + 12),
    (p.gathers, (4,), [0, 2, 4, 6, 20, 402]),
    (p.groups, (), [12, 4, 8, 100]),
    (p.timeouts, (), ["timeout", "in time", "wait_for", "10"]),
    (p.queues, (), [0, 2, 4, 6, 8]),
    (p.races, (), "fast"),
    (p.races_without_tasks, (), "fast"),
    (p.group_that_fails, (), "a b c d e f g h no 7"),
    (p.sends, (), "Hello two"),
    (p.late_await, (), 16),
    (p.awaits_approval, (), "yes no 418"),
    (p.plain, (2,), 4 + 6 + 40),
    (p.add["k"], (5,), 5),
    (p.plain_add["k"], (5,), 5),
    (p.shuffle["k"], (), ["a", "b", "raw", "{'x': 1}", "None", "b'\\x00\\xff'", "None", "[]"]),
    (p.run["one"], ("Durable",), "Durable by Ada"),
    (more.as_completed, (), [0, 1, 2, 3]),
    (more.semaphores, (6,), [0, 2, 4, 6, 8, 10]),
    (more.conditions, (), ["a 0", "b 3", "c 6"]),
    (more.shields, (), "42"),
    (more.waits_with_timeout, (), [2, 1, 1]),
    (more.nested, (), ["8", "outer", "in time"]),
    (more.generators, (), [0, 2, 4]),
    (more.contexts, (), ["ada ada", "bob bob", "nobody"]),
    (more.groups_of_errors, (), ["no 1", "no 3", "4"]),
    (more.detached, (), "[0, 2, 4]"),
]
SOME_STATE = (b"value", b"b", b"absent")
"""State names that the programs use, and one that they don't."""
IDS = [handler.name for handler, _, _ in CASES]


@pytest.mark.parametrize(("handler", "args", "expected"), CASES, ids=IDS)
@pytest.mark.parametrize("eager_state", [None, (), SOME_STATE], ids=["eager", "lazy", "chosen"])
async def test_replay_at_every_wait_produces_the_same_journal(
    make_driver: MakeDriver, handler: Handler[..., Any], args: tuple[Any, ...], expected: Any, eager_state: Any
) -> None:
    live = make_driver(p.things, p.counter, p.publish, more.more, eager_state=eager_state)
    replayed = make_driver(p.things, p.counter, p.publish, more.more, eager_state=eager_state, replay=True)

    assert await live.call(handler, *args) == expected
    assert await replayed.call(handler, *args) == expected

    if handler is p.queues:
        return  # This program has a race, and either winner may be recorded.
    journals = [
        [timeless(entry) for entry in next(iter(driver.records.values())).commands()] for driver in (live, replayed)
    ]
    assert journals[0] == journals[1]
    assert live.state == replayed.state


@pytest.mark.parametrize(("handler", "args", "expected"), CASES, ids=IDS)
async def test_replay_from_every_journal_prefix_issues_the_recorded_commands(
    make_driver: MakeDriver, handler: Handler[..., Any], args: tuple[Any, ...], expected: Any
) -> None:
    driver = make_driver(p.things, p.counter, p.publish, more.more)
    record = driver.begin(handler, *args)
    await driver.result(record)

    prefixes = await check_every_prefix(driver, record)

    assert prefixes == len(record.journal) > 1


class VaryingState(Driver):
    """A driver that sends a different part of the state with each attempt."""

    rng = Random(1)

    def attempt(self, record: Record, journal: list[Entry], stream: DriverStream) -> Attempt:
        self.eager_state = self.rng.choice(((), SOME_STATE, None))
        return super().attempt(record, journal, stream)


async def test_replay_is_independent_of_the_eager_state_sent() -> None:
    shelf = VirtualObject("shelf")

    @shelf.handler
    async def look(ctx: ObjectContext) -> list[Any]:
        seen: list[Any] = []
        for n in range(4):
            seen += [await ctx.get("value", int), await ctx.get("absent", int), await ctx.get("other", int)]
            seen.append(await ctx.keys())
            ctx.set("value", await ctx.run(p.double, n))
        return seen

    driver = VaryingState([shelf], replay=True)
    driver.state["shelf", "k"] = {b"value": b"7", b"other": b"8"}
    try:
        seen = await driver.call(look["k"])
    finally:
        driver.close()
    assert seen == [each for value in (7, 0, 2, 4) for each in (value, None, 8, ["other", "value"])]
    reads = {M(code) for code, _ in next(iter(driver.records.values())).commands() if "STATE" in M(code).name}
    assert reads >= {M.GET_LAZY_STATE, M.GET_EAGER_STATE, M.GET_LAZY_STATE_KEYS, M.GET_EAGER_STATE_KEYS}


async def test_random_numbers_and_time_are_the_same_in_each_attempt(make_driver: MakeDriver) -> None:
    live = make_driver(p.things)
    replayed = make_driver(p.things, replay=True)

    result = await live.call(p.values)

    assert result == await replayed.call(p.values)
    assert result[2:] == ["1", "v"]
    await check_every_prefix(live, next(iter(live.records.values())))


async def test_a_failed_saga_compensates_the_same_way_on_replay(make_driver: MakeDriver) -> None:
    for replay in (False, True):
        driver = make_driver(p.things, replay=replay)
        with pytest.raises(TerminalError, match="order 7: no 100") as error:
            await driver.call(p.saga, p.Order("7", 100))
        assert error.value.code == 402
        await check_every_prefix(driver, next(iter(driver.records.values())))
