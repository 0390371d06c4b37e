"""Events from a user's side: subscribers, waits and cancellations, on virtual time."""

from __future__ import annotations

import asyncio
import os
import pickle
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from holdfast import (
    Cancelled,
    Context,
    DefinitionError,
    Event,
    EventTimeout,
    IngressError,
    InvalidValue,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast.testing import Engine
from holdfast_partition_processor.machine.events import fan_out, offers, records
from holdfast_partition_processor.model import tables as t
from holdfast_proto.admin_pb2 import ResetInvocationRequest


@dataclass
class Payment:
    cents: int


paid, tick, stop = Event("order.paid", Payment), Event("tick", int), Event("stop")
both_replays = pytest.mark.parametrize("replay", ["always", "never"])


def waits(engine: Engine) -> int:
    storage = engine._driver.node.storage
    return sum(len(list(storage.scan(t.EVENT_WAITS, group))) for group in storage.scan_groups(t.EVENT_WAITS, b""))


def tables_with_rows(engine: Engine) -> list[str]:
    tables = (
        t.EVENT_TOPICS,
        t.EVENTS_KEPT,
        t.EVENT_WAITS,
        t.EVENT_CURSORS,
        t.EVENT_PUBLICATIONS,
        t.TIMERS,
        t.EVENT_RUNS,
        t.EVENT_REPEATS,
        t.EARLY_EVENTS,
    )
    return [table.name for table in tables if list(engine._driver.node.storage.scan_groups(table, b""))]


def served(function: Any, **options: Any) -> tuple[Service, Any]:
    service = Service("app")
    return service, service.handler(**options)(function)


# ------------------------------------------------------------ subscribers


async def test_each_kind_of_subscriber_is_called_once_however_often_the_event_is_repeated() -> None:
    mail, account, order = Service("mail"), VirtualObject("account"), Workflow("order")
    seen: list[tuple[str, object]] = []

    @mail.handler(on=[paid, stop])
    def count(ctx: Context) -> None:
        ctx.run(seen.append, (ctx.headers["x-holdfast-event"], ctx.headers["x-holdfast-event-key"])).result()

    @account.handler(on=paid)
    async def credit(ctx: ObjectContext, payment: Payment) -> None:
        await ctx.run(seen.append, (f"account {ctx.key}", payment.cents))

    @order.main(on=paid)
    async def ship(ctx: WorkflowContext, payment: dict[str, Any]) -> None:
        await ctx.run(seen.append, (f"order {ctx.key}", payment["cents"]))

    async with Engine([mail, account, order]) as engine:
        first = await engine.publish(paid["o-1"], Payment(5), idempotency_key="bank")
        await engine.advance("23h")
        await engine.crash("node")
        again = await engine.publish(paid["o-1"], Payment(5), idempotency_key="bank")
        with pytest.raises(IngressError) as other_value:
            await engine.publish(paid["o-1"], Payment(6), idempotency_key="bank")
        await engine.settle()
        assert sorted(seen) == [("account o-1", 5), ("order o-1", 5), ("order.paid", "o-1")]
        assert sorted(first.handlers) == ["account/credit", "mail/count", "order/ship"]
        assert (first.previously_accepted, again.previously_accepted, other_value.value.code) == (False, True, 422)
        assert again.handlers == first.handlers


async def test_a_handler_publishes_once_through_crashes_and_learns_who_received_it() -> None:
    app, seen = Service("app"), list[int]()

    @app.handler(on=tick)
    async def note(ctx: Context, number: int) -> int:
        return number

    @app.handler
    async def emit(ctx: Context) -> list[str]:
        receipts = await asyncio.gather(ctx.publish(tick["a"], 1), ctx.publish(tick["a"], 1))
        await ctx.run(seen.append, 0)
        assert not (await ctx.publish(stop["a"])).received
        once = [await ctx.publish(tick["a"], 2, idempotency_key="two") for _ in range(2)]
        assert [each.previously_accepted for each in once] == [False, True]
        return [each.handlers["app/note"] for each in (*receipts, *once)]

    async with Engine([app], crash_rate=1.0) as engine:
        ids = await engine.call(emit)
        assert [await engine.attach(each) for each in dict.fromkeys(ids)] == [1, 1, 2]


async def test_subscribers_can_be_batched_and_debounced() -> None:
    app, seen = Service("app"), list[object]()

    @app.handler(on=tick, batch=10, max_wait=5)
    async def store(ctx: Context, numbers: list[int]) -> None:
        await ctx.run(seen.append, numbers)

    @app.handler(on=tick, debounce=10)
    async def index(ctx: Context, number: int) -> None:
        await ctx.run(seen.append, number)

    async with Engine([app]) as engine:
        for number in range(3):
            await engine.publish(tick["k"], number)
        await engine.publish(tick["other"], 3)
        await engine.advance(60)
        assert (seen[0], set(seen[1:])) == ([0, 1, 2, 3], {2, 3})


@pytest.mark.parametrize("from_handler", [False, True])
async def test_a_subscriber_whose_template_lacks_its_value_fails_alone(from_handler: bool) -> None:
    app, seen = Service("app"), list[int]()

    @app.handler
    async def report(ctx: Context, error: TerminalError) -> None:
        await ctx.run(seen.append, error.code)

    @app.handler(on=paid, debounce=1, per="{input.user}", on_failure=report)
    async def picky(ctx: Context, payment: dict[str, Any]) -> None: ...

    @app.handler(on=paid, debounce=1, per="{headers.x-holdfast-event-key}")
    async def healthy(ctx: Context, payment: Payment) -> None:
        await ctx.run(seen.append, payment.cents)

    @app.handler
    async def emit(ctx: Context) -> list[str]:
        return list((await ctx.publish(paid["k"], Payment(5))).failed)

    async with Engine([app]) as engine:
        with pytest.raises(IngressError, match="priority"):
            await engine.publish(paid["k"], Payment(4), headers={"x-holdfast-priority": "first"})
        failed = await engine.call(emit) if from_handler else (await engine.publish(paid["k"], Payment(5))).failed
        await engine.advance(5)
        assert (list(failed), seen) == (["app/picky"], [400, 5])


async def test_a_renamed_subscriber_is_called_under_one_name_only() -> None:
    async def handle(ctx: Context) -> None: ...

    (old, _), (new, _) = served(handle, on=stop, name="old"), served(handle, on=stop, name="new")
    async with Engine([old]) as engine:
        assert list((await engine.publish(stop["k"])).handlers) == ["app/old"]
        await engine.deploy([new])
        assert list((await engine.publish(stop["k"])).handlers) == ["app/new"]


async def test_the_node_stores_only_ciphertext() -> None:
    class Salted:
        def encode(self, data: bytes) -> bytes:
            return os.urandom(4) + data[::-1]

        def decode(self, data: bytes) -> bytes:
            return data[4:][::-1]

    app, said, relayed = Service("app"), Event("said", str), Event("relayed", str)

    @app.handler(on=said)
    async def relay(ctx: Context, text: str) -> str:
        ctx.publish(relayed["k"], text)
        return await ctx.wait_for(relayed["k"])

    async with Engine([app], codec=Salted()) as engine:
        receipts = [await engine.publish(said["k"], "secret", idempotency_key="one") for _ in range(2)]
        assert await engine.attach(receipts[1].handlers["app/relay"]) == "secret"
        storage = engine._driver.node.storage
        rows = [list(storage.scan(each, group)) for each in t.ALL_TABLES for group in storage.scan_groups(each, b"")]
        assert "terces" in repr(rows)
        assert "secret" not in repr(rows)


# ------------------------------------------------------------ waits


@both_replays
async def test_a_wait_gets_the_event_that_an_earlier_step_caused_but_no_older_one(replay: Any) -> None:
    async def pay(ctx: Context) -> int:
        await ctx.signal("go", type(None))
        return (await ctx.wait_for(paid["o-1"], timeout=0)).cents

    app, handler = served(pay)
    async with Engine([app], replay=replay) as engine:
        await engine.publish(paid["o-1"], Payment(1))
        run = await engine.send(handler)
        await engine.publish(paid["o-2"], Payment(2))
        assert not (await engine.publish(paid["o-1"], Payment(3))).received
        await engine.signal(run.id, "go")
        assert await run.result() == 3


@both_replays
async def test_a_loop_gets_each_event_once_across_checkpoints(replay: Any) -> None:
    async def collect(ctx: Context, seen: list[int]) -> list[int]:
        try:
            seen += await asyncio.gather(ctx.wait_for(tick["k"], timeout=60), ctx.wait_for(tick["k"], timeout=60))
        except TimeoutError:
            return seen
        _unread = ctx.wait_for(tick["k"])
        await ctx.sleep(1)
        return await ctx.checkpoint(seen)

    app, handler = served(collect)
    async with Engine([app], replay=replay) as engine:
        await engine.publish(tick["k"], -1)
        runs = [await engine.send(handler, []) for _ in range(2)]
        for number in range(6):
            await engine.publish(tick["k"], number)
        assert [await run.result() for run in runs] == [list(range(6))] * 2
        await engine.advance("31d")
        assert tables_with_rows(engine) == []


@both_replays
async def test_a_dropped_wait_loses_no_event_and_can_still_be_read(replay: Any) -> None:
    async def poll(ctx: Context) -> list[int]:
        dropped = ctx.wait_for(tick["k"])
        await asyncio.wait([dropped], timeout=1)
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await ctx.wait_for(stop["k"])
        await ctx.sleep(10)
        return [await ctx.wait_for(tick["k"]), await dropped]

    app, handler = served(poll)
    async with Engine([app], replay=replay) as engine:
        run = await engine.send(handler)
        await engine.advance(5)
        assert waits(engine) == 1
        await engine.publish(tick["k"], 1)
        await engine.publish(tick["k"], 2)
        assert await run.result() == [1, 2]


async def test_a_queued_call_does_not_get_the_event_of_the_call_before_it() -> None:
    account = VirtualObject("account")

    @account.handler
    def charge(ctx: ObjectContext) -> int:
        return ctx.wait_for(tick[ctx.key]).result()

    async with Engine([account]) as engine:
        calls = [await engine.send(charge["k"]) for _ in range(2)]
        for number in (1, 2):
            await engine.publish(tick["k"], number)
        assert [await call.result() for call in calls] == [1, 2]


async def test_a_subscriber_is_cancelled_by_the_next_event_but_not_by_its_own() -> None:
    async def settle(ctx: Context, number: int) -> int:
        await ctx.cancel_on(tick["k"])
        await ctx.sleep(60)
        return number

    async with Engine([served(settle, on=tick)[0]]) as engine:
        first, second = await asyncio.gather(engine.publish(tick["k"], 1), engine.publish(tick["k"], 2))
        assert await engine.attach(second.handlers["app/settle"]) == 2
        with pytest.raises(TerminalError, match=r"cancelled by the event tick\['k'\]"):
            await engine.attach(first.handlers["app/settle"])


async def test_since_skips_late_answers_or_reaches_back() -> None:
    async def ask(ctx: Context) -> list[int]:
        before = await ctx.wait_for(tick["k"], since=ctx.now() - timedelta(minutes=5))
        await ctx.sleep(60)
        return [before, await ctx.wait_for(tick["k"], since=ctx.now(), timeout=ctx.now() + timedelta(hours=1))]

    app, handler = served(ask)
    async with Engine([app]) as engine:
        await engine.publish(tick["k"], 1)
        await engine.advance(60)
        run = await engine.send(handler)
        for number in (2, 3):
            await engine.advance(40)
            await engine.publish(tick["k"], number)
        assert await run.result() == [1, 3]


async def test_an_event_is_kept_for_its_retention() -> None:
    async def late(ctx: Context, key: str) -> int:
        await ctx.sleep("31d")
        return await ctx.wait_for(tick[key], timeout=1)

    app, handler = served(late)
    async with Engine([app]) as engine:
        kept, lapsed = await engine.send(handler, "kept"), await engine.send(handler, "lapsed")
        await engine.publish(Event("tick", int, retention="32d")["kept"], 1)
        await engine.publish(tick["lapsed"], 2)
        assert await kept.result() == 1
        with pytest.raises(TerminalError, match="may have expired") as error:
            await lapsed.result()
        assert error.value.code == 408


@both_replays
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_wait_that_times_out_or_is_cancelled_is_deleted_at_once(replay: Any, is_async: bool) -> None:
    async def wait(ctx: Context) -> None:
        with suppress(EventTimeout):
            await ctx.wait_for(tick["k"], timeout=10)
        await ctx.sleep(10)
        try:
            await ctx.wait_for(tick["k"])
        except Cancelled:
            await ctx.sleep(10)
            _left_open = ctx.wait_for(tick["k"], timeout="9d")

    def wait_in_thread(ctx: Context) -> None:
        with suppress(EventTimeout):
            ctx.wait_for(tick["k"], timeout=10).result()
        ctx.sleep(10).result()
        try:
            ctx.wait_for(tick["k"]).result()
        except Cancelled:
            ctx.sleep(10).result()
            _left_open = ctx.wait_for(tick["k"], timeout="9d")

    app, handler = served(wait if is_async else wait_in_thread)
    async with Engine([app], replay=replay) as engine:
        run, counts = await engine.send(handler), []
        for seconds in (5, 10, 10):
            await engine.advance(seconds)
            counts.append(waits(engine))
        await engine.cancel(run.id)
        await engine.settle()
        assert [*counts, waits(engine)] == [1, 0, 1, 0]
        await run.result()
        await engine.advance("8d")
        assert tables_with_rows(engine) == []


async def test_concurrent_waits_pass_over_a_value_of_another_type() -> None:
    async def wait(ctx: Context) -> list[int]:
        return sorted(await asyncio.gather(ctx.wait_for(tick["k"]), ctx.wait_for(tick["k"])))

    app, handler = served(wait)
    async with Engine([app]) as engine:
        run = await engine.send(handler)
        await engine.publish(Event("tick", str)["k"], "one")
        await engine.publish(tick["k"], 2)
        await engine.publish(tick["k"], 3)
        assert await run.result() == [2, 3]


# ------------------------------------------------------------ cancellation


@both_replays
async def test_an_event_cancels_once_so_that_a_saga_is_undone(replay: Any) -> None:
    done: list[str] = []

    async def refund(ctx: Context) -> None:
        await ctx.sleep(10)
        await ctx.run(done.append, "refund")

    async def buy(ctx: Context) -> None:
        await ctx.cancel_on(stop["k"])
        ctx.cancel_on(tick["k"])
        try:
            async with saga(ctx) as steps:
                steps.undo(done.append, "undo")
                await ctx.run(done.append, "charge")
                await ctx.wait_for(paid["k"])
        except Cancelled:
            await refund(ctx)
            raise

    app, handler = served(buy)
    async with Engine([app], replay=replay) as engine:
        run = await engine.send(handler)
        await engine.settle()
        assert (await engine.publish(stop["k"])).waiters == 1
        await engine.advance(1)
        await engine.publish(tick["k"], 1)
        with pytest.raises(TerminalError) as error:
            await run.result()
        assert (error.value.code, done, waits(engine)) == (409, ["charge", "undo", "refund"], 0)


async def test_an_event_during_the_delay_cancels_before_the_first_step_and_not_again_after_a_checkpoint() -> None:
    def job(ctx: Context, cancels: int) -> int:
        try:
            ctx.cancel_on(stop["k"]).result()
        except Cancelled:
            return ctx.checkpoint(cancels + 1).result()
        return cancels

    app, handler = served(job)
    async with Engine([app]) as engine:
        run = await engine.send(handler, 0, delay=60)
        await engine.publish(stop["k"])
        assert await run.result() == 1


@pytest.mark.parametrize(
    ("asks_again", "expected"), [("never", "undone"), ("at once", "interrupted"), ("after a checkpoint", "interrupted")]
)
async def test_a_cancellation_also_ends_a_cancel_on_that_is_issued_before_the_handler_sees_it(
    asks_again: str, expected: str
) -> None:
    async def job(ctx: Context, stage: int) -> str:
        if stage == 0:
            ctx.cancel(ctx.id)  # It arrives too late for this journal, and before the first command of the next.
            return await ctx.checkpoint(1)
        if stage == 2:
            return await clean_up(ctx)
        try:
            await ctx.cancel_on(stop["k"])
            await ctx.sleep("1d")
        except Cancelled:
            return await (ctx.checkpoint(2) if asks_again == "after a checkpoint" else clean_up(ctx))
        return "slept"

    async def clean_up(ctx: Context) -> str:
        try:
            if asks_again != "never":
                await ctx.cancel_on(stop["k"])
            await ctx.sleep("1h")
        except Cancelled:
            return "interrupted"
        return "undone"

    app, handler = served(job)
    async with Engine([app]) as engine:
        run = await engine.send(handler, 0)
        await engine.advance(1)
        await engine.publish(stop["k"])
        assert await run.result() == expected


@pytest.mark.parametrize(("delay", "status"), [("29d", "failed"), ("31d", "paused")])
async def test_a_delayed_run_does_not_go_on_if_its_cancellation_may_have_expired(delay: str, status: str) -> None:
    sent: list[str] = []

    async def remind(ctx: Context) -> None:
        await ctx.cancel_on(stop["k"])
        await ctx.run(sent.append, "reminder")

    app, handler = served(remind, retry=RetryPolicy(max_attempts=2))
    async with Engine([app]) as engine:
        run = await engine.send(handler, delay=delay)
        await engine.publish(stop["k"])
        await engine.advance(f"{delay} 1h")
        assert (sent, (await run.status()).status) == ([], status)


# ------------------------------------------------------------ resets


async def reset(engine: Engine, id: str, from_step: str = "", force: bool = True) -> Any:
    request = ResetInvocationRequest(id=id, from_step=from_step, force=force)
    return await engine._connection.administer("ResetInvocation", request, safe_to_repeat=False)


@pytest.mark.parametrize("later", ["1h", "31d"])  # While the topic keeps the events, and after.
async def test_a_reset_gets_the_events_of_the_dropped_waits_again_and_no_others(later: str) -> None:
    broken = [True]

    async def collect(ctx: Context) -> list[int]:
        seen = [await ctx.wait_for(tick["k"])]
        await ctx.step(name="cut")(abs, 1)
        seen += [await ctx.wait_for(tick["k"]) for _ in range(2)]
        if await ctx.run(lambda: bool(broken)):
            raise TerminalError("broken")
        return [*seen, await ctx.wait_for(tick["k"])]

    app, handler = served(collect, journal_retention="32d")
    async with Engine([app]) as engine:
        await engine.publish(tick["k"], 0)
        run = await engine.send(handler)
        for number in (1, 2, 3):
            await engine.publish(tick["k"], number)
        await engine.advance(later)
        await engine.publish(tick["k"], 4)
        await engine.advance(1)
        broken.clear()
        await reset(engine, run.id, "cut")
        assert await run.result() == [1, 2, 3, 4]
        await engine.advance("33d")
        assert tables_with_rows(engine) == []


@pytest.mark.parametrize("ending", ["timeout", "cancellation"])
async def test_a_reset_waits_again_and_publishes_nothing_twice(ending: str) -> None:
    app, calls = Service("app"), list[str]()

    @app.handler(on=paid)
    async def count(ctx: Context) -> None:
        await ctx.run(calls.append, ctx.id)

    @app.handler
    async def order(ctx: Context) -> int:
        await ctx.cancel_on(stop["k"])
        await ctx.publish(paid["k"], Payment(1))
        return await ctx.wait_for(tick["k"], timeout=60)

    async with Engine([app]) as engine:
        run = await engine.send(order)
        await engine.settle()
        if ending == "cancellation":
            await engine.publish(stop["k"])
        with pytest.raises(TerminalError):
            await run.result()
        await engine.publish(tick["k"], 7)
        await engine.advance(1)
        assert "order.paid" in str((await reset(engine, run.id)).kept)
        assert (await run.result(), len(calls)) == (7, 1)


@pytest.mark.parametrize("kind", ["received", "awaited early", "keyed publish", "unread"])
async def test_a_reset_does_not_ship_on_a_payment_that_a_saga_has_refunded(kind: str) -> None:
    broken, shipped = [True], list[int]()

    def check(reference: object) -> None:
        if broken:
            raise TerminalError("broken")

    async def order(ctx: Context) -> None:
        early = ctx.wait_for(tick["k"]) if kind == "awaited early" else None
        async with saga(ctx) as steps:
            reference = ctx.uuid()
            steps.undo(repr, reference)
            await ctx.run(repr, reference)
            if kind == "keyed publish":
                await ctx.publish(stop["k"], idempotency_key="once")
            elif kind != "unread":
                await (ctx.wait_for(tick["k"]) if early is None else early)
            await ctx.sleep(5)
            await ctx.run(check, reference)
            await ctx.run(shipped.append, await ctx.wait_for(tick["k"]))

    app, handler = served(order)
    async with Engine([app]) as engine:
        run = await engine.send(handler)
        await engine.settle()
        await engine.publish(tick["k"], 1)
        await engine.advance(10)
        broken.clear()
        if kind != "unread":
            with pytest.raises(IngressError, match="idempotency key" if kind == "keyed publish" else "would receive"):
                await reset(engine, run.id, force=False)
            return
        await reset(engine, run.id)
        await engine.advance(10)
        await engine.publish(tick["k"], 2)
        await run.result()
        assert shipped == [2]


async def test_a_kept_event_whose_receipt_came_too_late_is_confirmed() -> None:
    broken = [True]

    async def order(ctx: Context) -> bool:
        published = ctx.publish(stop["k"])
        if broken:
            raise TerminalError("broken")
        return (await published).previously_accepted

    app, handler = served(order)
    async with Engine([app]) as engine:
        run = await engine.send(handler)
        await engine.settle()
        broken.clear()
        assert not (await reset(engine, run.id)).repeated_steps
        assert await run.result()


# ------------------------------------------------------------ access, limits and bad input


async def test_a_client_reaches_no_private_handler_but_another_handler_does() -> None:
    app = Service("app")

    @app.handler(private=True, on=stop)
    async def inner(ctx: Context) -> int:
        return await ctx.wait_for(tick["k"])

    @app.handler
    async def outer(ctx: Context) -> int:
        started = await ctx.publish(stop["k"])
        await ctx.sleep(10)
        ctx.publish(tick["k"], 2)
        return await ctx.attach(started.handlers["app/inner"], int)

    async with Engine([app]) as engine:
        with pytest.raises(IngressError, match="app/inner is private"):
            await engine.publish(stop["k"])
        run = await engine.send(outer)
        await engine.advance(1)
        assert not (await engine.publish(tick["k"], 1)).received
        assert await run.result() == 2


async def test_no_limit_cancels_an_invocation_and_an_event_cancels_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offers, "SWEPT_AT_ONCE", 2)

    async def wait(ctx: Context, cancels: bool) -> None:
        await (ctx.cancel_on(stop["k"]) if cancels else ctx.wait_for(stop["k"]))
        await ctx.sleep("1h")

    async def statuses() -> Counter[str]:
        await engine.advance(1)
        return Counter([each.status async for each in engine.invocations()])

    app, handler = served(wait)
    async with Engine([app]) as engine:
        first, *_ = [await engine.send(handler, cancels) for cancels in (*[True] * 8, False)]
        assert await statuses() == {"suspended": 9}
        await first.kill()
        assert (await engine.publish(stop["k"])).waiters == 8
        await engine.publish(stop["k"])
        await engine.crash("node")
        assert await statuses() == {"failed": 8, "suspended": 1}
        await engine.advance("31d")
        assert tables_with_rows(engine) == []


async def test_an_event_reaches_its_waiters_in_pages_and_a_slow_reader_misses_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module, name in [(fan_out, "ROWS_AT_ONCE"), (fan_out, "ROWS_MIN"), (records, "INLINE_RUNS_MAX")]:
        monkeypatch.setattr(module, name, 2)

    async def read(ctx: Context, pause: int) -> list[int]:
        await ctx.sleep(pause)
        return [await ctx.wait_for(tick["k"]) for _ in range(5)]

    app, handler = served(read)
    async with Engine([app]) as engine:
        readers = [await engine.send(handler, pause) for pause in (*[0] * 7, 60)]
        await engine.advance(1)
        assert (await engine.publish(tick["k"], 0)).waiters == 7
        await engine.crash("node")
        for number in range(1, 5):
            await engine.publish(tick["k"], number)
        assert [await each.result() for each in readers] == [[0, 1, 2, 3, 4]] * 8
        await engine.advance("31d")
        assert tables_with_rows(engine) == []


async def test_one_invocation_may_wait_many_times_and_give_all_events_back() -> None:
    async def collect(ctx: Context, count: int) -> list[int]:
        unread = [ctx.wait_for(tick["k"]) for _ in range(count)]
        await ctx.wait_for(stop["k"])
        for each in unread:
            each.cancel()
        return await asyncio.gather(*(ctx.wait_for(tick["k"]) for _ in range(count)))

    app, handler = served(collect)
    async with Engine([app], replay="never") as engine:
        run = await engine.send(handler, 120)
        for number in range(120):
            await engine.publish(tick["k"], number)
        await engine.publish(stop["k"])
        assert await run.result() == list(range(120))


@pytest.mark.parametrize("key", [17, None, "", " o-1", "o-1\n", "o\u200b1", "\ud800", "é" * 513])
def test_a_key_that_could_not_match_is_refused(key: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="key"):
        paid[key]


@pytest.mark.parametrize("arguments", [("",), ("order.*",), ("a b",), ("a/b",), (Payment,), ("ok", object())])
def test_a_bad_declaration_is_refused(arguments: Any) -> None:
    with pytest.raises(DefinitionError):
        Event(*arguments)


async def test_a_bad_value_or_a_missing_key_is_refused_by_the_publisher() -> None:
    async def idle(ctx: Context) -> None: ...

    wrong: list[Any] = [(paid["k"], 5), (paid["k"],), (stop["k"], 5), (Event("big", str)["k"], "x" * 300_000)]
    async with Engine([served(idle)[0]]) as engine:
        for arguments in wrong:
            with pytest.raises(InvalidValue):
                await engine.publish(*arguments)
        without_key: Any = paid
        with pytest.raises(TypeError, match="needs the key"):
            await engine.publish(without_key, Payment(1))


async def test_a_subscriber_that_could_not_take_the_value_is_refused() -> None:
    async def text(ctx: Context, value: str) -> None: ...

    async def two(ctx: Context, payment: Payment, more: int) -> None: ...

    async def either(ctx: Context, value: Payment | int) -> None: ...

    for function, on in [(text, paid), (text, stop), (two, paid), (text, "tick"), (either, tick["k"]), (text, [])]:
        with pytest.raises(DefinitionError):
            Engine([served(function, on=on)[0]])
    with pytest.raises(DefinitionError, match="option of a handler"):
        Service("app", on=paid)
    Engine([served(either, on=[paid, tick])[0]]).end()


def test_a_timeout_can_cross_a_process_boundary() -> None:
    error = pickle.loads(pickle.dumps(EventTimeout("late", code=408)))  # noqa: S301 - its own bytes
    assert (type(error), str(error), error.code) == (EventTimeout, "late", 408)


# ------------------------------------------------------------ workflows whose key has had a run


async def test_a_workflow_counts_as_a_receiver_only_if_the_event_starts_it() -> None:
    order = Workflow("order")

    @order.main(on=tick)
    async def ship(ctx: WorkflowContext) -> None: ...

    async def announce(ctx: Context) -> list[bool]:
        return [(await ctx.publish(tick["b"], number)).received for number in range(2)]

    service, handler = served(announce)
    async with Engine([order, service]) as engine:
        assert (await engine.publish(tick["a"], 1)).received
        await engine.attach(ship["a"])
        for _ in range(2):
            late = await engine.publish(tick["a"], 2, idempotency_key="late")
            assert (late.received, late.handlers) == (False, {})
        assert await engine.call(handler) == [True, False]


@pytest.mark.parametrize("pause", [0, 5])
async def test_only_a_new_run_of_a_failed_key_gets_an_event_that_is_sent_again_and_only_once(pause: int) -> None:
    order = Workflow("order")

    @order.main
    async def collect(ctx: WorkflowContext) -> None:
        got = []
        await ctx.sleep(pause)
        with suppress(EventTimeout):
            while True:
                got.append(await ctx.wait_for(tick["k"], timeout=60))
        raise TerminalError(str(got))

    async with Engine([order]) as engine:
        for key, sent, expected in (("a", [1, 2, 3], [1, 2, 3]), ("a", [4, 2, 1, 5], [4, 2, 1, 5]), ("b", [1, 6], [6])):
            handle = await engine.send(collect[key], rerun_failed=True)
            for _ in range(2):
                await engine.settle()
                for number in sent:
                    await engine.publish(tick["k"], number, idempotency_key=str(number))
                await engine.advance(10)
            with pytest.raises(TerminalError) as ended:
                await handle.result()
            assert ended.value.message == str(expected)
