"""OpenTelemetry: one span per invocation and per execution of a step, in the caller's trace, despite replays."""

from __future__ import annotations

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from holdfast import Context, Service, TerminalError
from holdfast.telemetry import SilentOnReplay
from holdfast.testing import Engine

shop = Service("shop")
tracer = trace.get_tracer("tests")
exporter = InMemorySpanExporter()


def charge(cents: int) -> int:
    with tracer.start_as_current_span("ask the bank"):
        return cents


def refuse() -> None:
    raise TerminalError("no")


@shop.handler
async def pay(ctx: Context, cents: int) -> int:
    return await ctx.run(charge, cents)


@shop.handler
async def order(ctx: Context, cents: int) -> int:
    with tracer.start_as_current_span("all of it"):
        await ctx.sleep(60)
        paid = await ctx.call(pay, cents)
        with tracer.start_as_current_span("the end of it"):
            await ctx.sleep(60)
    return paid


@shop.handler
def plain(ctx: Context) -> None:
    ctx.sleep(1).result()
    ctx.run(refuse).result()


@pytest.fixture(scope="module", autouse=True)
def provider():
    """Install a tracer provider for this module. `set_tracer_provider` can't be undone, so later tests would trace."""
    provider = TracerProvider()
    provider.add_span_processor(SilentOnReplay(SimpleSpanProcessor(exporter)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trace, "_TRACER_PROVIDER", provider)
        yield


@pytest.fixture(autouse=True)
def no_spans() -> None:
    exporter.clear()


def tree() -> list[str]:
    """Return the path from the root to each finished span."""
    found = {span.context.span_id: span for span in exporter.get_finished_spans()}

    def path(span: ReadableSpan) -> str:
        parent = found.get(span.parent.span_id) if span.parent is not None else None
        return span.name if parent is None else f"{path(parent)} > {span.name}"

    assert len({span.context.trace_id for span in found.values()}) == 1
    return sorted(map(path, found.values()))


@pytest.mark.parametrize("crash_rate", [0.0, 1.0])
async def test_trace_is_complete_and_has_no_duplicates(crash_rate: float, caplog: pytest.LogCaptureFixture) -> None:
    async with Engine([shop], crash_rate=crash_rate) as engine:
        with tracer.start_as_current_span("request"):
            assert await engine.call(order, 5) == 5
    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]
    step = "request > shop/order > shop/pay > run charge"
    runs = 2 if crash_rate else 1  # The step ran twice, so it has two spans.
    assert tree() == sorted(
        [
            "request",
            "request > shop/order",
            "request > shop/order > all of it",
            "request > shop/order > the end of it",  # Its parent was recreated by a replay, and is not exported.
            "request > shop/order > shop/pay",
            *[step] * runs,
            *[f"{step} > ask the bank"] * runs,
        ]
    )


async def test_errors_are_marked_and_durations_are_those_of_the_invocation() -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError):
            await engine.call(plain)
    assert tree() == ["shop/plain", "shop/plain > run refuse"]
    for span in exporter.get_finished_spans():
        assert span.status.status_code is trace.StatusCode.ERROR
        assert span.start_time is not None
        assert span.end_time is not None
        assert span.start_time <= span.end_time
