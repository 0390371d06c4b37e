"""Errors and retries of handlers and steps, as their author sees them."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest

from holdfast import (
    Context,
    ObjectContext,
    RetryableError,
    RetryPolicy,
    SharedContext,
    TerminalError,
    VirtualObject,
)
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk import programs as p
from tests.sdk.driver import AttemptFailed, MakeDriver
from tests.sdk.inline_handlers import failure, service

# -------------------------------------------------------------------- errors


async def test_an_exception_is_reported_with_its_trace_and_not_recorded(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        raise ValueError("out of luck")

    made, target = service(handler)
    driver = make_driver(made)
    error = await failure(driver, target)

    assert (error.code, error.message) == (500, "ValueError: out of luck")
    assert "test_handlers.py" in error.stacktrace
    assert [code for code, _ in next(iter(driver.records.values())).journal] == [M.INPUT]


async def test_failed_attempt_is_replayed_without_repeating_its_steps(make_driver: MakeDriver) -> None:
    runs: list[str] = []

    def step() -> int:
        runs.append("step")
        return 7

    async def handler(ctx: Context) -> int:
        runs.append("handler")
        value = await ctx.run(step)
        if ctx.attempt < 3:
            raise OSError("try again")
        return value

    made, target = service(handler)
    assert await make_driver(made, retries=5).call(target) == 7
    assert runs == ["handler", "step", "handler", "handler"]


async def test_errors_in_a_task_group_are_named(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        async def fails(number: int) -> None:
            raise ValueError(f"number {number}")

        async with asyncio.TaskGroup() as group:
            group.create_task(fails(1))
            group.create_task(fails(2))

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert error.message == "ExceptionGroup of ValueError: number 1; ValueError: number 2"


async def test_terminal_errors_in_a_task_group_are_terminal(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.run(p.broke, 1))

    made, target = service(handler)
    with pytest.raises(TerminalError, match="no 1") as error:
        await make_driver(made).call(target)
    assert error.value.code == 402
    assert error.value.metadata == {"reason": "poor"}


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b'{"id": "1", "cents": "x"}', r"input of things/saga is not valid: `order`: .*\$\.cents"),
        pytest.param(b'{"id": "1", "x": ' + b"[" * 2_000_000, "`order`: the JSON is nested too deeply", id="deep"),
        (b"", "`order`"),
        (b"{", "`order`: "),
    ],
)
async def test_invalid_input_is_a_400_that_names_the_field(make_driver: MakeDriver, body: bytes, text: str) -> None:
    driver = make_driver(p.things)
    record = driver.begin_raw(p.saga.definition, "", body)
    with pytest.raises(TerminalError, match=text) as error:
        await driver.result(record)
    assert error.value.code == 400


async def test_a_result_that_cannot_be_serialised_is_a_clear_500(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> object:
        return object()

    made, target = service(handler)
    with pytest.raises(TerminalError, match=r"result of made/handler can't be serialised: .*object") as error:
        await make_driver(made).call(target)
    assert error.value.code == 500


@pytest.mark.parametrize(
    ("use", "text"),
    [
        (lambda ctx: ctx.step(name="weird", type=Any)(object), "result of step 'weird' can't be serialised"),
        (lambda ctx: ctx.set("weird", object()), "state 'weird' can't be serialised"),
        (lambda ctx: ctx.call(p.greet, object()), "argument of things/greet .*`name`"),
    ],
)
async def test_a_value_that_cannot_be_serialised_is_named(make_driver: MakeDriver, use: Any, text: str) -> None:
    box = VirtualObject("box")

    @box.handler
    async def handler(ctx: ObjectContext) -> None:
        if (done := use(ctx)) is not None:
            await done

    with pytest.raises(TerminalError, match=text):
        await make_driver(box, p.things).call(handler["k"])


@pytest.mark.parametrize("write", ["set", "clear"])
async def test_a_shared_handler_that_writes_state_fails_at_the_call(make_driver: MakeDriver, write: str) -> None:
    things = VirtualObject("things")

    @things.shared
    async def sneak(ctx: SharedContext) -> None:
        getattr(ctx, write)(*(("x", 1) if write == "set" else ("x",)))

    with pytest.raises(TerminalError, match=rf"ctx\.{write} in things/sneak: a shared handler only reads"):
        await make_driver(things).call(sneak["k"])


async def test_a_service_has_no_state(make_driver: MakeDriver) -> None:
    async def handler(ctx: ObjectContext) -> None:
        await ctx.get("x", int)

    made, target = service(handler)
    with pytest.raises(TerminalError, match="a service has no state"):
        await make_driver(made).call(target)


async def test_sys_exit_in_a_handler_does_not_end_the_process(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        raise SystemExit(3)

    made, target = service(handler)
    assert "the handler raised SystemExit" in (await failure(make_driver(made), target)).message


@pytest.mark.parametrize(
    ("given", "expected"), [(402, 402), (1_001, 1_001), (0, 500), (-1, 500), (2**32, 500), (None, 500)]
)
async def test_a_terminal_error_ends_the_invocation_whatever_its_code(
    make_driver: MakeDriver, given: Any, expected: int
) -> None:
    async def handler(ctx: Context) -> None:
        raise TerminalError("no", code=given)

    made, target = service(handler)
    with pytest.raises(TerminalError, match="no") as failed:
        await make_driver(made).call(target)
    assert failed.value.code == expected


async def test_terminal_error_accepts_any_message(make_driver: MakeDriver) -> None:
    """The messages are an exception object, a file name that is not UTF-8, and a huge response."""
    text: list[Any] = [KeyError("x"), "file \udcff", "x" * 40_000_000]
    metadata: dict[str, Any] = {"file": "\udcff", "\udcff": "file"}

    async def handler(ctx: Context, number: int) -> None:
        def step() -> None:
            raise TerminalError(text[number], **metadata)

        await ctx.run(step)

    made, target = service(handler)
    driver = make_driver(made)
    for number, expected in enumerate(["'x'", "file \\udcff", "x" * 999_988 + " [truncated]"]):
        with pytest.raises(TerminalError) as failed:
            await driver.call(target, number)
        assert (failed.value.message, failed.value.metadata) == (expected, {"file": "\\udcff", "\\udcff": "file"})


NO_UTF8: dict[str, Callable[[Context], object]] = {
    "the idempotency key": lambda ctx: ctx.attach(p.greet, idempotency_key="\udcff"),
    "the name of a step": lambda ctx: ctx.step(name="\udcff")(int),
    "the header file": lambda ctx: ctx.options(headers={"file": "\udcff"}),
    "the name of a header": lambda ctx: ctx.options(headers={"\udcff": "file"}),
}


@pytest.mark.parametrize("what", NO_UTF8)
async def test_string_that_is_not_utf8_is_a_terminal_error(make_driver: MakeDriver, what: str) -> None:
    async def handler(ctx: Context) -> None:
        NO_UTF8[what](ctx)

    made, target = service(handler)
    with pytest.raises(TerminalError, match=f"{what} can't be written as UTF-8"):
        await make_driver(made, p.things).call(target)


# -------------------------------------------------------------------- steps


async def test_sys_exit_in_a_step_does_not_end_the_process(make_driver: MakeDriver) -> None:
    async def leaves() -> None:
        raise SystemExit(3)

    async def handler(ctx: Context) -> None:
        await ctx.run(leaves)

    made, target = service(handler)
    assert "the step raised SystemExit" in (await failure(make_driver(made), target)).message


async def test_step_fails_terminally_when_its_attempts_are_exhausted(make_driver: MakeDriver) -> None:
    runs = 0

    async def charge() -> None:
        nonlocal runs
        runs += 1
        raise ConnectionError("card service is down")

    async def handler(ctx: Context) -> str:
        policy = RetryPolicy(initial_interval=1, factor=3, max_attempts=4)
        try:
            await ctx.step(name="charge", retry=policy)(charge)
        except TerminalError as error:
            return str(error)
        return "never"

    made, target = service(handler)
    driver = make_driver(made, retries=10)
    text = await driver.call(target)

    assert text == "step 'charge' failed 4 times, the last time with ConnectionError: card service is down"
    assert runs == 4
    errors = next(iter(driver.records.values())).errors
    assert [error.next_retry_delay for error in errors] == [1000, 3000, 9000]
    assert {(e.related_command_index, e.related_command_name, e.related_command_type) for e in errors} == {
        (1, "charge", M.RUN)
    }


async def test_step_fails_terminally_after_max_duration(make_driver: MakeDriver) -> None:
    async def fails() -> None:
        raise ConnectionError("down")

    async def handler(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(initial_interval=10, max_duration=35))(fails)

    made, target = service(handler)
    driver = make_driver(made, retries=10)
    with pytest.raises(TerminalError, match="step 'fails' failed 4 times"):
        await driver.call(target)


async def test_without_a_policy_the_node_decides_when_a_step_is_retried(
    make_driver: MakeDriver, caplog: pytest.LogCaptureFixture
) -> None:
    async def fails() -> None:
        raise ConnectionError("down")

    async def handler(ctx: Context) -> None:
        await ctx.run(fails)

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert error.message == "ConnectionError: down"
    assert not error.HasField("next_retry_delay")
    assert "in fails" in error.stacktrace
    assert f"step fails of {target.definition.path}" in caplog.messages[0]


async def test_a_failing_step_does_not_disturb_its_siblings(make_driver: MakeDriver) -> None:
    runs = {"slow": 0, "flaky": 0}

    async def slow() -> str:
        runs["slow"] += 1
        await asyncio.sleep(0.05)
        return "slow"

    async def flaky() -> str:
        runs["flaky"] += 1
        if runs["flaky"] < 3:
            raise ConnectionError("not yet")
        return "flaky"

    async def handler(ctx: Context) -> list[str]:
        retried = ctx.step(retry=RetryPolicy(initial_interval=0.001))
        return list(await asyncio.gather(ctx.run(slow), retried(flaky)))

    made, target = service(handler)
    driver = make_driver(made, retries=2)
    assert await driver.call(target) == ["slow", "flaky"]
    assert [record.attempts for record in driver.records.values()] == [1]
    assert runs == {"slow": 1, "flaky": 3}


@pytest.mark.parametrize("replay", [False, True])
async def test_steps_may_be_functions_methods_lambdas_and_partials(make_driver: MakeDriver, replay: bool) -> None:
    import functools

    class Adder:
        def __call__(self, n: int) -> int:
            return n + 1

        async def method(self, n: int) -> int:
            return n + 2

    async def handler(ctx: Context) -> list[int]:
        return [
            await ctx.run(Adder(), 1),
            await ctx.run(Adder().method, 1),
            await ctx.run(lambda: p.double(2)),
            await ctx.run(functools.partial(p.triple, 3)),
            await ctx.run(max, 5, 6),
        ]

    made, target = service(handler)
    driver = make_driver(made, replay=replay)
    assert await driver.call(target) == [2, 3, 4, 9, 6]
    commands = next(iter(driver.records.values())).commands()
    names = [pb.RunCommandMessage.FromString(body).name for code, body in commands if code == M.RUN]
    assert names == ["Adder", "method", "<lambda>", "triple", "max"]


async def test_result_of_an_untyped_step_round_trips(
    make_driver: MakeDriver,
) -> None:
    async def same(ctx: Context) -> list[Any]:
        return [
            await ctx.run(lambda: [1, {"a": None}]),
            (await ctx.run(bytes, 2)).decode(),
            (await ctx.run(p.Order, "7", 1)).id,
            (await ctx.run(functools.partial(UUID, int=1))).int,
            len(await ctx.step(type=bytes)(lambda: b"abc")),
        ]

    async def other(ctx: Context) -> bytes:
        return await ctx.run(lambda: b"abc")

    made, target = service(same)
    assert await make_driver(made).call(target) == [[1, {"a": None}], "\0\0", "7", 1, 3]
    made, target = service(other)
    assert await make_driver(made).call(target) == b"abc"


async def test_result_in_an_async_handler_advises_await(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        ctx.sleep(1).result()

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "there is no result yet" in error.message
    assert "test_handlers.py:" in error.message


async def test_unknown_step_option_is_refused(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.step(retries=3)(int)  # type: ignore[call-arg]

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    listed = error.message.partition("ctx.step has no option retries; the options are ")[2].split(", ")
    assert {"name", "retry", "timeout", "limit", "type"} <= set(listed)


async def test_wrong_arguments_of_a_step_fail_the_attempt_clearly(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.run(p.double, 1, 2)  # type: ignore[call-overload]

    made, target = service(handler)
    assert "takes 1 positional argument" in (await failure(make_driver(made), target)).message


async def test_plain_steps_run_in_parallel_threads(make_driver: MakeDriver) -> None:
    barrier = threading.Barrier(5, timeout=60)  # opens only if all five steps run at the same time

    async def handler(ctx: Context) -> list[int]:
        return sorted(await asyncio.gather(*(ctx.run(barrier.wait) for _ in range(5))))

    made, target = service(handler)
    assert await make_driver(made).call(target) == [0, 1, 2, 3, 4]


async def test_using_the_context_in_a_step_is_reported(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        async def step() -> None:
            ctx.send(p.greet, "x")

        await ctx.run(step)

    made, target = service(handler)
    error = await failure(make_driver(made, p.things), target)
    assert "a context was used outside of its handler" in error.message
    assert "test_handlers.py" in error.message


async def test_retryable_error_sets_the_retry_delay(make_driver: MakeDriver) -> None:
    """The delay overrides a step's policy, whether the step runs alone or beside another."""
    tries = {"alone": 0, "beside": 0, "handler": 0}

    def busy(name: str) -> int:
        tries[name] += 1
        if tries[name] == 1:
            raise RetryableError("busy", after=0.002)
        return tries[name]

    async def handler(ctx: Context) -> list[int]:
        step = ctx.step(retry=RetryPolicy(initial_interval=1_000, max_interval=1_000))
        done = [await step(busy, "alone"), *await asyncio.gather(step(busy, "beside"), ctx.run(asyncio.sleep, 0.1, 7))]
        return [*done, busy("handler")]

    made, target = service(handler)
    reported = [2, 2, 2]
    driver = make_driver(made, retries=len(reported))
    assert await driver.call(target) == [2, 2, 7, 2]
    assert [error.next_retry_delay for error in next(iter(driver.records.values())).errors] == reported


async def test_retryable_error_can_pause_the_invocation(make_driver: MakeDriver) -> None:
    async def unknown() -> None:
        raise RetryableError("who are you?", pause=True)

    async def handler(ctx: Context) -> None:
        await asyncio.gather(ctx.run(asyncio.sleep, 0.05), ctx.step(retry=RetryPolicy(max_attempts=1))(unknown))

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert (error.message, error.behavior) == ("RetryableError: who are you?", pb.PAUSE)


async def test_the_node_retries_a_step_in_place_and_acknowledges_its_result(make_driver: MakeDriver) -> None:
    streams = []

    async def flaky() -> None:
        streams.append(record.running)
        if len(streams) == 1:
            raise ConnectionError("not yet")

    async def handler(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(max_attempts=5))(flaky)
        raise OSError("the attempt ends")

    made, target = service(handler)
    driver = make_driver(made, retries=1)
    record = driver.begin(target)
    with pytest.raises(AttemptFailed, match="the attempt ends"):
        await driver.result(record)
    expected = (1, [M.STEP_REPORT, M.PROPOSE_RUN_COMPLETION_ACK, M.BARRIER])
    assert (record.attempts, streams[-1].received) == expected
