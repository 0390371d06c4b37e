"""The app that tests serve behind real nodes.

Handlers report to the test through files, which outlive their process. The steps of `job` and `once`, and the handlers
under limits, append lines to the file EFFECTS. Other handlers create files in the directory RUNS.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

from examples.podcast.outside import Effects
from holdfast import (
    Context,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    emit,
    serve,
)

EFFECTS = Path(os.environ.get("EFFECTS", os.devnull))
RUNS = Path(os.environ.get("RUNS", "."))
effects = Effects(EFFECTS)

greeter = Service("greeter", metadata={"team": "tests"})
counter = VirtualObject("counter")
desk = VirtualObject("desk")
publish = Workflow("publish")
line = VirtualObject("line")
letters = Service("letters")
mailbox = VirtualObject("mailbox")
job = Service("job")
once = Workflow("once")
worker = Service("worker")
couch = VirtualObject("couch")
free = Service("free")


@dataclass
class Line:
    sku: str
    count: int


@greeter.handler
async def greet(ctx: Context, name: str) -> str:
    """Say hello."""
    return f"Hello {name}"


@greeter.handler
async def welcome(ctx: Context, name: str = "you") -> str:
    return f"Welcome {name}"


@greeter.handler
async def headers(ctx: Context) -> dict[str, str]:
    return dict(ctx.headers)


@greeter.handler(metadata={"holdfast.headers": "Cookie"})
async def crumbs(ctx: Context) -> dict[str, str]:
    return dict(ctx.headers)


@greeter.handler
async def echo(ctx: Context, body: bytes) -> bytes:
    return body


@greeter.handler
async def signed(ctx: Context, name: str) -> bytes:
    """Return the raw request body, which a signature would cover."""
    return ctx.body


@greeter.handler
async def ping(ctx: Context) -> None: ...


@greeter.handler
async def price(ctx: Context, lines: list[Line], *, cents: int = 100) -> int:
    return sum(line.count for line in lines) * cents


@greeter.handler
async def schedule(ctx: Context, delay: int, timeout: str) -> str:
    """Take parameters that have the names of a client's options."""
    return f"{delay} {timeout}"


@greeter.handler
async def note_header(ctx: Context, name: str) -> None:
    """Write a header's value to a file, for callers that receive no result."""
    await ctx.run((RUNS / name).write_text, ctx.headers.get("x-why", ""))


@greeter.handler
async def emit_words(ctx: Context, words: list[str], pause: float = 0.0) -> int:
    for word in words:
        await ctx.emit(word)
        if pause:
            await ctx.sleep(pause)
    return len(words)


@greeter.handler
async def slow_step(ctx: Context, name: str) -> int:
    """Return how often the step ran."""
    return await ctx.run(linger, name)


async def linger(name: str) -> int:
    await asyncio.sleep(0.5)
    with (RUNS / name).open("ab", buffering=0) as file:
        file.write(b".")
        return file.tell()


@greeter.handler
async def asks(ctx: Context, name: str) -> str:
    answer = ctx.awakeable(str)
    await ctx.run((RUNS / name).write_text, answer.id)
    return await answer


@greeter.handler
async def wait_for_news(ctx: Context) -> str:
    return await ctx.signal("news", str)


@greeter.handler
async def due(ctx: Context) -> str:
    """Return the due time of the schedule that started this run."""
    return ctx.headers["holdfast-due"]


@greeter.handler
async def refuse(ctx: Context, why: str) -> None:
    raise TerminalError(why, code=418, shop="closed")


@greeter.handler(retry=RetryPolicy(initial_interval=0.01, max_interval=30, factor=1_000), on_max_attempts="pause")
async def fail(ctx: Context, why: str) -> None:
    """Fail, and back off for a long time after the second attempt."""
    raise ValueError(why)


@greeter.handler(retry=RetryPolicy(initial_interval=0.01, max_attempts=2), on_max_attempts="pause")
async def give_up(ctx: Context, why: str) -> None:
    """Fail, and be paused after the second attempt."""
    raise ValueError(why)


@greeter.handler(private=True)
async def secret(ctx: Context) -> str:
    return "only for handlers"


@greeter.handler(idempotency_retention=timedelta(seconds=2), journal_retention=timedelta(0))
async def brief(ctx: Context, name: str) -> str:
    """Return a unique result, which is retained for only two seconds."""
    return f"{name} at {await ctx.run(time.time_ns)}"


@greeter.handler(inactivity_timeout=0)
async def nap(ctx: Context, seconds: float) -> str:
    """Sleep while suspended."""
    await ctx.sleep(seconds)
    return "rested"


@greeter.handler
async def sell(ctx: Context, customer: str) -> None:
    """Set attributes and write log lines."""
    ctx.set_attributes(customer=customer, amount=12, gift=True)
    ctx.log.info("sells to %s", customer)
    await ctx.run(pack, customer)
    ctx.set_attributes(gift=None, amount=12.5)


def pack(customer: str) -> None:
    logging.getLogger("shop").warning("packs\nfor %s", customer)


@counter.handler
async def add(ctx: ObjectContext, n: int) -> int:
    value = await ctx.get("value", int, 0) + n
    ctx.set("value", value)
    return value


@counter.shared
async def value(ctx: SharedContext) -> int:
    return await ctx.get("value", int, 0)


@counter.handler
async def pair(ctx: ObjectContext, n: int) -> None:
    """Set two state values."""
    ctx.set("left", n)
    ctx.set("right", str(n))


@counter.handler
async def fill(ctx: ObjectContext, times: int) -> None:
    """Produce a long journal."""
    for number in range(times):
        ctx.set(f"n{number % 7}", number)


@desk.handler
async def wait(ctx: ObjectContext, what: str) -> str:
    """Hold the object until an awakeable, whose id is in the state, is completed. Clean up when cancelled."""
    answer = ctx.awakeable(str)
    ctx.set("awakeable", answer.id)
    ctx.set("steps", await ctx.run(note, what))
    try:
        return await answer
    finally:
        ctx.clear("awakeable")


async def note(what: str) -> str:
    await asyncio.sleep(0)
    return f"noted {what}"


@desk.handler(inactivity_timeout=0)
async def wait_for_signal(ctx: ObjectContext, name: str) -> str:
    return await ctx.signal(name, str)


@desk.shared
async def awakeable(ctx: SharedContext) -> str:
    return await ctx.get("awakeable", str, "")


@publish.main
async def run(ctx: WorkflowContext, title: str) -> str:
    return f"{title}, approved by {await ctx.promise('approved', str)}"


@publish.handler
async def approve(ctx: WorkflowSharedContext, by: str) -> None:
    await ctx.promise("approved", str).resolve(by)


# -------------------------------------------------------------------- handlers for tests with faults


@line.handler
async def append(ctx: ObjectContext, item: int) -> None:
    items = await ctx.get("items", list[int], [])
    ctx.set("items", [*items, item])


@line.shared
async def items(ctx: SharedContext) -> list[int]:
    return await ctx.get("items", list[int], [])


@line.handler
async def keep(ctx: ObjectContext, text: str) -> None:
    ctx.set("notes", [*await ctx.get("notes", list[str], []), text])


@line.shared
async def notes(ctx: SharedContext) -> list[str]:
    return await ctx.get("notes", list[str], [])


@letters.handler
async def dead(ctx: Context, value: bytes) -> None:
    """Store a Kafka record that could not be handled."""
    ctx.send(keep["dead"], f"{value.decode()}: {ctx.headers['holdfast.refused']}")


@letters.handler(name="headers")
async def note_headers(ctx: Context, value: bytes) -> None:
    named = ("kafka.topic", "kafka.offset", "kafka.key", "colour")
    ctx.send(keep["headers"], " ".join(ctx.headers.get(name, "-") for name in named))


@mailbox.handler
async def put(ctx: ObjectContext, text: str) -> None:
    ctx.set("text", text)


@mailbox.shared
async def text(ctx: SharedContext) -> str:
    return await ctx.get("text", str, "")


@dataclass(frozen=True)
class Transfer:
    source: str
    target: str


@job.handler
async def steps(ctx: Context, name: str) -> list[str]:
    """Run three steps. Each run of a step writes a unique mark to the effects file."""
    first = await ctx.run(record_run, name, "first")
    second, third = await asyncio.gather(ctx.run(record_run, name, "second"), ctx.run(record_run, name, "third"))
    return [first, second, third]


@job.handler
async def transfer(ctx: Context, how: Transfer) -> None:
    await asyncio.gather(ctx.call(add[how.source], -1), ctx.call(add[how.target], 1))


@job.handler(name="nap")
async def nap_and_add(ctx: Context, key: str) -> int:
    await ctx.sleep(timedelta(milliseconds=50))
    return await ctx.call(add[key], 1)


@job.handler
async def add_one_way(ctx: Context, key: str) -> None:
    """Add one to a counter with a one-way call."""
    ctx.send(add[key], 1)


@job.handler(name="wait")
async def wait_outside(ctx: Context, key: str) -> int:
    """Wait for an awakeable, whose id the client finds in the mailbox."""
    answer = ctx.awakeable(int)
    ctx.send(put[key], answer.id)
    return await answer


@once.main(name="run")
async def run_once(ctx: WorkflowContext, key: str) -> str:
    mark = await ctx.run(record_run, ctx.key, "once")
    await ctx.call(add[key], 1)
    return mark


def record_run(name: str, step: str) -> str:
    mark = uuid4().hex
    effects.record(name, step, mark)
    return mark


@job.handler
async def recite(ctx: Context, items: int) -> int:
    """Emit the numbers below ``items``, alternating between ten from a step and ten from the handler."""
    for first in range(0, items, 20):
        await ctx.run(emit_ten, first)
        for item in range(first + 10, min(first + 20, items)):
            await ctx.emit(item)
            await ctx.sleep(0.02)
    return items


async def emit_ten(first: int) -> None:
    for item in range(first, first + 10):
        await emit(item)
        await asyncio.sleep(0.02)


# -------------------------------------------------------------------- handlers under limits


@worker.handler(limit=1)
async def hold(ctx: Context) -> None:
    """Hold a permit until cancelled, or until the handler is suspended after a minute."""
    await ctx.sleep(3_600)


@free.handler(name="hold")
async def hold_freely(ctx: Context) -> None:
    await ctx.sleep(3_600)


@free.handler
async def hold_in_step(ctx: Context) -> None:
    await ctx.step(limit=Limit(1, "lathe"))(asyncio.sleep, 3_600)


@couch.handler(limit=Limit(1, "shared"))
async def sit(ctx: Context) -> None:
    await ctx.sleep(3_600)


LIMIT = 3


@worker.handler(limit=LIMIT)
async def do(ctx: Context, who: str) -> str:
    return await ctx.run(work, who)


@worker.handler(name="step")
async def do_step(ctx: Context, who: str) -> str:
    return await ctx.step(limit=Limit(LIMIT, "steps"))(work, who)


@couch.handler(name="work", limit=LIMIT)
async def work_there(ctx: Context, who: str) -> str:
    return await ctx.run(work, who)


async def work(who: str) -> str:
    append_effect(f"+ {who}")
    try:
        await asyncio.sleep(0.2)  # long enough for other calls to queue up
        append_effect(f"! {who}")
    finally:
        append_effect(f"- {who}")
    return who


def append_effect(line: str) -> None:
    with EFFECTS.open("a") as file:
        file.write(f"{line}\n")


if __name__ == "__main__":
    serve([greeter, counter, desk, publish, line, letters, mailbox, job, once, worker, couch, free])
