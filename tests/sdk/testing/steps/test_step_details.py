"""A step's details are stored with its result, shown to operators, and ignored by replay."""

from __future__ import annotations

import pytest

from holdfast import TerminalError, UsageError, set_step_details
from holdfast.testing import Engine, HandlerFailed
from holdfast_cluster.admin.rest.insight import _entry
from holdfast_cluster.cli.invocations.timeline import show_detail
from tests.sdk.testing.gated_steps import Gate, interrupt, serving, start
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.sdk.testing.step_tools import detail_of


def details(engine: Engine, handle) -> list[dict[str, str]]:
    return [dict(entry.details) for entry in detail_of(engine, handle.id).journal if entry.details]


def ask() -> str:
    set_step_details(model="large", input_tokens=812, dropped="yes")
    set_step_details(cached=True, cost=0.5, dropped=None, long="é" * 500)
    return "answer"


@pytest.mark.parametrize("codec", [None, Scrambled()])
@pytest.mark.parametrize("replay", ["always", "never"])
async def test_details_are_stored_with_the_result(codec, replay) -> None:
    service, do = serving(ask)
    async with Engine([service], codec=codec, replay=replay) as engine:
        handle = await engine.send(do)
        assert await handle.result() == "answer"
        expected = {"model": "large", "input_tokens": "812", "cached": "true", "cost": "0.5", "long": "é" * 199 + "…"}
        assert details(engine, handle) == [expected]
        assert [_entry(entry).get("details") for entry in detail_of(engine, handle.id).journal][1:3] == [None, expected]


async def test_only_the_details_of_the_last_execution_are_stored_also_with_a_failure() -> None:
    runs = []

    async def fails() -> str:
        runs.append(1)
        set_step_details(**{f"run{len(runs)}": True})
        raise ConnectionError if len(runs) == 1 else TerminalError("refused")

    service, do = serving(fails)
    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        with pytest.raises(TerminalError, match="refused"):
            await handle.result()
        assert details(engine, handle) == [{"run2": "true"}]


async def test_details_follow_a_step_that_outlives_its_node() -> None:
    gate = Gate()

    async def long() -> str:
        set_step_details(before=1)
        await gate.waits()
        set_step_details(after=2)
        return "done"

    service, do = serving(long)
    async with Engine([service]) as engine:
        handle = await start(engine, do, gate)
        await interrupt(engine, "node")
        gate.open.set()
        await handle.result()
        assert details(engine, handle) == [{"before": "1", "after": "2"}]


async def test_the_command_line_shows_details_without_control_characters(capsys) -> None:
    service, do = serving(lambda: set_step_details(tool="search\x1b[2J\nmore", tokens=5) or "found")
    async with Engine([service]) as engine:
        handle = await engine.send(do)
        await handle.result()
        show_detail(detail_of(engine, handle.id))
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "tokens=5, tool=search" in line]
    assert "\x1b" not in line
    assert line.endswith('more] "found"')


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({"usage": {"input": 1}}, "usage is of type dict"),
        ({"cost": float("nan")}, "not a finite"),
        ({"x" * 65: 1}, "the limit is 64"),
        ({f"detail{number}": number for number in range(17)}, "17 details, the limit is 16"),
    ],
)
async def test_invalid_details_are_a_programming_error(given, problem) -> None:
    service, do = serving(lambda: set_step_details(**given))
    async with Engine([service]) as engine:
        with pytest.raises(HandlerFailed, match=problem):
            await engine.call(do)


def test_details_are_refused_outside_of_a_step() -> None:
    with pytest.raises(UsageError, match=r"is for functions passed to ctx\.run"):
        set_step_details(model="large")
