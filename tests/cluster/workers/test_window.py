"""A real node reports its reads to a worker, and what a crash must not lose passes the worker's window."""

import asyncio

import pytest

from holdfast import Client, Context, RetryPolicy, Service
from holdfast_proto.sessions.read_window import ReadWindow
from tests.cluster.workers.helpers import check_reads_are_reported, labelled, worker

pytestmark = [pytest.mark.slow, pytest.mark.discards_work]


async def test_a_node_reports_its_reads_without_waiting_for_frames(real, key):
    async with worker(real, key, labelled(f"s{key}", "a")) as endpoint:
        await check_reads_are_reported(endpoint)


async def test_a_worker_that_does_not_ask_gets_no_report(real, key, monkeypatch):
    reports = []
    monkeypatch.setattr("holdfast_proto.features.workers.WINDOW_METADATA", "holdfast-unknown")
    monkeypatch.setattr(ReadWindow, "on_report", lambda _, count, now: reports.append(count))
    async with worker(real, key, labelled(f"s{key}", "a")), Client(real.address) as client:
        assert [await client.call_by_name(f"s{key}", "who") for _ in range(3)] == ["a"] * 3
    assert reports == []


@pytest.mark.parametrize("options", [{"at_most_once": True}, {"retry": RetryPolicy(max_attempts=1)}], ids=str)
async def test_the_result_of_a_step_that_can_not_run_again_passes_and_so_does_a_drain(real, key, monkeypatch, options):
    service, recorded = Service(f"s{key}"), asyncio.Event()

    async def pay() -> str:
        monkeypatch.setattr("holdfast_proto.sessions.grpc_wire.HOLD_SECONDS_MAX", 3_600)
        monkeypatch.setattr(ReadWindow, "is_full", lambda _, now: True)
        return "paid"

    @service.handler
    async def order(ctx: Context) -> str:
        receipt = await ctx.step(**options)(pay)
        recorded.set()
        return receipt

    async with Client(real.address) as client:
        async with worker(real, key, service) as endpoint:
            handle = await client.send(order)
            await asyncio.wait_for(recorded.wait(), 30)
            await asyncio.sleep(0.01)
            assert [session.is_gathering for session in endpoint._servicer._sessions] == [True]
        assert await handle.result() == "paid"
