"""Fragments between a real node and a worker."""

import asyncio

import pytest

from holdfast import Client, Context, Service
from holdfast_proto.sessions.session import MIB
from holdfast_proto.sessions.session_fragments import Fragmenter
from tests.cluster.workers.helpers import worker
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.discards_work]


@pytest.mark.parametrize("receipts", ["are late", "never come"])
async def test_a_stopping_worker_delivers_its_last_result(real, key, monkeypatch, receipts):
    service, withheld, on_receipts = Service(f"s{key}"), [], Fragmenter.on_receipts
    monkeypatch.setattr(Fragmenter, "on_receipts", lambda *arguments: withheld.append(arguments))
    monkeypatch.setattr("holdfast._serving.worker.connector.ACKNOWLEDGE_SECONDS_MAX", 0)
    monkeypatch.setattr("holdfast._serving.sessions.session_host.CLOSE_SECONDS_MAX", 10)
    monkeypatch.setattr("holdfast_proto.sessions.session_fragments.STUCK_SECONDS", 60 if receipts == "are late" else 0)

    @service.handler
    async def echo(ctx: Context, text: str) -> str:
        return text

    async with Client(real.address) as client:
        async with worker(real, key, service) as endpoint:
            handle = await client.send(echo, "x" * 2 * MIB)
            await until(lambda: withheld)
            if receipts == "are late":
                assert not await endpoint._servicer._is_drained()
                monkeypatch.setattr(Fragmenter, "on_receipts", on_receipts)
                for arguments in withheld:
                    on_receipts(*arguments)
        assert len(await asyncio.wait_for(handle.result(), 30)) == 2 * MIB
