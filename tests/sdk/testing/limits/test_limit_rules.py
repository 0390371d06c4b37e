"""The current rule decides each permit, whatever the limit was when a call arrived."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass
from datetime import timedelta
from itertools import pairwise

import pytest

from holdfast import Context, Limit, ObjectContext, RetryableError, RetryPolicy, Service, TerminalError, VirtualObject
from holdfast.testing import Engine
from holdfast_cluster.embedding.in_memory import node as in_memory
from holdfast_partition_processor.catalog.registration import IncompatibleDeployment
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.limits import flow
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.limit_tools import set_rule, usage
from tests.sdk.testing.limits.test_limits import Work
from tests.waiting import until

EVERY_MINUTE = RetryPolicy(initial_interval=60, max_interval=60)


def resume(engine: Engine, invocation_id: str) -> None:
    driver = engine._driver
    command = c.ResumeInvocation(decode_invocation_id(invocation_id))
    driver.node.process.run(lambda: driver.node._processor.submit(command))
    driver.wake()


def worker(work: Work, **options):
    service = Service("worker")

    @service.handler(**options)
    async def do(ctx: Context, name: str) -> None:
        await ctx.run(work.do, name)

    return service, do


async def drain(work: Work, count: int) -> None:
    work.finish(count)
    await until(lambda: work.ended == count)


@pytest.mark.parametrize(
    ("options", "headers", "pattern"),
    [
        ({"limit": Limit(20, "model")}, {}, "model"),
        ({"limit": "model"}, {}, "model"),
        ({"limit": "tenant:{input}"}, {}, "tenant:*"),
        ({}, {"x-holdfast-limit": "model"}, "model"),
        ({}, {"x-holdfast-scope": "acme"}, "@acme"),
        ({}, {}, "worker/ask"),
        ({}, {}, "worker"),
    ],
)
async def test_a_limit_of_zero_stops_retries_until_it_is_reset(options, headers, pattern) -> None:
    tries, service = [], Service("worker")

    async def ask_model() -> None:
        tries.append(None)
        raise ConnectionError("down")

    @service.handler(retry=EVERY_MINUTE, **options)
    async def ask(ctx: Context, tenant: str) -> None:
        await ctx.run(ask_model)

    async with Engine([service]) as engine:
        await engine.send(ask, "ada", headers=headers)
        await engine.settle()
        set_rule(engine, pattern, flow.Limit(0))
        await engine.advance("10m")
        assert len(tries) == 1
        await engine.crash("node")
        set_rule(engine, pattern, None)
        await engine.settle()
        assert len(tries) == 2


async def test_a_limit_of_zero_stops_a_call_that_holds_its_permit_and_waits_for_another() -> None:
    work = Work()
    service, do = worker(work, limit=[Limit(1, "model"), Limit(1, "tenant:{input}")])
    async with Engine([service]) as engine:
        await engine.send(do, "ada")
        await engine.send(do, "bob")
        await until(lambda: work.started == ["ada"])
        set_rule(engine, "tenant:bob", flow.Limit(0))
        await engine.send(do, "eve")
        await drain(work, 2)
        assert (work.started, usage(engine, "tenant:bob")) == (["ada", "eve"], (0, 1))
        set_rule(engine, "tenant:bob", None)
        work.finish()
        await until(lambda: work.started == ["ada", "eve", "bob"])


@pytest.mark.parametrize(("of_handler", "of_step"), [(Limit(5, "model"), None), ([], Limit(5, "model"))])
async def test_a_limit_of_zero_stops_the_retry_after_a_crash_of_the_app(of_handler, of_step) -> None:
    work, service = Work(), Service("worker")

    @service.handler(limit=of_handler)
    async def do(ctx: Context) -> None:
        await ctx.step(limit=of_step)(work.do, "step")

    async with Engine([service]) as engine:
        sent = await engine.send(do)

        def is_step_stored() -> bool:
            engine._driver.clock.scheduler.run(0.1)  # App and node hold a step's command back for a moment.
            [(_, row)] = engine._driver.node.storage.scan(t.INVOCATIONS, b"")
            return row.commands > 1 and work.started == ["step"]

        await until(is_step_stored)
        set_rule(engine, "model", flow.Limit(0))
        await engine.crash()
        work.finish()
        await engine.advance("10m")
        assert work.started == ["step"]
        set_rule(engine, "model", None)
        await sent.result()


async def test_priorities_hold_for_calls_that_found_their_app_down(monkeypatch) -> None:
    work = Work()
    service, do = worker(work, limit=1, retry=EVERY_MINUTE)
    async with Engine([service]) as engine:
        with monkeypatch.context() as patch:
            patch.setattr(engine._driver.app, "open", lambda address, user: user.lost(503, "connection refused"))
            for _ in range(3):
                await engine.send(do, "low", headers={"x-holdfast-priority": "low"})
            await engine.settle()
        set_rule(engine, "worker/do", flow.Limit(0))
        await engine.advance("2m")
        await engine.send(do, "high", headers={"x-holdfast-priority": "high"})
        set_rule(engine, "worker/do", None)
        await drain(work, 4)
        assert work.started == ["high", "low", "low", "low"]


@pytest.mark.parametrize("before", [[], [Limit(1, "narrow:one")]])
async def test_a_rate_counts_calls_that_are_resumed_after_their_last_attempt(before) -> None:
    starts, service = [], Service("worker")

    @service.handler(limit=[*before, Limit(name="model", rate="1/m")], retry=RetryPolicy(max_attempts=1))
    async def ask(ctx: Context) -> None:
        starts.append(engine.now)
        raise RetryableError("down")

    async with Engine([service]) as engine:
        calls = [await engine.send(ask) for _ in range(3)]
        await engine.advance("10m")
        for call in calls:
            resume(engine, call.id)
        await engine.advance("10m")
    assert len(starts) == 6
    assert min(later - earlier for earlier, later in pairwise(starts)) >= timedelta(minutes=1)


async def test_a_delayed_call_is_not_held_by_a_rule_that_was_reset() -> None:
    work = Work()
    service, do = worker(work)
    async with Engine([service]) as engine:
        set_rule(engine, "worker/do", flow.Limit(0))
        await engine.send(do, "late", delay="1h")
        set_rule(engine, "worker/do", None)
        work.finish()
        await engine.advance("2h")
        assert work.started == ["late"]


@pytest.mark.parametrize(
    ("before", "after", "running"),
    [
        (Limit(1, "api"), Limit(4, "api"), 4),
        (Limit(1, "tenant:{input}"), Limit(4, "tenant:{input}"), 4),
        (Limit(1, "{input}"), Limit(4, "{input}"), 4),
        (Limit(1, "api"), [], 6),
        (Limit(1, "api"), "api", 6),
        (Limit(1, "api"), Limit(2, "renamed"), 3),
    ],
)
async def test_a_deployment_changes_the_limit_of_the_backlog(before, after, running) -> None:
    work = Work()
    service, do = worker(work, limit=before)
    async with Engine([service]) as engine:
        for _ in range(6):
            await engine.send(do, "a")
        await until(lambda: len(work.running) == 1)
        await engine.deploy([worker(work, limit=after)[0]])
        await until(lambda: len(work.running) == running)
        await drain(work, 6)
        await engine.settle()
        assert not list(engine._driver.node.storage.scan(t.LIMITS, b""))


@pytest.mark.parametrize("before", [[], Limit(10, "tenant:{input}")])
async def test_a_deployment_adds_or_lowers_the_limit_of_delayed_calls(before) -> None:
    work = Work()
    service, do = worker(work, limit=before)
    async with Engine([service]) as engine:
        for tenant in "aaab":
            await engine.send(do, tenant, delay="1h")
        await engine.deploy([worker(work, limit=Limit(1, "tenant:{input}"))[0]])
        advancing = asyncio.create_task(engine.advance("1h"))
        await until(lambda: usage(engine, "tenant:a") == (1, 2) and sorted(work.running) == ["a", "b"])
        await drain(work, 4)
        await advancing


async def test_a_rule_reaches_calls_that_wait_for_an_invoker_slot(monkeypatch) -> None:
    options = in_memory.InvokerOptions
    monkeypatch.setattr(in_memory, "InvokerOptions", lambda **given: options(concurrent_attempts_max=3, **given))
    work = Work()
    service, do = worker(work)
    async with Engine([service], replay="never") as engine:
        for number in range(9):
            await engine.send(do, str(number))
        await until(lambda: len(work.running) == 3)
        set_rule(engine, "worker", flow.Limit(1))
        work.finish(3)
        await until(lambda: usage(engine, "worker") == (1, 5) and work.running == ["3"])
        await drain(work, 9)
        assert work.started == list("012345678")


async def test_a_name_alone_shares_the_declared_limit() -> None:
    work = Work()
    service, _ = worker(work, limit=[Limit(1, "bank"), Limit(1, "tenant:{input}")])

    @service.handler(limit="bank")
    async def refund(ctx: Context) -> None:
        await ctx.run(work.do, "refund")

    @service.handler
    async def step(ctx: Context, limit: str) -> None:
        await ctx.step(limit=limit)(work.do, limit)

    async with Engine([service]) as engine:
        for _ in range(2):
            await engine.send(refund)
            await engine.send(step, "bank")
            await engine.send(step, "tenant:ada")
        await until(lambda: (usage(engine, "bank"), usage(engine, "tenant:ada")) == ((1, 3), (1, 1)))
        await drain(work, 6)


async def test_a_name_alone_shares_the_limit_that_a_step_declared_earlier() -> None:
    work = Work()
    service, do = worker(work, limit="bank")

    @service.handler
    async def declare(ctx: Context) -> None:
        await ctx.step(limit=Limit(1, "bank"))(int)

    async with Engine([service]) as engine:
        await engine.call(declare)
        await engine.advance("1d")
        for name in "abc":
            await engine.send(do, name)
        assert usage(engine, "bank") == (1, 2)
        await drain(work, 3)


async def test_a_step_limit_holds_in_a_handler_that_only_names_it() -> None:
    work, service = Work(), Service("worker")

    @service.handler(limit="bank")
    async def do(ctx: Context) -> None:
        await ctx.step(limit=Limit(1, "bank"))(work.do, "step")

    async with Engine([service]) as engine:
        await asyncio.gather(*(engine.send(do) for _ in range(3)))
        await until(lambda: usage(engine, "bank") == (1, 2) and work.running)
        await drain(work, 3)
        assert work.most == 1


async def test_the_steps_of_the_latest_deployment_set_their_limit() -> None:
    work = Work()

    def version(at_once: int):
        service = Service("worker")

        @service.handler
        async def do(ctx: Context, delay: int) -> None:
            await ctx.sleep(delay)
            await ctx.step(limit=Limit(at_once, "api"))(work.do, "step")

        return service, do

    old, do = version(1)
    async with Engine([old]) as engine:
        for _ in range(4):
            await engine.send(do, 60)
        await engine.settle()
        await engine.deploy([version(3)[0]])
        work.finish()
        await engine.call(do, 1)
        advancing = asyncio.create_task(engine.advance("1m"))
        await until(lambda: usage(engine, "api") == (3, 1))
        work.finish(4)
        await advancing


async def test_a_rule_for_concurrency_keeps_the_declared_rate() -> None:
    work = Work()
    service, do = worker(work, limit=Limit(20, "model", rate="2/m"))
    work.finish(5)
    async with Engine([service]) as engine:
        set_rule(engine, "model", flow.Limit(40))
        for _ in range(5):
            await engine.send(do, "a")
        await engine.settle()
        assert work.ended == 2
        set_rule(engine, "model", flow.Limit(40, *flow.UNLIMITED_RATE))
        await engine.settle()
        assert work.ended == 5


async def test_steps_queue_by_the_priority_and_fairness_key_of_their_calls() -> None:
    work, service = Work(), Service("worker")

    @service.handler(fair="{input}")
    async def do(ctx: Context, tenant: str) -> None:
        await ctx.step(limit=Limit(1, "model"))(work.do, tenant)

    async with Engine([service]) as engine:
        calls = [*[("big", "normal")] * 5, ("idle", "low"), ("small", "normal"), ("urgent", "high")]
        for count, (tenant, priority) in enumerate(calls):
            await engine.send(do, tenant, headers={"x-holdfast-priority": priority})
            await until(lambda count=count: usage(engine, "model") == (1, count))
        await drain(work, len(calls))
        assert work.started == ["big", "urgent", "big", "small", "big", "big", "big", "idle"]


# ------------------------------------------------------------ declarations and templates that can't work


@dataclass
class Order:
    tenant: str | None = None


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"limit": Limit(1, "tenant:{input.tenant}")}, r"worker/do has no \{input.tenant\}.*write \{input\}"),
        ({"fair": "{input.tenant}"}, r"worker/do has no \{input.tenant\}"),
        ({"limit": Limit(1, "user:{key}")}, "calls of a service have no key"),
        ({"limit": [Limit(1, "bank"), Limit(2, "bank")]}, "'bank' is declared as 1 at once by worker/do and as 2"),
        ({"limit": [Limit(1, "t:{input}"), Limit(2, "t:{headers.t}")]}, "declare it once"),
    ],
)
async def test_registration_refuses_limits_that_cannot_work(options, problem) -> None:
    with pytest.raises(IncompatibleDeployment, match=problem):
        async with Engine([worker(Work(), **options)[0]]):
            pass


@pytest.mark.parametrize("tenant", [None, ""])
async def test_a_call_without_a_tenant_is_refused(tenant) -> None:
    service = Service("worker")

    @service.handler(limit=Limit(1, "tenant:{input.tenant}"))
    async def do(ctx: Context, order: Order) -> None: ...

    async with Engine([service]) as engine:
        await engine.call(do, Order("ada"))
        with pytest.raises(Exception, match=r"no value for \{input.tenant\}"):
            await engine.call(do, Order(tenant))


# ------------------------------------------------------------ expiry


@pytest.mark.parametrize("stopped", [False, True])
async def test_a_call_expires_while_its_app_is_down(monkeypatch, stopped) -> None:
    work = Work()
    service, do = worker(work, expires="90s", retry=EVERY_MINUTE)
    async with Engine([service]) as engine:
        with monkeypatch.context() as patch:
            patch.setattr(engine._driver.app, "open", lambda address, user: user.lost(503, "connection refused"))
            sent = await engine.send(do, "code")
            if stopped:
                set_rule(engine, "worker", flow.Limit(0))
            await engine.advance("91s")
        began = engine.now
        work.finish()
        with pytest.raises(TerminalError, match="expired"):
            await sent.result()
        assert (work.started, engine.now) == ([], began)


async def test_a_call_that_is_resumed_while_its_app_is_down_still_expires(monkeypatch) -> None:
    work = Work()
    service, do = worker(work, expires="90s", retry=EVERY_MINUTE)
    async with Engine([service]) as engine:
        with monkeypatch.context() as patch:
            patch.setattr(engine._driver.app, "open", lambda address, user: user.lost(503, "connection refused"))
            sent = await engine.send(do, "code")
            await engine.advance("10s")
            resume(engine, sent.id)
            await engine.advance("81s")
        work.finish()
        with pytest.raises(TerminalError, match="expired"):
            await sent.result()


async def test_a_call_expires_while_it_waits_for_a_session(monkeypatch) -> None:
    service, do = worker(Work(), expires="5s")
    async with Engine([service]) as engine:
        monkeypatch.setattr(engine._driver.app, "open", lambda address, user: None)
        sent = await engine.send(do, "code")
        for _ in range(7):
            await engine.advance("1s")
        with pytest.raises(TerminalError, match="expired"):
            await sent.result()


async def test_a_call_that_reached_its_handler_does_not_expire() -> None:
    tries, service = [], Service("worker")

    @service.handler(expires="5s", retry=EVERY_MINUTE)
    async def do(ctx: Context) -> int:
        tries.append(None)
        if len(tries) < 3:
            raise RetryableError("not yet")
        return len(tries)

    async with Engine([service]) as engine:
        sent = await engine.send(do)
        await engine.advance("5m")
        assert await sent.result() == 3


# ------------------------------------------------------------ holders that wait for calls


async def test_a_holder_yields_its_permit_to_the_call_that_it_waits_for() -> None:
    model, agents, chat, ended = Limit(1, "model"), Service("agents"), VirtualObject("chat"), []

    @chat.handler
    async def note(ctx: ObjectContext) -> None: ...

    @chat.handler(limit=model)
    async def reply(ctx: ObjectContext) -> None:
        ended.append("reply")

    @agents.handler(limit=model)
    async def research(ctx: Context) -> None:
        ctx.send(reply["ada"])  # It holds the object while it is queued under the limit.
        await ctx.call(note["ada"])
        ended.append("research")

    async with Engine([agents, chat], replay="never") as engine:
        await engine.send(research)
        for _ in range(4):
            await engine.advance("1s")
        assert ended == ["reply", "research"]


async def test_a_holder_keeps_its_permit_while_its_call_makes_progress() -> None:
    service = Service("worker")

    @service.handler
    async def child(ctx: Context) -> None:
        await ctx.sleep(20)

    @service.handler(limit=1)
    async def parent(ctx: Context) -> None:
        await ctx.call(child)

    async with Engine([service], replay="never") as engine:
        for _ in range(2):
            await engine.send(parent)
        for _ in range(10):
            await engine.advance("1s")
        assert usage(engine, "worker/parent") == (1, 1)


# ------------------------------------------------------------ threads that outlive their steps


@pytest.mark.parametrize("on", ["step", "handler"])
@pytest.mark.parametrize("how", ["timeout", "cancel", "kill"])
async def test_a_thread_keeps_its_permit_until_it_ends(how, on) -> None:
    db, service, release, events = Limit(1, "db"), Service("worker"), threading.Event(), []
    options = {"limit": db} if on == "step" else {}

    def query(name: str) -> None:
        events.append(f"{name} starts")
        release.wait(30)
        events.append(f"{name} ends")

    @service.handler(limit=db if on == "handler" else [])
    async def report(ctx: Context, name: str, timeout: float) -> None:
        await ctx.step(timeout=timeout, retry=RetryPolicy(max_attempts=1), **options)(query, name)

    async with Engine([service]) as engine:
        node = engine._driver.node
        first = await engine.send(report, "first", 0.05 if how == "timeout" else 60)
        [(_, row)] = node.storage.scan(t.INVOCATIONS, b"")
        await until(lambda: events and node._processor.invocation(row.id).commands > 1)
        if how == "cancel":
            await engine.cancel(first.id)
        elif how == "kill":
            node.process.run(lambda: node._processor.submit(c.Kill(row.id)))
            engine._driver.wake()
        if how != "timeout" or on == "step":
            with pytest.raises(TerminalError):
                await first.result()
        await until(lambda: list(node.storage.scan(t.RETAINED_PERMITS, b"")))
        second = await engine.send(report, "second", 60)
        await until(lambda: usage(engine, "db")[1] > 0)
        release.set()
        await second.result()
        await engine.settle()
        assert events == ["first starts", "first ends", "second starts", "second ends"]
        assert usage(engine, "db") == (0, 0)


@pytest.mark.parametrize("part", ["app", "node"])
async def test_the_permit_of_an_abandoned_thread_is_released_after_a_crash(part) -> None:
    service, release = Service("worker"), threading.Event()

    @service.handler
    async def report(ctx: Context) -> None:
        await ctx.step(limit=Limit(1, "db"), timeout=0.05, retry=RetryPolicy(max_attempts=1))(release.wait, 30)

    async with Engine([service]) as engine:
        with pytest.raises(TerminalError):
            await engine.call(report)
        assert usage(engine, "db") == (1, 0)
        await engine.crash(part)
        await engine.settle()
        assert usage(engine, "db") == (0, 0)
        release.set()
