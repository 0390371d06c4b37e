"""While the system refuses new threads, steps and handlers wait for one, and have not begun."""

from __future__ import annotations

import asyncio
import threading

import pytest

from holdfast import Context, RetryPolicy, Service
from holdfast._handler.capacity import threads
from holdfast._handler.capacity.permit_waiters import PermitWaiters
from holdfast._handler.capacity.threads import Job, WorkerThreads
from holdfast.testing import Engine
from tests.sdk.testing.step_tools import step_records
from tests.waiting import until


class System:
    """Lets the pools start only ``threads_left`` further threads."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, threads_left: int = 0) -> None:
        self.threads_left, self.refusals = threads_left, 0
        system = self

        class Thread(threading.Thread):
            def start(self) -> None:
                if not system.threads_left:
                    system.refusals += 1
                    raise RuntimeError("can't start new thread")
                system.threads_left -= 1
                super().start()

        monkeypatch.setattr(threads, "Thread", Thread)
        monkeypatch.setattr(threads, "START_RETRY_SECONDS", 0.01)


@pytest.mark.parametrize("timeout", [None, 60])
@pytest.mark.parametrize("options", [{"at_most_once": True}, {"retry": RetryPolicy(max_attempts=1)}])
async def test_a_step_keeps_its_only_attempt(monkeypatch, caplog, options, timeout) -> None:
    system, service = System(monkeypatch), Service("bank")

    @service.handler
    async def pay(ctx: Context) -> str:
        return await ctx.step(timeout=timeout, **options)(lambda: "paid")

    async with Engine([service]) as engine:
        handle = await engine.send(pay)
        await until(lambda: system.refusals >= 3)
        assert not step_records(engine)
        system.threads_left = 1
        assert await handle.result() == "paid"
    assert caplog.text.count("can't start new thread") == 1


async def test_a_def_handler_waits_for_its_thread(monkeypatch) -> None:
    system, service = System(monkeypatch), Service("bank")

    @service.handler
    def count(ctx: Context) -> int:
        return ctx.attempt

    async with Engine([service], replay="never") as engine:
        handle = await engine.send(count)
        await until(lambda: system.refusals >= 3)
        system.threads_left = 10
        assert await handle.result() == 1


async def test_the_existing_thread_serves_its_own_job_and_then_the_others(monkeypatch) -> None:
    System(monkeypatch, threads_left=1)
    pool, is_back, ended = WorkerThreads(asyncio.get_running_loop(), "test", 4), threading.Event(), []
    first = Job(print)
    pool.submit(first, lambda _: is_back.wait(), lambda: ended.append("first"))
    pool.step_aside(first, PermitWaiters())
    pool.submit(Job(print), lambda _: None, lambda: ended.append("second"))
    assert (pool.free, pool.waiting) == (0, 1)
    pool.come_back(first, is_back.set)
    await until(lambda: len(ended) == 2)
    assert ended == ["first", "second"]
    await until(lambda: pool.free == 4)
    pool.close()
