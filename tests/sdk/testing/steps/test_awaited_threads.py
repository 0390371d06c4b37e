"""The threads that ``async def`` steps await come from the step pool."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from holdfast import Blob, Context, Service
from holdfast._handler.steps.process.awaited_threads import STEP_POOL
from holdfast.adapters import StepThreads
from holdfast.testing import Engine, _app
from holdfast_proto.system.asyncio_internals import custom_executor
from tests.waiting import until

SINGLE = StepThreads("single", 1)


@pytest.fixture(autouse=True)
def one_step_thread(monkeypatch) -> None:
    monkeypatch.setattr(_app, "THREADS_MAX", 1)


def thread_name() -> str:
    return threading.current_thread().name


async def run_steps(*functions) -> list:
    """Run parallel steps, each of which gets the process's step executor and its invocation's id."""
    service = Service("shop")

    @service.handler
    async def work(ctx: Context) -> list:
        return await asyncio.gather(*(ctx.run(each, engine._driver.app.steps, ctx.id) for each in functions))

    async with asyncio.timeout(20), Engine([service], replay="never") as engine:
        return await engine.call(work)


async def test_a_full_pool_leaves_the_parallelism_of_asyncio() -> None:
    everyone, threads = threading.Barrier(6), StepThreads("test")

    async def awaits(*_) -> int:
        return await threads.to_thread(everyone.wait)

    assert sorted(await run_steps(lambda *_: everyone.wait(), *[awaits] * 5)) == list(range(6))


async def test_nested_calls_do_not_wait_for_their_callers_thread_and_all_threads_end_with_the_pool() -> None:
    loop, used = asyncio.get_running_loop(), set()

    def descend(levels: int) -> None:
        used.add(threading.current_thread())
        if levels > 1:
            asyncio.run_coroutine_threadsafe(SINGLE.to_thread(descend, levels - 1), loop).result()

    async def step(*_) -> None:
        await SINGLE.to_thread(descend, 3)

    await run_steps(step, step, step)
    assert len(used) == 3
    await until(lambda: not any(each.is_alive() for each in used))


async def test_a_cancelled_call_is_withdrawn_or_abandoned() -> None:
    gate, calls = threading.Event(), []

    def hang() -> None:
        calls.append(1)
        gate.wait()

    async def step(executor, invocation_id) -> list[int]:
        abandoned, pool = executor.abandoned, executor.threads.part("single", 1)
        both = asyncio.gather(SINGLE.to_thread(hang), SINGLE.to_thread(hang), return_exceptions=True)
        await until(lambda: calls and pool.waiting)
        both.cancel()
        await asyncio.gather(both, return_exceptions=True)
        counts = [pool.waiting, len(abandoned.threads), abandoned.invocations]
        gate.set()
        await until(lambda: not abandoned.threads and invocation_id not in abandoned)
        return counts

    assert (await run_steps(step), calls) == ([[0, 1, 1]], [1])


async def test_only_the_calls_of_thread_pools_are_followed_and_each_once(monkeypatch) -> None:
    loop, turn = asyncio.get_running_loop(), Future()
    turn.set_running_or_notify_cancel()
    monkeypatch.setattr(socket, "getnameinfo", lambda *_: None)

    async def step(*_) -> int:
        waits = [
            loop.run_in_executor(pool, int),
            asyncio.wrap_future(pool.submit(int)),
            loop.run_in_executor(pool, socket.getnameinfo),
            asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop)),
            asyncio.wrap_future(turn),
        ]
        followed = len(STEP_POOL.get().awaited.open)
        turn.set_result(None)
        await asyncio.gather(*waits)
        return followed

    with ThreadPoolExecutor(1) as pool:
        assert await run_steps(step) == [2]


async def test_a_step_may_run_its_own_event_loop() -> None:
    [name] = await run_steps(lambda *_: asyncio.run(SINGLE.to_thread(thread_name)))
    assert name.startswith("asyncio")


async def test_blobs_use_step_threads_unless_the_application_has_set_an_executor(monkeypatch) -> None:
    monkeypatch.setattr(Blob, "put", lambda *_, **__: thread_name())

    async def step(*_) -> str:
        return await Blob.aput(b"")

    assert "step-blobs" in (await run_steps(step))[0]
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(200, "own"))
    assert await run_steps(step) == ["own_0"]


@pytest.mark.parametrize("module", ["asyncio", "uvloop"])
def test_a_loops_own_executor_is_told_from_the_applications(module) -> None:
    with asyncio.Runner(loop_factory=pytest.importorskip(module).new_event_loop) as runner:
        loop = runner.get_loop()
        assert custom_executor(loop) is None
        runner.run(asyncio.to_thread(thread_name))
        assert custom_executor(loop) is None
        loop.set_default_executor(ThreadPoolExecutor(200))
        assert custom_executor(loop) is not None
        loop.set_default_executor(ThreadPoolExecutor(initializer=thread_name))
        assert custom_executor(loop) is not None


EXITING = """
import threading
from holdfast import Service
from holdfast.adapters import StepThreads
from holdfast.testing import SyncEngine

service, began = Service("chats"), threading.Event()

def tool():
    began.set()
    threading.Event().wait()

@service.handler
async def turn(ctx) -> None:
    ctx.run(StepThreads("tools").to_thread, tool)
    await ctx.run(began.wait)

with SyncEngine([service], replay="never") as engine:
    engine.call(turn)
"""


@pytest.mark.slow
def test_the_exit_does_not_wait_for_a_call_that_its_run_has_left_behind():
    subprocess.run([sys.executable, "-c", EXITING], timeout=25, check=True)
