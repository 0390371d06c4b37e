"""Calls queued on one object are pipelined in the app, which changes nothing but their speed."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from holdfast import Interceptor, ObjectContext, TerminalError, VirtualObject
from holdfast.testing import Engine
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits import flow
from holdfast_partition_processor.model.telemetry.trace import TraceContext, context_headers
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.scrambled_codec import Scrambled


class Account:
    """An object that appends each call's name to a list, and records what its code does."""

    def __init__(self, prefix="", **options):
        self.bodies = []
        self.steps = []
        self.engine = None
        self.service = service = VirtualObject("account", **options)

        @service.handler
        async def hold(ctx: ObjectContext) -> None:
            await ctx.signal("go", bool)

        @service.handler
        async def add(ctx: ObjectContext, name: str) -> str:
            self.bodies.append(name)
            names = await ctx.get("names", str, "") + await ctx.get("mark", str, prefix) + name[0]
            ctx.set("names", names, ttl=5 if "ttl" in name else None)
            if "step" in name:
                await ctx.run(self.step, ctx.id)
            if "wait" in name:
                await ctx.signal("go", bool)
            if "sleep" in name:
                await ctx.sleep(3600 if "long" in name else 10)
            if "fail" in name and self.bodies.count(name) == 1:
                raise RuntimeError("fails once")
            if "refuse" in name:
                raise TerminalError(names)
            if "checkpoint" in name:
                await ctx.checkpoint("+")
            if "many" in name:
                for number in range(200):
                    ctx.set("count", number)
            if "large" in name:
                for number in range(12):
                    ctx.set(f"large{number}", "x" * 1_000_000)
                    ctx.clear(f"large{number}")
            return names

        @service.handler
        def add_in_thread(ctx: ObjectContext, name: str) -> str:
            self.bodies.append(name)
            names = ctx.get("names", str, "").result() + name
            ctx.set("names", names)
            return names

        self.hold, self.add, self.add_in_thread = hold["k"], add["k"], add_in_thread["k"]

    async def step(self, invocation: str) -> None:
        self.steps.append(status(self.engine, invocation))

    async def queue(self, engine, *names):
        """Queue a call for each name behind a holder that waits for `release`."""
        self.engine, self.holder = engine, await engine.send(self.hold)
        calls = [await engine.send(self.add_in_thread if name.isupper() else self.add, name) for name in names]
        await engine.settle()
        return calls

    async def release(self, call=None):
        await self.engine.signal((call or self.holder).id, "go", True)
        await self.engine.settle()

    def submit_after_body(self, name, command):
        """Put a command into the log after the body of ``name`` has run, but ahead of the frames that it has sent."""
        node = self.engine._driver.node
        (served,) = self.engine._driver.app._served.values()
        receive = served.node.receive

        def intercept(data):
            if name in self.bodies:
                del served.node.receive
                node._processor.submit(command)
            receive(data)

        served.node.receive = intercept


def status(engine, invocation):
    return engine._driver.node.storage.get(t.INVOCATIONS, b"", t.sortable_id(decode_invocation_id(invocation))).status


async def results(calls):
    found = []
    for call in calls:
        try:
            found.append(await call.result())
        except TerminalError as error:
            found.append(f"!{error.message}")
    return found


async def test_queued_calls_share_log_entries_and_each_body_runs_once():
    account, names = Account(), [chr(ord("a") + number % 26) for number in range(100)]
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, *names)
        processor = engine._driver.node._processor
        before = processor.applied_index
        await account.release()
        assert await results(calls) == ["".join(names[: end + 1]) for end in range(100)]
        assert processor.applied_index - before < 10
        assert account.bodies == names


async def test_slow_handlers_do_not_hold_up_the_answers_ahead_of_them():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a", "b", "c", "d")
        (served,) = engine._driver.app._served.values()
        served.session.environment.slices._monotonic_ms = lambda: 1_000 * len(account.bodies)
        loop, iterations = asyncio.get_running_loop(), []

        def watch():
            iterations.append(len(account.bodies))
            if len(account.bodies) < 4:
                loop.call_soon(watch)

        watch()
        await account.release()
        assert await results(calls) == ["a", "ab", "abc", "abcd"]
        assert {2, 3} <= set(iterations)


@pytest.mark.parametrize("lazy_state", [False, True])
@pytest.mark.parametrize("kind", ["step", "sleep", "refuse", "many", "large"])
async def test_every_kind_of_handler_runs_once_and_in_order(kind, lazy_state):
    account, names = Account(lazy_state=lazy_state), ["a", f"b {kind}", "c", "D", f"e {kind}"]
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, *names)
        await account.release()
        assert [each.lstrip("!") for each in await results(calls)] == ["a", "ab", "abc", "abcD", "abcDe"]
        assert account.bodies == names


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_a_step_starts_only_after_the_calls_ahead_are_durable(replay):
    account = Account()
    async with Engine([account.service], replay=replay) as engine:
        calls = await account.queue(engine, "a", "b step", "c step")
        await account.release()
        assert await results(calls) == ["a", "ab", "abc"]
        assert account.steps == [Status.INVOKED, Status.INVOKED]


@pytest.mark.parametrize(("kind", "names"), [("fail", "ab"), ("long sleep", "ab"), ("checkpoint", "ab+")])
async def test_a_call_behind_one_that_needs_another_attempt_waits_for_that(kind, names):
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a", f"b {kind}", "c")
        await account.release()
        assert await results(calls) == ["a", names, names + "c"]
        assert account.bodies.count("c") == 1


@pytest.mark.parametrize(("operation", "failure"), [(c.Cancel, "!cancelled"), (c.Kill, "!killed")])
@pytest.mark.parametrize("victim", ["b", "b step"])
async def test_a_call_that_is_ended_after_it_ran_speculatively_has_no_effect(operation, failure, victim):
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a", victim, "c")
        account.submit_after_body(victim, operation(decode_invocation_id(calls[1].id)))
        await account.release()
        assert await results(calls) == ["a", failure, "ac"]
        assert victim in account.bodies
        assert account.steps == []


async def test_calls_that_ran_on_the_state_of_a_killed_holder_run_again():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a", "b", "c step")
        account.submit_after_body("c step", c.Kill(decode_invocation_id(calls[0].id)))
        await account.release()
        assert await results(calls) == ["!killed", "b", "bc"]
        assert len(account.steps) == 1


async def test_a_call_that_is_cancelled_while_it_waits_in_the_app_never_runs():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a wait", "b", "c")
        await account.release()
        (served,) = engine._driver.app._served.values()
        assert served.session.calls == 3
        assert [status(engine, call.id) for call in calls] == [Status.INVOKED, Status.INBOXED, Status.INBOXED]
        await engine.cancel(calls[1].id)
        await account.release(calls[0])
        assert await results(calls) == ["a", "!cancelled", "ac"]
        assert account.bodies == ["a wait", "c"]


async def test_queued_calls_see_an_operators_edit():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a", "b", "c")
        account.submit_after_body("c", c.EditState("account", "k", ((b"mark", b'"-"'),), (), False))
        await account.release()
        assert await results(calls) == ["a", "a-b", "a-b-c"]


async def test_a_signal_for_a_queued_call_reaches_it():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a wait", "b wait")
        await account.release()
        await account.release(calls[1])
        await account.release(calls[0])
        assert await results(calls) == ["a", "ab"]


async def test_a_value_expires_between_two_pipelined_calls():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a ttl", "b ttl sleep", "c")
        await account.release()
        assert await results(calls) == ["a", "ab", "c"]


async def test_a_new_limit_holds_for_calls_that_wait_in_the_app():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a wait", "b")
        await account.release()
        node, rule = engine._driver.node, flow.LimitRule(flow.Limit(0))
        node.process.run(lambda: node._processor.submit(c.SetLimitRule("account", rule)))
        await engine.advance(1)
        await account.release(calls[0])
        assert status(engine, calls[1].id) is Status.LIMITED
        node.process.run(lambda: node._processor.submit(c.SetLimitRule("account", None)))
        await engine.advance(1)
        assert await results(calls) == ["a", "ab"]


async def test_queued_calls_run_on_a_new_deployment():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a wait", "b", "c")
        await account.release()
        await engine.deploy([Account(prefix="2").service])
        await account.release(calls[0])
        assert await results(calls) == ["a", "a2b", "a2b2c"]


@pytest.mark.parametrize("part", ["app", "node"])
async def test_a_crash_does_not_count_against_queued_calls(part):
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a wait", "b", "c")
        await account.release()
        await engine.crash(part)
        await account.release(calls[0])
        assert await results(calls) == ["a", "ab", "abc"]
        rows = [engine._driver.node._processor.invocation(decode_invocation_id(call.id)) for call in calls[1:]]
        assert [row.attempt for row in rows] == [1, 1]


async def test_a_draining_app_hands_back_the_calls_that_wait_in_it():
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        await account.queue(engine, "a wait", "b", "c")
        await account.release()
        (served,) = engine._driver.app._served.values()
        served.session.drain()
        await engine.settle()
        assert (served.session.calls, len(served.node.streams)) == (0, 0)
        assert account.bodies == ["a wait"]


async def test_a_pipeline_counts_as_one_attempt(monkeypatch):
    options = InvokerOptions(concurrent_attempts_max=1, hold_seconds=0.0)
    monkeypatch.setattr("holdfast_cluster.embedding.in_memory.node.InvokerOptions", lambda **_: options)
    account = Account()
    async with Engine([account.service], replay="never") as engine:
        calls = await account.queue(engine, "a wait", "b step", "c")
        await account.release()
        node = engine._driver.node
        other = c.Target("account", "add", "other", c.HandlerType.EXCLUSIVE)
        invoke = c.Invoke(bytes(24), other, b"\x72\x05\x0a\x03" + b'"z"')
        account.submit_after_body("b step", invoke)
        await account.release(calls[0])
        assert await results(calls) == ["a", "ab", "abc"]
        await engine.settle()
        assert account.bodies == ["a wait", "b step", "c", "z"]
        assert node._processor._duties._invoker.in_flight == 0


async def test_interceptors_and_a_codec_apply_to_each_call():
    class Shouting(Interceptor):
        async def handler(self, ctx, call, proceed):
            result = await proceed()
            return result and result.upper()

    account = Account()
    async with Engine([account.service], replay="never", codec=Scrambled(), interceptors=[Shouting()]) as engine:
        calls = await account.queue(engine, "a", "b step", "c")
        await account.release()
        assert await results(calls) == ["A", "AB", "ABC"]
        assert await engine.call(account.add, "d") == "ABCD"


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_each_call_has_its_spans_once(monkeypatch, is_interrupted):
    spans = []
    monkeypatch.setattr(
        "holdfast_cluster.embedding.in_memory.node.Invoker", partial(Invoker, spans=SimpleNamespace(add=spans.append))
    )
    account, target = Account(), c.Target("account", "add", "k", c.HandlerType.EXCLUSIVE)
    async with Engine([account.service], replay="never") as engine:
        await account.queue(engine)
        node = engine._driver.node
        for name in b"abc":
            context = TraceContext(bytes([name] * 16), bytes([name] * 8), 1, "")
            body = context_headers(context) + b'\x72\x05\x0a\x03"%c"' % name
            node.process.run(partial(node._processor.submit, c.Invoke(bytes([name] * 24), target, body)))
        if is_interrupted:
            account.submit_after_body("c", c.EditState("account", "k", (), (), False))
        await account.release()
        assert account.bodies == ["a", "b", "c", "b", "c"][: 5 if is_interrupted else 3]
        found = sorted((span.context.trace_id[:1], span.name.split()[0]) for span in spans)
        kinds = ("invocation-attempt", "invocation-end", "invocation-start")
        assert found == [(name, kind) for name in (b"a", b"b", b"c") for kind in kinds]
