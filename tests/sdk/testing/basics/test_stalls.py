"""What a process does before it may be silent, and after it was frozen."""

from __future__ import annotations

import asyncio

import pytest

from holdfast._handler.steps.attempt.start_gate import StartGate
from holdfast._handler.steps.process import stalls
from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from tests.sdk.testing.gated_steps import Gate, interrupt, serving, start
from tests.sdk.testing.step_tools import pass_time, submit
from tests.waiting import until


def thaw(engine: Engine, frozen_seconds: float) -> None:
    """Move the last tick into the past."""
    watched = engine._driver.app.steps.stalls
    watched._tick()
    watched._timer.cancel()
    watched._ticked_at -= frozen_seconds
    watched.clear_until -= frozen_seconds


async def test_a_silence_is_announced_before_the_function_is_called_and_ends_with_the_step(monkeypatch) -> None:
    monkeypatch.setattr(stalls, "TICK_SECONDS", 0.01)
    announced = []
    service, do = serving(lambda: str(announced[0]), {"timeout": 90})
    async with Engine([service]) as engine:
        engine._driver.app.steps.stalls.watch(announced.append)
        assert await engine.call(do) == "90000"
        await until(lambda: announced[-1] == 0)
        engine._driver.app.steps.stalls.close()


@pytest.mark.parametrize("kind", ["waits", "blocks"])
@pytest.mark.parametrize("options", [{}, {"timeout": 60}])
@pytest.mark.parametrize("is_given_up", [False, True])
async def test_after_a_stall_no_step_begins_before_the_unread_frames_are_read(
    kind, options, is_given_up, monkeypatch
) -> None:
    """The permission to start is the first thing that the process reads, and the end of the attempt the second."""
    gate, decided, answered = Gate(), StartGate.start_decided, []
    service, do = serving(getattr(gate, kind), {"at_most_once": True, **options})
    monkeypatch.setattr(stalls, "CATCH_UP_SECONDS", 1000 if is_given_up else 0.01)

    def decide_after_a_stall(steps, answer):
        thaw(engine, 60)
        answered.append(answer)
        return decided(steps, answer)

    monkeypatch.setattr(StartGate, "start_decided", decide_after_a_stall)
    gate.open.set()
    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await until(lambda: answered)
        if is_given_up:
            await asyncio.sleep(0.02)
            submit(engine, c.Kill, handle.id)
            await until(lambda: not engine._driver.app.steps.running)
        else:
            await until(lambda: gate.ended)
        assert gate.started == (not is_given_up)


async def test_the_time_in_which_a_process_was_frozen_counts_towards_the_expiry_of_its_steps(monkeypatch) -> None:
    gate = Gate()
    service, do = serving(gate.waits)
    async with Engine([service], replay="never") as engine:
        await start(engine, do, gate)
        monkeypatch.setattr(engine._driver.app, "open", lambda address, user: user.lost(503, "no worker"))
        thaw(engine, 600)
        await interrupt(engine, "session")
        await pass_time(engine, 9)
        assert gate.stopped == 0
        await pass_time(engine, 2)
        await until(lambda: gate.stopped == 1)
