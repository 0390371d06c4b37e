"""Unnamed limits that one invocation creates at one place, each for a single step, count as one limit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from holdfast import Context, Limit, Service
from holdfast._handler.steps.process.execution import Execution
from holdfast.testing import Engine

OF_THE_MODULE = [Limit(1) for _ in range(4)]


async def most_at_once(
    limits: Callable[[], Iterable[Limit]], expected: int, *, calls: int = 1, is_def: bool = False
) -> int:
    """Run one step for each limit. No step ends before ``expected`` have run at once."""
    service, reached = Service("work"), asyncio.Event()
    running = most = 0

    async def work() -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        if running >= expected:
            reached.set()
        await reached.wait()
        await asyncio.sleep(0.005)
        running -= 1

    async def on_loop(ctx: Context) -> None:
        await asyncio.gather(*(ctx.step(limit=limit)(work) for limit in limits()))

    def in_thread(ctx: Context) -> None:
        for future in [ctx.step(limit=limit)(work) for limit in limits()]:
            future.result()

    function: Any = in_thread if is_def else on_loop
    handler = service.handler(function)
    async with Engine([service]) as engine, asyncio.timeout(30):
        await asyncio.gather(*(engine.call(handler) for _ in range(calls)))
    return most


@pytest.mark.parametrize("is_def", [False, True])
@pytest.mark.parametrize("calls", [1, 3])
async def test_an_inline_limit_holds_for_each_invocation(calls: int, is_def: bool) -> None:
    assert await most_at_once(lambda: [Limit(2) for _ in range(24)], 2 * calls, calls=calls, is_def=is_def) == 2 * calls


async def test_only_a_shared_limit_can_make_the_worker_turn_other_invocations_away(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pools: list[Any] = []
    monkeypatch.setattr(Execution, "_wait_for", lambda _, pool: pools.append(pool))
    await most_at_once(lambda: [Limit(1) for _ in range(3)], 1)
    assert not pools
    await most_at_once(lambda: [OF_THE_MODULE[0]] * 3, 1)
    assert pools


DISTINCT: dict[str, Callable[[], Iterable[Limit]]] = {
    "two places": lambda: [each for _ in range(4) for each in (Limit(2), Limit(2))],
    "two sizes": lambda: [Limit(size) for size in (1, 3) * 4],
    "one for each host": lambda: [Limit(2) for _ in range(2)] * 4,
    "outside the handler": lambda: OF_THE_MODULE,
}


@pytest.mark.parametrize("name", DISTINCT)
async def test_limits_that_guard_different_things_stay_apart(name: str) -> None:
    assert await most_at_once(DISTINCT[name], 4) == 4


@pytest.mark.parametrize(
    ("limits", "at_once", "warnings"),
    [
        (lambda: {host: Limit(1) for host in "abc"}.values(), 1, 1),
        (lambda: reversed([Limit(1) for _ in "abc"]), 1, 1),
        (lambda: (Limit(1) for _ in "abc"), 1, 0),
        (lambda: [Limit(1, f"host:{host}") for host in "abc"], 3, 0),
        (lambda: [Limit(1) for _ in "abc"] * 2, 3, 0),
    ],
    ids=["beforehand", "used in reverse", "inline", "named", "two steps each"],
)
async def test_merging_limits_that_were_built_beforehand_gets_one_warning(
    limits: Callable[[], Iterable[Limit]], at_once: int, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    assert await most_at_once(limits, at_once) == at_once
    assert sum(__file__ in each and 'Limit(1, f"host:{host}")' in each for each in caplog.messages) == warnings
