"""A step with ``at_most_once`` is never called twice, and reports an outcome that was lost."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import (
    Cancelled,
    Context,
    Interceptor,
    Limit,
    ObjectContext,
    OutcomeUnknown,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    needs,
)
from holdfast._handler.steps.attempt.start_gate import StartGate
from holdfast.replaying import replay
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.limits import flow
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.sdk.testing.gated_steps import Gate, interrupt, start
from tests.sdk.testing.limit_tools import set_rule, usage
from tests.sdk.testing.step_tools import detail_of, pass_time, step_records, submit
from tests.waiting import until


def serving(function, plain_handler=False, **step):
    """Return a service whose handler returns the step's result, or the class and message of its failure."""
    service = Service("bank")

    async def pay(ctx: Context) -> str:
        try:
            return await ctx.step(at_most_once=True, **step)(function)
        except (TerminalError, OutcomeUnknown) as error:
            return f"{type(error).__name__}: {error}"

    def pay_in_thread(ctx: Context) -> str:
        try:
            return ctx.step(at_most_once=True, **step)(function).result()
        except (TerminalError, OutcomeUnknown) as error:
            return f"{type(error).__name__}: {error}"

    return service, service.handler(name="pay", journal_retention="1d")(pay_in_thread if plain_handler else pay)


@pytest.mark.parametrize("plain_handler", [False, True])
@pytest.mark.parametrize("replay", ["always", "never"])
async def test_the_start_is_stored_before_the_function_runs_and_deleted_with_the_result(plain_handler, replay) -> None:
    async def transfer() -> str:
        return f"{len(step_records(engine))} stored"

    service, pay = serving(transfer, plain_handler)
    async with Engine([service], replay=replay) as engine:
        assert await engine.call(pay) == "1 stored"
        assert step_records(engine) == []


@pytest.mark.parametrize("kind", ["waits", "blocks"])
@pytest.mark.parametrize("step", [{}, {"limit": Limit(1, "bank")}, {"raises": ConnectionError}])
async def test_after_a_crash_of_the_app_the_outcome_is_unknown(kind, step) -> None:
    gate = Gate()
    service, pay = serving(getattr(gate, kind), **step)
    async with Engine([service]) as engine:
        handle = await start(engine, pay, gate)
        await engine.crash("app")
        await engine.crash("node")
        assert (await handle.result()).startswith("OutcomeUnknown: the outcome of step")
        assert (gate.started, usage(engine, "bank"), step_records(engine)) == (1, (0, 0), [])
        recording = detail_of(engine, handle.id)
    assert (await asyncio.to_thread(replay, [service], recording)).end == "ended"


async def test_a_crash_between_the_return_and_the_record_does_not_repeat_the_step() -> None:
    runs = []
    service = Service("bank")

    @service.handler
    async def pay(ctx: Context) -> None:
        await ctx.step(at_most_once=True)(lambda: runs.append(1))

    async with Engine([service], crash_rate=1.0) as engine:
        with pytest.raises(TerminalError) as raised:
            await engine.call(pay)
    assert (raised.value.metadata, runs) == ({"outcome": "unknown"}, [1])


@pytest.mark.parametrize("how", ["node", "session", "unnoticed"])
@pytest.mark.parametrize("kind", ["waits", "blocks"])
async def test_a_step_that_outlives_its_node_delivers_its_result(how, kind) -> None:
    gate = Gate()
    service, pay = serving(getattr(gate, kind), limit=Limit(1, "bank"))
    async with Engine([service]) as engine:
        handle = await start(engine, pay, gate)
        await interrupt(engine, how)
        gate.open.set()
        assert (await handle.result(), gate.started) == ("done", 1)


@pytest.mark.parametrize("how", ["node", "session", "unnoticed"])
async def test_a_step_runs_if_the_answer_to_its_start_was_lost_with_the_node(how, monkeypatch) -> None:
    runs = []
    service, pay = serving(lambda: runs.append(1) or "paid")
    async with Engine([service]) as engine:
        monkeypatch.setattr(StartGate, "start_decided", lambda self, answer: False)
        handle = await engine.send(pay)
        await engine.settle()
        assert (len(step_records(engine)), runs) == (1, [])
        monkeypatch.undo()
        await interrupt(engine, how)
        assert (await handle.result(), runs) == ("paid", [1])


async def test_a_step_that_is_queued_under_a_limit_has_not_started() -> None:
    service, pay = serving(lambda: "paid", limit="bank")
    async with Engine([service]) as engine:
        set_rule(engine, "bank", flow.Limit(0))
        handle = await engine.send(pay)
        await engine.settle()
        recording = detail_of(engine, handle.id)
        await engine.crash("app")
        set_rule(engine, "bank", None)
        assert await handle.result() == "paid"
    assert "next it runs" in (await asyncio.to_thread(replay, [service], recording)).message


@pytest.mark.parametrize(
    ("error", "step", "expected"),
    [
        (ConnectionError("reset"), {}, "OutcomeUnknown: step 'transfer' failed with ConnectionError: reset"),
        (ConnectionError("reset"), {"raises": ConnectionError}, "ConnectionError: reset"),
        (RetryableError("busy", after=1), {}, "OutcomeUnknown: step 'transfer' failed with RetryableError: busy"),
        (RetryableError("busy", pause=True), {}, "OutcomeUnknown: step 'transfer' failed with RetryableError: busy"),
        (TerminalError("no money"), {}, "TerminalError: no money"),
        (OutcomeUnknown("no answer"), {}, "OutcomeUnknown: no answer"),
        (None, {"type": int}, "OutcomeUnknown: result of step 'transfer' can't be serialised"),
    ],
)
async def test_no_failure_is_retried(error, step, expected) -> None:
    runs = []

    def transfer() -> str:
        runs.append(1)
        if error is not None:
            raise error
        return "not a number"

    service, pay = serving(transfer, name="transfer", **step)
    async with Engine([service]) as engine:
        assert (await engine.call(pay)).startswith(expected)
    assert runs == [1]


async def test_after_a_timeout_the_outcome_is_unknown() -> None:
    gate = Gate()
    service, pay = serving(gate.waits, timeout=0.01, raises=TimeoutError)
    async with Engine([service]) as engine:
        assert "is unknown: it took longer than 0.01 s" in await engine.call(pay)
    assert gate.started == 1


async def test_a_resource_that_does_not_open_is_retried_because_the_function_was_not_called() -> None:
    opened = []

    def connection() -> str:
        opened.append(1)
        if len(opened) < 5:
            raise ConnectionError
        return "paid"

    async def transfer(bank: str = needs(connection)) -> str:
        return bank

    service, pay = serving(transfer)
    async with Engine([service]) as engine:
        assert await engine.call(pay) == "paid"


class RetriesConnections(Interceptor):
    async def step(self, step, proceed):
        try:
            return await proceed()
        except ConnectionError:
            return await proceed()


@pytest.mark.parametrize("interceptors", [[], [RetriesConnections()]])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("fails_in", ["opening", "function", "closing"])
async def test_an_error_in_a_generator_is_retried_only_before_the_function(fails_in, is_async, interceptors) -> None:
    events = []

    def reach(place: str) -> None:
        events.append(place)
        if place == fails_in and events.count(place) == 1:
            raise ConnectionError if place == "opening" else OSError

    def connection():
        reach("opening")
        yield "paid"
        reach("closing")

    def blocking(bank: str = needs(connection)) -> str:
        reach("function")
        return bank

    async def awaiting(bank: str = needs(connection)) -> str:
        return blocking(bank)

    service, pay = serving(awaiting if is_async else blocking)
    async with Engine([service], interceptors=interceptors) as engine:
        result = await engine.call(pay)
    assert result.startswith("paid" if fails_in == "opening" else "OutcomeUnknown")
    assert events.count("function") == 1


async def test_an_interceptor_cannot_repeat_the_step() -> None:
    class Twice(Interceptor):
        async def step(self, step, proceed):
            await proceed()
            return await proceed()

    runs = []
    service, pay = serving(lambda: runs.append(1))
    async with Engine([service], interceptors=[Twice()]) as engine:
        assert "a second time" in await engine.call(pay)
    assert runs == [1]


async def test_a_cancelled_step_that_a_crash_cuts_off_has_an_unknown_outcome_and_is_not_started_again() -> None:
    gate, service = Gate(), Service("bank")

    @service.handler
    async def pay(ctx: Context) -> str:
        try:
            return await ctx.step(at_most_once=True)(gate.waits)
        except OutcomeUnknown:
            return "ask the bank"

    async with Engine([service]) as engine:
        handle = await start(engine, pay, gate)
        await engine.cancel(handle.id)
        await pass_time(engine, 1)
        await engine.crash("app")
        await engine.advance(120)
        assert (gate.started, await handle.result()) == (1, "ask the bank")


@pytest.mark.parametrize(("keep_through", "expected", "runs"), [(1, "OutcomeUnknown", 1), (0, "done", 2)])
async def test_a_restart_repeats_the_step_only_from_before_its_entry(keep_through, expected, runs) -> None:
    gate = Gate()
    service, pay = serving(gate.waits)
    async with Engine([service]) as engine:
        handle = await start(engine, pay, gate)
        submit(engine, c.Kill, handle.id)
        await until(lambda: gate.stopped == 1)
        gate.open.set()
        new_id = decode_invocation_id(handle.id)[:8] + bytes(range(16))
        submit(engine, lambda old: c.RestartInvocation(old, new_id, keep_through=keep_through), handle.id)
        await engine.settle()
        assert detail_of(engine, encode_invocation_id(new_id)).output.decode().startswith(f'"{expected}')
        assert gate.started == runs
        await engine.advance("2d")
        assert step_records(engine) == []


async def test_a_checkpoint_frees_the_number_of_an_abandoned_step() -> None:
    gate, service = Gate(), Service("bank")

    @service.handler
    async def pay(ctx: Context, is_first: bool) -> str:
        if not is_first:
            return await ctx.step(at_most_once=True)(lambda: "paid")
        try:
            await ctx.step(at_most_once=True)(gate.waits)
        except Cancelled:
            await ctx.checkpoint(False)
        return "not cancelled"

    async with Engine([service]) as engine:
        handle = await engine.send(pay, True)
        await until(lambda: gate.started == 1)
        await engine.cancel(handle.id)
        assert await handle.result() == "paid"


async def test_pipelined_calls_run_their_steps_once_and_in_order() -> None:
    account, runs = VirtualObject("account"), []

    @account.handler
    async def pay(ctx: ObjectContext, number: int) -> None:
        await ctx.step(at_most_once=True)(lambda: runs.append(number))
        if number == 2 and ctx.attempt == 1:
            raise RetryableError("this interrupts the pipeline")

    async with Engine([account], replay="never") as engine:
        await asyncio.gather(*(engine.call(pay["ada"], number) for number in range(8)))
    assert runs == list(range(8))


@pytest.mark.parametrize(
    "step",
    [{"retry": RetryPolicy(max_attempts=3)}, {"retry_after": True}, {"raises": OSError, "retry_if": lambda _: True}],
)
async def test_options_for_retries_are_refused(step) -> None:
    service, pay = serving(lambda: "paid", **step)
    async with Engine([service]) as engine:
        with pytest.raises(HandlerFailed, match="is never retried"):
            await engine.call(pay)
