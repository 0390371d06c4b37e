"""A plain ``def`` tool stops like a ``def`` step: its thread is awaited, and its success counts."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from holdfast import Cancelled, Context, RetryPolicy, Service, TerminalError, step_cancelled
from holdfast._handler.steps.process.function_calls import FUNCTION_CALLS
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine
from tests.agents.test_tool_retries import Deps, langchain, openai_agents, pydantic_ai, with_tools
from tests.waiting import until

pytestmark = pytest.mark.slow
FRAMEWORKS = pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])


@pytest.fixture(autouse=True)
def _wait_for_stopping_steps(monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)


async def ledger_of(run, *, polls, cancels, seconds=0.05, **options):
    """Let the first booking last until it is asked to stop. Only with ``polls`` does it learn of that."""
    from openai import AsyncOpenAI

    service, ledger, has_begun, may_end = Service("trips"), [], threading.Event(), threading.Event()

    def book(deps: Deps) -> str:
        if not has_begun.is_set():
            has_begun.set()
            while not (step_cancelled() if polls else FUNCTION_CALLS.get().is_asked_to_stop):
                threading.Event().wait(0.005)
            may_end.wait(60)
            threading.Event().wait(seconds)  # A retry or a cleanup that did not wait would begin now.
        ledger.append("booked")
        return "booked"

    @service.handler
    async def plan(ctx: Context) -> None:
        try:
            await run(client, book, Deps(), **options)
        except Cancelled:
            await ctx.run(ledger.append, "released")

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("publish", {})])) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine, asyncio.timeout(60):
            sent = await engine.send(plan)
            await until(has_begun.is_set)
            if cancels:
                await sent.cancel()
            may_end.set()
            await sent.result()
    return ledger


@FRAMEWORKS
@pytest.mark.parametrize(("polls", "bookings"), [(False, 1), (True, 2)])
async def test_a_tool_that_has_timed_out_runs_again_only_if_it_was_cut_short(run, polls, bookings):
    assert await ledger_of(run, polls=polls, cancels=False, tool_timeout=0.5) == ["booked"] * bookings


@FRAMEWORKS
async def test_cleanup_follows_the_thread_of_a_cancelled_tool(run):
    assert await ledger_of(run, polls=True, cancels=True) == ["booked", "released"]


@FRAMEWORKS
async def test_cleanup_follows_a_cancelled_tool_that_then_passes_its_timeout(run):
    ledger = await ledger_of(run, polls=False, cancels=True, seconds=1.5, tool_timeout=1)
    assert ledger == ["booked", "released"]


@FRAMEWORKS
async def test_a_shield_of_the_handler_keeps_a_cancellation_from_a_tool(run):
    from openai import AsyncOpenAI

    service, ledger, may_end = Service("trips"), [], threading.Event()

    def book(deps: Deps) -> str:
        ledger.append("began")
        may_end.wait(60)
        ledger.append("stopped" if step_cancelled() else "booked")
        return "booked"

    @service.handler
    async def plan(ctx: Context) -> None:
        booking = asyncio.create_task(run(client, book, Deps()))
        try:
            await asyncio.shield(booking)
        except Cancelled:
            await ctx.run(lambda: may_end.set())
            await booking

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("publish", {})])) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine, asyncio.timeout(30):
            sent = await engine.send(plan)
            await until(lambda: ledger)
            await sent.cancel()
            await sent.result()
    assert ledger == ["began", "booked"]


@pytest.mark.parametrize("loop", [asyncio, uvloop], ids=["asyncio", "uvloop"])
def test_the_late_success_of_a_graphs_task_counts_whoever_has_started_the_loop(loop):
    from langgraph.func import entrypoint, task

    from holdfast.agents.langgraph import durable

    service, ledger = Service("orders"), []

    @task
    def charge() -> str:
        while not ledger and not FUNCTION_CALLS.get().is_asked_to_stop:
            time.sleep(0.005)
        time.sleep(0.05)  # A retry that did not wait would begin now.
        ledger.append("charged")
        return "paid"

    @entrypoint()
    async def flow(order: str) -> str:
        return await charge()

    @service.handler
    async def order(ctx: Context) -> str:
        # After a stall, an execution may time out before it has called the task, so the attempts are not limited.
        return await durable(flow, model_timeout=0.3, model_retry=RetryPolicy(0.01)).ainvoke("o1")

    async def main() -> str:
        async with Engine([service], replay="never") as engine:
            return await engine.call(order)

    assert (loop.run(main()), ledger) == ("paid", ["charged"])


@pytest.mark.parametrize("loop", [asyncio, uvloop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("wrap", [lambda call: call, asyncio.create_task], ids=["awaited", "in a task"])
def test_an_async_tool_is_cancelled_while_its_own_thread_runs(loop, wrap, monkeypatch):
    from openai import AsyncOpenAI

    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)
    monkeypatch.setattr("holdfast._handler.steps.process.present_wait.CLEANUP_DELAY_SECONDS", 0)
    service, has_begun, may_end, ledger = Service("trips"), threading.Event(), threading.Event(), []

    async def publish() -> str:
        try:
            await wrap(asyncio.to_thread(lambda: has_begun.set() or ledger.append(may_end.wait(30))))
        finally:
            may_end.set()
        return "done"

    @service.handler
    async def plan(ctx: Context) -> None:
        await with_tools(clients[0], [publish], Deps())

    async def main() -> None:
        clients.append(AsyncOpenAI(base_url=server.url, api_key="none"))
        async with clients[0], Engine([service], replay="never") as engine:
            sent = await engine.send(plan)
            await until(has_begun.is_set)
            await sent.cancel()
            with pytest.raises(TerminalError):
                await sent.result()

    clients = []
    with ScriptedModel(lambda request: Reply(calls=[("publish", {})])) as server, ThreadPoolExecutor() as thread:
        thread.submit(loop.run, main()).result()  # No frame of that thread is the user's.
    assert ledger == [True]
