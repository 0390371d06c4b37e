"""What operators see of a handler that goes on after its cancellation, and of signals that were never read."""

from __future__ import annotations

import pytest

from holdfast import Cancelled, Context, Service
from holdfast.testing import Engine
from holdfast_cluster.cli.invocations.commands import _info
from holdfast_partition_processor.machine.invocation import signals, update
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import detail_of, row_of

service = Service("batch")


@service.handler
async def stubborn(ctx: Context, is_first: bool = True) -> str:
    try:
        return await ctx.signal("go", str)
    except Cancelled:
        if not is_first:
            raise
        return await ctx.checkpoint(False)


def info_of(engine: Engine, invocation_id: str) -> str:
    return _info(detail_of(engine, invocation_id).invocation, int(engine.now.timestamp() * 1000))


def causes_of(engine: Engine, invocation_id: str) -> list[str]:
    explanation = explain_in(engine, invocation_id)
    return [cause.text for cause in explanation.invocations[0].causes]


async def test_a_handler_that_goes_on_is_shown_as_cancelled_until_it_ends() -> None:
    async with Engine([service]) as engine:
        sent = await engine.send(stubborn)
        await engine.settle()
        assert info_of(engine, sent.id) == "waits for signal 'go'"
        await engine.cancel(sent.id)
        await engine.advance(5)
        assert info_of(engine, sent.id).startswith("goes on 5")
        assert causes_of(engine, sent.id) == [
            "it was cancelled, and its handler has gone on",
            "it waits for the signal 'go'",
        ]
        await engine.signal(sent.id, "go", "on")
        assert await sent.result() == "on"
        assert info_of(engine, sent.id).startswith("succeeded after it was cancelled")
        assert causes_of(engine, sent.id) == []


async def test_signals_that_were_never_read_are_counted() -> None:
    async with Engine([service]) as engine:
        ends, never_starts = await engine.send(stubborn), await engine.send(stubborn, delay=60)
        await engine.settle()
        for sent in (ends, never_starts):
            await engine.signal(sent.id, "og", "misspelled")
            await engine.cancel(sent.id)
        await engine.settle()
        await engine.signal(ends.id, "og", "after the checkpoint")
        await engine.signal(ends.id, "go", "on")
        await ends.result()
        assert [row_of(engine, sent.id).unread_signals for sent in (ends, never_starts)] == [2, 1]
        assert "unread signals: 2" in info_of(engine, ends.id)


async def test_rows_of_an_earlier_format_record_neither(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicas of the previous release must find the same rows in their tables."""
    for module in (signals, update):
        monkeypatch.setattr(module, "SIGNAL_RECORDS_FORMAT", 1_000)
    async with Engine([service]) as engine:
        sent = await engine.send(stubborn)
        await engine.settle()
        await engine.signal(sent.id, "og", "misspelled")
        await engine.cancel(sent.id)
        await engine.signal(sent.id, "go", "on")
        await sent.result()
        row = row_of(engine, sent.id)
        assert (row.cancelled_ms, row.signals, row.unread_signals) == (0, 0, 0)
