"""Attempts that arrive in one message advance together, and the command of a step waits for its result."""

import asyncio
from contextvars import ContextVar
from unittest.mock import Mock

import pytest

from holdfast import Context
from holdfast._handler.attempt.held_commands import HeldCommands
from holdfast._handler.runners.async_runner import AsyncRunner
from holdfast._serving.sessions.session import STAGED_ATTEMPTS_MAX
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk.bench import Bench
from tests.sdk.inline_handlers import service

USER: ContextVar[int] = ContextVar("user")


async def identity(number: int) -> int:
    return number


async def test_calls_of_one_message_have_their_own_task_loop_and_variables():
    tasks, outer = set(), asyncio.get_running_loop()

    async def handler(ctx: Context, number: int) -> int:
        USER.set(number)
        task = asyncio.current_task()
        tasks.add(task)
        await ctx.run(identity, number)
        assert asyncio.current_task() is task
        assert asyncio.get_running_loop() is task.get_loop()
        return USER.get()

    made, target = service(handler)
    bench, numbers = Bench([made]), range(2 * STAGED_ATTEMPTS_MAX + 1)
    calls = [bench.begin(target, number) for number in numbers]
    await bench.settle(*calls)
    assert [int(call.output) for call in calls] == list(numbers)
    assert len(tasks) == len(calls)
    assert asyncio.get_running_loop() is outer
    bench.close()


async def test_an_unexpected_error_ends_only_its_own_attempt(monkeypatch):
    async def handler(ctx: Context, number: int) -> int:
        return number

    def ended(runner, main):
        if main.result() == 1:
            raise OSError("unexpected")
        return original(runner, main)

    original = AsyncRunner._ended
    monkeypatch.setattr(AsyncRunner, "_ended", ended)
    made, target = service(handler)
    bench = Bench([made])
    calls = [bench.begin(target, number) for number in range(3)]
    await bench.settle(*calls)
    assert [call.output for call in calls] == [b"0", (M.ERROR, "OSError: unexpected"), b"2"]
    bench.close()


@pytest.mark.parametrize(("is_traced", "intervals"), [(False, 2), (True, 1)])
def test_a_held_command_is_released_at_the_end_of_its_last_interval(is_traced, intervals):
    timers = []
    loop = Mock(call_later=lambda _, *call: timers.append(call), call_soon=lambda callback, *args: callback(*args))
    held, slow, fast = HeldCommands(loop), Mock(), Mock()
    held.add(slow, is_traced)
    held.add(fast, is_traced)
    held.discard(fast)
    for _ in range(intervals):
        slow.send_held.assert_not_called()
        callback, *args = timers.pop()
        callback(*args)
    slow.send_held.assert_called_once()
    fast.send_held.assert_not_called()
    assert not timers
