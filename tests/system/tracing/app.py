"""An app that is instrumented with OpenTelemetry's own packages."""

from __future__ import annotations

import os
import time
from pathlib import Path

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, serve

shop = Service("shop")
stock = VirtualObject("stock")


def charge(cents: int) -> int:
    with trace.get_tracer("bank").start_as_current_span("ask the bank"):
        return cents


def wait_for(file: str) -> None:
    Path(f"{file}.awaited").touch()
    while not Path(file).exists():
        time.sleep(0.02)


@shop.handler
async def order(ctx: Context, cents: int) -> int:
    paid = await ctx.run(charge, cents)
    return paid + await ctx.call(take["apples"], 1)


@stock.handler
async def take(ctx: ObjectContext, count: int) -> int:
    return count


@shop.handler
async def refuse(ctx: Context) -> None:
    raise TerminalError("no", code=418)


@shop.handler
def flaky(ctx: Context, name: str) -> None:
    file = Path(os.environ["PLACE"], name)
    if not file.exists():
        file.touch()
        raise RuntimeError("not yet")


@shop.handler
async def patient(ctx: Context, name: str) -> str:
    await ctx.run(charge, 1)
    await ctx.run(wait_for, os.path.join(os.environ["PLACE"], name))
    return name


@shop.handler
async def count_down(ctx: Context, left: int) -> int:
    await ctx.run(charge, left)
    if left:
        await ctx.checkpoint(left - 1)
    return left


def take_payment(cents: int) -> int:
    time.sleep(0.04)
    return cents


def send_mail() -> None:
    time.sleep(0.025)


@stock.handler
async def reserve(ctx: ObjectContext, count: int) -> None:
    await ctx.run(find_on_shelf)
    ctx.set("reserved", count)


def find_on_shelf() -> None:
    time.sleep(0.03)


@shop.handler
async def checkout(ctx: Context, cents: int) -> None:
    """The workflow shown in the docs' picture. Its first attempt fails."""
    await ctx.call(reserve["kettle"], 1)
    await ctx.run(take_payment, cents)
    if ctx.attempt == 1:
        raise ConnectionError("no mail server")
    await ctx.run(send_mail)


if __name__ == "__main__":
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    serve([shop, stock])
