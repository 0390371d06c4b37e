"""A repeated key starts nothing. If the input differs and the sender gets no error, the node warns."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator

import pytest

from holdfast import Context, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine
from holdfast_proto import ingress_pb2 as pb

orders, shop = Workflow("orders"), Service("shop")
WARNING = "with other input"


@orders.main
async def place(ctx: WorkflowContext, cents: int) -> int:
    return cents


@shop.handler
async def pay(ctx: Context, cents: int) -> int:
    return cents


@shop.handler
async def forward(ctx: Context, cents: int) -> int:
    return await ctx.call(place["o"], cents)


class Salted:
    def encode(self, data: bytes) -> bytes:
        return os.urandom(8) + data

    def decode(self, data: bytes) -> bytes:
        return data[8:]


async def test_a_second_send_of_a_workflow_is_reported_if_its_input_differs(caplog) -> None:
    async with Engine([orders]) as engine:
        for cents, warnings in ((1, 0), (1, 0), (2, 1)):
            run = await engine.send(place["o"], cents)
            assert (await run.result(), caplog.text.count(WARNING)) == (1, warnings)
        assert run.id in caplog.text


async def test_an_outbox_row_with_a_used_key_is_reported_if_its_input_differs(caplog) -> None:
    async def rows() -> AsyncIterator[pb.IngestBatch]:
        target = pb.Target(service="shop", handler="pay")
        for offset, body in enumerate((b"1", b"1", b"2")):
            record = pb.IngestRecord(offset=offset, target=target, body=body, idempotency_key="k")
            yield pb.IngestBatch(producer="outbox", records=[record])

    warnings: list[int] = []
    async with Engine([shop]) as engine:
        await engine._connection.ingest(rows, lambda *_: warnings.append(caplog.text.count(WARNING)))
        assert (await engine.attach(pay, idempotency_key="k"), warnings) == (1, [0, 0, 1])


async def test_a_sender_that_gets_an_error_causes_no_warning(caplog) -> None:
    async with Engine([orders, shop]) as engine:
        await engine.call(forward, 1, idempotency_key="k")
        with pytest.raises(IngressError):
            await engine.call(forward, 2, idempotency_key="k")
        with pytest.raises(TerminalError):
            await engine.call(forward, 2)
    assert WARNING not in caplog.text


async def test_encoded_input_is_not_compared(caplog) -> None:
    async with Engine([orders], codec=Salted()) as engine:
        for _ in range(2):
            await engine.send(place["o"], 1)
    assert WARNING not in caplog.text


async def test_warnings_are_limited_for_each_minute(caplog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_partition_processor.leader.lost_messages.WARNINGS_MAX", 2)
    async with Engine([orders]) as engine:
        for minute in (1, 2):
            for cents in range(5):
                await engine.send(place["o"], cents)
            assert (caplog.text.count(WARNING), caplog.text.count("not logged")) == (2 * minute, minute)
            await engine.advance("1m")
