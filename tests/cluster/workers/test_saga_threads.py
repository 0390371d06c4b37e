"""A retry does not take a saga away from the process in which its timed-out thread may still act."""

import asyncio
import threading

import pytest

from holdfast import Client, Context, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.steps.attempt import saga_threads
from holdfast._handler.steps.process import retry_rules
from tests.cluster.workers.helpers import soon, worker
from tests.cluster.workers.test_moves import node  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.discards_work]


@pytest.mark.parametrize("case", ["unchanged", "changed", "endless"])
async def test_a_retry_with_mutable_data_stays_with_the_thread_of_its_saga(node, monkeypatch, case):
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MAX", 0.01)
    if case == "endless":
        monkeypatch.setattr(saga_threads, "THREAD_WAIT_SECONDS_MAX", 0.5)
    shop, may_end, ledger, starts = Service(case, retry=RetryPolicy(0.01)), threading.Event(), [], []

    def charge(order: dict) -> None:
        order["cents"] //= 1 if case == "unchanged" else 10
        ledger.append(order["cents"])
        if len(ledger) == 1:
            may_end.wait(120)
            ledger.append("late charge")

    def pack(items: list) -> None:
        ledger.append("pack")
        raise ConnectionError if ledger.count("pack") == 1 else TerminalError("sold out")

    @shop.handler
    async def order(ctx: Context) -> None:
        starts.append(1)
        async with saga(ctx) as steps:
            steps.undo(ledger.append, "refund")
            await ctx.step(timeout=0.2)(charge, {"cents": 100})
            await ctx.run(pack, [])

    async with worker(node, f"{case}-1", shop), Client(node.address) as client:
        sent, wait = await client.send(order), "has changed" if case == "changed" else "a saga waits"
        try:
            await soon(lambda: wait in node.done("invocations", "why", sent.id), "it waits for the thread")
            assert (len(starts) > 1) == (case == "endless")
        finally:
            may_end.set()
        with pytest.raises(TerminalError, match="sold out"):
            await asyncio.wait_for(sent.result(), 30)
    assert ledger.index("late charge") < ledger.index("refund")
    assert {each for each in ledger if isinstance(each, int)} == {100 if case == "unchanged" else 10}
