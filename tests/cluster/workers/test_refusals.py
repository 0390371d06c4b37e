"""What a refused command means for a real app: its concurrency, its shutdown, and each transport."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from unittest import mock
from uuid import uuid4

import pytest

from holdfast import Context, RetryPolicy, Service
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.journal.framing import HAND_BACK_SECONDS
from tests.cluster.workers.helpers import command, soon, worker
from tests.cluster.workers.test_capacity import Jobs, node, numbered, results, send, served  # noqa: F401
from tests.waiting import until

pytestmark = pytest.mark.discards_work
RETRY = RetryPolicy(initial_interval=0.2, factor=1, max_attempts=1_000)


class Orders(Jobs):
    """Jobs that first send to a service which is deployed later, and then charge a card."""

    def __init__(self, name: str = "") -> None:
        super().__init__(name)
        self.charges, self.mails = Counter(), Service(f"{self.name}mails")

        @self.mails.handler
        async def receipt(ctx: Context) -> None: ...

        @self.service.handler(retry=RETRY)
        async def checkout(ctx: Context, label: str) -> str:
            ctx.send(receipt)
            await ctx.run(self._charge, label)
            return await ctx.run(self._work, label)

        @self.service.handler(retry=RETRY)
        async def watch(ctx: Context, label: str) -> None:
            ctx.send(receipt)
            await ctx.run(self._watch)

    async def _watch(self) -> None:
        self.running += 1
        try:
            await asyncio.Event().wait()
        finally:
            self.running -= 1

    async def _charge(self, label: str) -> None:
        self.charges[label] += 1


async def refused(node, ids: list[str], times: int) -> None:  # noqa: F811
    query = f"SELECT min(retry_count) AS n FROM sys_invocation WHERE id IN ({', '.join(map(repr, ids))})"
    await soon(lambda: (node.json("sql", query)["rows"][0]["n"] or 0) >= times, f"{times} refusals of each")


@pytest.mark.parametrize(("transport", "most"), [("dialled", 1), ("asgi", 2)])
async def test_a_step_runs_once_or_over_http_at_most_twice(node, transport, most) -> None:  # noqa: F811
    orders = Orders()
    orders.let_end()
    async with served(node, transport, orders):
        ids = await send(node, orders, "checkout", "card")
        await refused(node, ids, 5)
        assert orders.charges == {"card": 1}
        async with worker(node, orders.mails.name, orders.mails):
            assert await results(node, ids) == ["card"]
    assert orders.charges["card"] <= most


async def test_the_advice_warns_of_the_steps_that_have_no_record(node) -> None:  # noqa: F811
    orders = Orders()
    async with served(node, "worker", orders):
        [invocation] = await send(node, orders, "checkout", "card")
        await refused(node, [invocation], 2)
        await soon(lambda: "without a record" in " ".join(node.done("invocations", "why", invocation).split()), "why")
        failure = node.json("sql", f"SELECT last_failure FROM sys_invocation WHERE id = '{invocation}'")["rows"][0]
    for reason, warns in ((failure["last_failure"], True), ("ValueError: no card", False)):
        trouble = describe(pb.Trouble(kind=pb.Trouble.FAILING, service="shop", handler="checkout", reason=reason))
        assert ("without a record" in trouble.remedy) == warns


async def test_retries_wait_for_the_concurrency_of_the_worker_that_has_their_results(node) -> None:  # noqa: F811
    first = Orders()
    second, labels = Orders(first.name), numbered(4)
    async with served(node, "worker", first, concurrency=1):
        ids = await send(node, first, "checkout", *labels)
        await refused(node, ids, 2)
        async with served(node, "worker", second), worker(node, first.mails.name, first.mails):
            await until(lambda: first.begun)
            await asyncio.sleep(2 * HAND_BACK_SECONDS)  # Any other attempt would go to the idle worker by now.
            first.let_end()
            second.let_end()
            assert await results(node, ids) == labels
    assert (first.charges + second.charges, first.most_running) == (Counter(labels), 1)


@pytest.mark.parametrize("handler", ["checkout", "watch"], ids=["a result", "a running step"])
async def test_what_is_kept_does_not_delay_the_shutdown(node, handler, caplog) -> None:  # noqa: F811
    orders, deadline = Orders(), 60
    async with worker(node, uuid4().hex, orders.service, shutdown_deadline=deadline):
        await refused(node, await send(node, orders, handler, "card"), 2)
        stopped = time.monotonic()
    assert time.monotonic() - stopped < deadline
    assert "cut off" not in caplog.text


@pytest.mark.parametrize("case", ["alone", "beside a hung thread"])
async def test_a_shutdown_cancels_a_running_coroutine_and_waits_for_its_cleanup(node, case, monkeypatch) -> None:  # noqa: F811
    orders, events = Orders(), []

    async def coroutine() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.5)
            events.append("unlocked")

    @orders.service.handler(retry=RetryPolicy(initial_interval=600, max_interval=600))
    async def lock(ctx: Context, label: str) -> None:
        ctx.send_by_name(orders.mails.name, "receipt")
        await ctx.run(coroutine)

    if "hung" in case:
        limit = mock.Mock(must_exit=True, hung={})
        monkeypatch.setattr(StepExecutor, "drain", lambda steps: setattr(steps, "hard_limit", limit))
    async with worker(node, uuid4().hex, orders.service, shutdown_deadline=60):
        await refused(node, await send(node, orders, "lock", "card"), 1)
        stopped = time.monotonic()
    assert events == ["unlocked"]
    assert time.monotonic() - stopped < 60


async def test_a_shutdown_does_not_let_a_thread_finish_whose_result_would_be_lost(node) -> None:  # noqa: F811
    orders, events, may_charge = Orders(), [], threading.Event()

    def charge() -> None:
        may_charge.wait(20)
        events.append("charged")

    @orders.service.handler(retry=RetryPolicy(initial_interval=600, max_interval=600))
    async def pay(ctx: Context, label: str) -> None:
        ctx.send_by_name(orders.mails.name, "receipt")
        await ctx.run(charge)

    try:
        async with worker(node, uuid4().hex, orders.service, shutdown_deadline=60):
            await refused(node, await send(node, orders, "pay", "card"), 1)
        assert events == []
    finally:
        may_charge.set()


async def test_a_resume_on_another_version_stops_the_running_step(node) -> None:  # noqa: F811
    old = Orders()
    new = Orders(old.name)
    async with worker(node, uuid4().hex, old.service):
        [invocation] = await send(node, old, "watch", "card")
        await refused(node, [invocation], 2)
        async with worker(node, uuid4().hex, new.service):
            await command(node, "invocations", "pause", invocation)
            query = f"SELECT status FROM sys_invocation WHERE id = '{invocation}'"
            await soon(lambda: node.json("sql", query)["rows"] == [{"status": "paused"}], "it is paused")
            assert old.running == 1
            await command(node, "invocations", "resume", invocation, "--on", "latest")
            await until(lambda: old.running == 0)
