"""Ordinary Python around handlers: custom exceptions and serdes, hanging threads, logging, unawaited tasks, and
beginners' mistakes.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import logging.config
import os
import subprocess
import sys
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from email.utils import format_datetime
from threading import Event
from typing import Any

import pytest

from holdfast import (
    Context,
    DefinitionError,
    ObjectContext,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    UsageError,
    VirtualObject,
    step_cancelled,
)
from holdfast._calls.wire import format_error, to_failure, utf8_safe
from holdfast._client.request import headers_for
from holdfast._handler.capacity import threads
from holdfast._handler.capacity.threads import Job, WorkerThreads
from holdfast._handler.runners.clock import NodeClock
from holdfast.errors import TEXT_CHARACTERS_MAX
from holdfast.logging import replaying
from holdfast.retry_policy import wait_ms
from holdfast.testing import Engine, HandlerFailed
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk import programs as p
from tests.sdk.driver import MakeDriver
from tests.sdk.inline_handlers import failure, service, settle
from tests.waiting import eventually

# -------------------------------------------------------------------- unusual errors


class NoStock(Exception):
    def __init__(self, response: Any = None) -> None:
        self.response = response

    def __str__(self) -> str:
        return f"status {self.response.status_code}"


class NoMoney(TerminalError):
    def __init__(self, account: str) -> None:  # It does not call super().__init__.
        self.account = account


class Broken:
    content_type = "application/json"

    def serialize(self, value: Any) -> bytes:
        raise KeyError("no such field")

    def deserialize(self, data: bytes) -> Any:
        return data


def raise_no_stock() -> None:
    raise NoStock


@pytest.mark.parametrize("in_step", [False, True])
async def test_error_whose_str_raises_is_reported_by_its_type(make_driver: MakeDriver, in_step: bool) -> None:
    def handler(ctx: Context) -> None:
        if in_step:
            ctx.run(raise_no_stock).result()
        raise NoStock

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert error.message.startswith("NoStock: str() of the error raised AttributeError")


async def test_keyboard_interrupt_in_a_step_fails_only_the_step(make_driver: MakeDriver) -> None:
    """The app must continue to serve its other invocations."""

    async def interrupted() -> None:
        raise KeyboardInterrupt

    async def handler(ctx: Context) -> None:
        await ctx.run(interrupted)

    made, target = service(handler)
    assert "KeyboardInterrupt" in (await failure(make_driver(made), target)).message


async def test_huge_error_message_is_truncated(make_driver: MakeDriver, caplog: pytest.LogCaptureFixture) -> None:
    async def handler(ctx: Context) -> None:
        raise ValueError("<html>" * 1_000_000)

    made, target = service(handler)
    assert len((await failure(make_driver(made), target)).message) < 10_000
    assert "made/handler" in caplog.text
    assert len(caplog.text) < 10_000


def test_the_message_of_a_terminal_error_says_that_it_was_truncated() -> None:
    assert utf8_safe("a" * TEXT_CHARACTERS_MAX) == "a" * TEXT_CHARACTERS_MAX
    message = utf8_safe("a" * (TEXT_CHARACTERS_MAX + 1))
    assert (len(message), message[-13:]) == (TEXT_CHARACTERS_MAX, "a [truncated]")


async def test_a_serde_that_raises_anything_fails_its_attempt(make_driver: MakeDriver) -> None:
    broken = Service("broken")

    @broken.handler(output_serde=Broken())
    async def handler(ctx: Context) -> int:
        return 1

    assert "KeyError: 'no such field'" in (await failure(make_driver(broken), handler)).message


async def test_exception_in_one_thread_callback_does_not_block_the_others() -> None:
    """The callbacks of all threads that have finished run in one batch."""
    loop = asyncio.get_running_loop()
    reported: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: reported.append(context))
    workers, ended = WorkerThreads(loop, "test", 4), loop.create_future()
    workers.submit(Job(raise_no_stock), lambda job: None, lambda: {}["missing"])
    eventually(lambda: len(workers._finished) == 1, "the first job has ended")
    workers.submit(Job(raise_no_stock), lambda job: None, lambda: ended.set_result(None))
    eventually(lambda: len(workers._finished) == 2, "both callbacks are in one batch")
    await asyncio.wait_for(ended, 10)
    workers.close()
    assert isinstance(reported[0]["exception"], KeyError)


async def test_terminal_error_subclass_works_without_calling_super_init(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        raise NoMoney("a-7")

    made, target = service(handler)
    with pytest.raises(TerminalError, match="a-7"):
        await make_driver(made).call(target)


@pytest.mark.parametrize("where", ["result", "state"])
async def test_oversized_value_fails_the_invocation_with_413(make_driver: MakeDriver, where: str) -> None:
    box = VirtualObject("box")

    @box.handler
    async def handler(ctx: ObjectContext) -> bytes:
        large = bytes(33 << 20)
        if where == "state":
            ctx.set("large", large)
        return large

    with pytest.raises(TerminalError, match=f"{where}.*the limit is 33554432") as failed:
        await make_driver(box).call(handler["k"])
    assert failed.value.code == 413


# -------------------------------------------------------------------- threads and processes


def fork_and(end: Callable[[], Any]) -> int:
    child = os.fork()
    return end() if child == 0 else os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
async def test_child_forked_in_a_step_exits_instead_of_serving(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> list[int]:
        return [await ctx.run(fork_and, end) for end in (lambda: 0, lambda: sys.exit(3), lambda: {}["a"])]

    made, target = service(handler)
    assert await make_driver(made).call(target) == [0, 3, 1]


async def test_exhausted_thread_pool_logs_the_functions_that_hold_it(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threads, "STARVATION_WARNING_SECONDS", 0.05)
    go = Event()

    def hang() -> None:
        go.wait(20)

    workers, quick = WorkerThreads(asyncio.get_running_loop(), "steps", 2), asyncio.Event()
    jobs = [Job(hang), Job(hang)]
    for job in jobs:
        workers.submit(job, lambda _: hang(), lambda: None)
    jobs[0].abandon()
    workers.submit(Job(time.time), lambda _: None, quick.set)
    while not caplog.records:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    text = caplog.records[0].getMessage()
    assert "all 2 threads of steps are held" in text
    assert "by hang (2), 1 of which are abandoned" in text
    assert "1 more wait for one" in text
    assert workers.stuck
    go.set()
    await asyncio.wait_for(quick.wait(), 10)
    workers.close()


async def test_step_cancelled_is_true_in_a_thread_after_its_timeout() -> None:
    seen: list[str] = []

    def export() -> None:
        while not step_cancelled():
            time.sleep(0.01)
        seen.append("stopped")

    exporter = Service("exporter")

    @exporter.handler
    async def late(ctx: Context) -> None:
        await ctx.step(timeout=0.1)(export)

    assert not step_cancelled()
    async with Engine([exporter], replay="never") as engine:
        await engine.send(late)
        for _ in range(1000):
            if seen:
                break
            await asyncio.sleep(0.01)
    assert seen


# -------------------------------------------------------------------- tasks, logs, context variables


async def test_error_of_an_unawaited_task_is_logged_once(
    make_driver: MakeDriver, caplog: pytest.LogCaptureFixture
) -> None:
    async def forgotten() -> None:
        raise KeyError("lost")

    async def handler(ctx: Context) -> None:
        task = asyncio.create_task(forgotten())
        await ctx.sleep(0.001)
        del task

    made, target = service(handler)
    await make_driver(made).call(target)
    found = [record for record in caplog.records if "never retrieved" in record.getMessage()]
    assert len(found) == 1, "and once, though the handler was replayed"
    assert found[0].levelno == logging.ERROR
    assert found[0].exc_info is not None
    assert isinstance(found[0].exc_info[1], KeyError)


async def test_dict_config_does_not_disable_the_sdk_loggers(make_driver: MakeDriver) -> None:
    lines: list[str] = []

    class Keep(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            lines.append(record.getMessage())

    async def handler(ctx: Context) -> None:
        ctx.log.warning("the handler speaks")
        raise KeyError("x")

    made, target = service(handler)
    root = logging.getLogger()
    logging.getLogger("holdfast.made")
    before = root.handlers[:], root.level
    disabled = {name: each.disabled for name in root.manager.loggerDict if (each := logging.getLogger(name))}
    try:
        logging.config.dictConfig({"version": 1, "root": {"level": "INFO"}})
        root.addHandler(keep := Keep())
        await failure(make_driver(made), target)
        root.removeHandler(keep)
        logging.getLogger("holdfast").disabled = True
    finally:
        root.handlers[:], level = before
        root.setLevel(level)
        for name, was in disabled.items():
            logging.getLogger(name).disabled = was
    assert any("the handler speaks" in text for text in lines)
    assert any("failed and will be tried again" in text for text in lines)


async def test_failing_log_handler_does_not_affect_the_attempt(
    make_driver: MakeDriver, capsys: pytest.CaptureFixture[str]
) -> None:
    """A log handler may fail because its disk is full, or its collector is unreachable."""

    class Full(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise OSError(28, "no space left")

    async def handler(ctx: Context) -> None:
        raise KeyError("x")

    made, target = service(handler)
    logging.getLogger().addHandler(full := Full())
    try:
        error = await failure(make_driver(made), target)
    finally:
        logging.getLogger().removeHandler(full)
    assert error.message.startswith("KeyError")
    reported = capsys.readouterr().err
    assert "no space left" in reported
    assert "%s failed and %s" in reported


async def test_sdk_log_records_name_the_file_that_logged_them(
    make_driver: MakeDriver, caplog: pytest.LogCaptureFixture
) -> None:
    async def handler(ctx: Context) -> None:
        raise KeyError("x")

    made, target = service(handler)
    await failure(make_driver(made), target)
    assert [record.filename for record in caplog.records if "will be tried again" in record.getMessage()] == [
        "failure.py"
    ]


async def test_replaying_lets_other_loggers_skip_replayed_lines() -> None:
    lines: list[int] = []
    speaker = Service("speaker")

    @speaker.handler
    async def handler(ctx: Context) -> None:
        for number in range(3):
            if not replaying():
                lines.append(number)
            await ctx.sleep(1)

    async with Engine([speaker]) as engine:
        await engine.call(handler)
    assert lines == [0, 1, 2], "though each await is a replay"
    assert not replaying()


async def test_repeated_failure_is_logged_with_a_traceback_only_once(
    make_driver: MakeDriver, caplog: pytest.LogCaptureFixture
) -> None:
    async def handler(ctx: Context) -> None:
        raise ConnectionError("the bank is down")

    made, target = service(handler)
    await failure(make_driver(made, retries=3), target)
    reported = [record for record in caplog.records if " failed " in record.getMessage()]
    assert [record.exc_info is not None for record in reported] == [True, False, False, False]
    assert "the bank is down" in reported[-1].getMessage()


@pytest.mark.parametrize("end", ["returns", "fails", "waits"])
async def test_handler_locals_are_freed_without_the_cycle_collector(
    make_driver: MakeDriver, caplog: pytest.LogCaptureFixture, end: str
) -> None:
    """The cycle collector runs so rarely that a hundred large bodies could accumulate in between."""
    caplog.set_level(logging.CRITICAL, "holdfast")  # pytest would retain the error's log record.
    held: list[weakref.ref[Any]] = []

    async def handler(ctx: Context) -> None:
        large = type("Large", (), {})()
        held.append(weakref.ref(large))
        if end == "fails":
            raise KeyError(large.__class__.__name__)
        if end == "waits":
            await ctx.sleep(3600)

    made, target = service(handler)
    driver = make_driver(made)
    gc.collect()
    gc.disable()
    try:
        record = driver.begin(target)
        if end == "waits":
            await settle()
            driver.half_close(record)
        else:
            await asyncio.wait([record.done])
            record.done.exception()
        await asyncio.sleep(0)
        assert [each() for each in held] == [None]
    finally:
        gc.enable()


tenant: ContextVar[str] = ContextVar("tenant", default="nobody")


async def test_each_attempt_starts_with_clean_context_variables() -> None:
    seen: list[str] = []
    tenants = Service("tenants")

    def look() -> None:
        tenant.set("the step's")

    @tenants.handler
    async def handler(ctx: Context) -> None:
        seen.append(tenant.get())
        tenant.set("the handler's")
        await ctx.run(look)
        await ctx.sleep(1)

    async with Engine([tenants]) as engine:
        tenant.set("the test's")
        await engine.call(handler)
    assert len(seen) > 2, "each await is a replay"
    assert set(seen) == {"nobody"}


# -------------------------------------------------------------------- programming mistakes


def check() -> bool:
    return False


async def free() -> int:
    return 3


@pytest.mark.filterwarnings("ignore:coroutine 'free' was never awaited")
@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        (lambda ctx: ctx.run(free).cents, "write `await` before it"),
        (lambda ctx: ctx.run(free()), "ctx.run takes a function and its arguments, as in ctx.run(function, argument)"),
        (lambda ctx: ctx.run(p.greet, "Ada"), "write ctx.call(greet, ...)"),
        (lambda ctx: ctx.run(p.add, 1), "write ctx.call(add[key], ...)"),
        (lambda ctx: ctx.run(check, ctx.run(free)), "argument is a future that was not awaited"),
        (lambda ctx: ctx.call(p.greet, "Ada", "Bob"), "things/greet can't be called with these arguments"),
        (lambda ctx: ctx.sleep(datetime(2030, 1, 1)), "has no time zone"),
        (lambda ctx: ctx.sleep("5 minits"), "is not a duration"),
        (lambda ctx: ctx.sleep(None), "the length of a sleep must be a duration"),
        (lambda ctx: ctx.send(p.greet, "Ada", delay=True), "delay must be a duration"),
        (lambda ctx: ctx.send(check, delay=60), "expected a handler made by @service.handler"),
        (
            lambda ctx: ctx.call(p.greet, "Ada", idempotency_key=7),
            "the idempotency key must be a string, got 7; convert it with str(...)",
        ),
        (
            lambda ctx: ctx.run(check, retry=3),
            "retry must be a RetryPolicy, such as RetryPolicy(max_attempts=3), got 3",
        ),
        (lambda ctx: ctx.run(check, retry=RetryPolicy(max_attempts=0)), "at least 1, not 0"),
        (lambda ctx: ctx.step(timeout="soon")(check), "is not a duration"),
        (lambda ctx: ctx.run("check", check), "ctx.step(name='check')(function, argument)"),
        (lambda ctx: ctx.runs(check), "the context has no attribute 'runs'; did you mean run?"),
    ],
)
async def test_mistake_pauses_the_invocation_and_names_line_and_remedy(
    make_driver: MakeDriver, mistake: Callable[[Any], Any], expected: str
) -> None:
    async def handler(ctx: Context) -> None:
        mistake(ctx)

    made, target = service(handler)
    error = await failure(make_driver(made, p.things, p.counter), target)
    assert expected in error.message
    assert "test_ordinary_programs.py:" in error.message
    assert error.behavior == pb.PAUSE, "a retry would fail in the same way"


async def test_mistake_fails_the_invocation_with_on_max_attempts_kill() -> None:
    hasty = Service("hasty", on_max_attempts="kill")

    @hasty.handler
    async def handler(ctx: Context) -> str:
        return await ctx.step(timeout="soon")(str)

    async with Engine([hasty]) as engine:
        with pytest.raises(HandlerFailed, match="is not a duration"):
            await engine.call(handler)


async def test_step_called_with_wrong_arguments_is_not_retried(make_driver: MakeDriver) -> None:
    def charge(card: str, cents: int) -> None:
        raise AssertionError("it never begins")

    async def handler(ctx: Context) -> None:
        await ctx.run(charge, "a card")  # type: ignore[call-arg]

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "missing 1 required positional argument: 'cents'" in error.message
    assert error.behavior == pb.PAUSE


async def test_options_may_be_passed_with_the_arguments(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> int:
        ctx.send(p.greet, "Ada", delay="1h", headers={"a": "b"})
        ctx.send(p.greet, "Ada", delay=ctx.now() + timedelta(hours=1))
        with pytest.raises(TerminalError, match="delay is for send"):
            await ctx.call(p.greet, "Ada", delay=5)  # type: ignore[call-overload]
        return await ctx.run(free, name="free of charge", timeout="5 min")  # type: ignore[call-arg]

    made, target = service(handler)
    driver = make_driver(made, p.things)
    assert await driver.call(target) == 3
    (record, *_) = driver.records.values()
    commands = record.commands()
    sends = [pb.OneWayCallCommandMessage.FromString(body) for code, body in commands if code == M.ONE_WAY_CALL]
    (step,) = [pb.RunCommandMessage.FromString(body) for code, body in commands if code == M.RUN]
    assert [header.key for header in sends[0].headers] == ["a"]
    assert abs(sends[0].invoke_time - sends[1].invoke_time) < 60_000
    assert sends[0].invoke_time > driver.now_ms
    assert step.name == "free of charge"


def test_handler_without_a_context_parameter_is_refused() -> None:
    made = Service("made")
    with pytest.raises(DefinitionError, match=r"takes 'name' in place of the context"):

        @made.handler
        async def greet(name: str) -> str:  # type: ignore[misc]
            return name


def test_error_subclasses_have_default_attributes() -> None:
    class Busy(RetryableError):
        def __init__(self, who: str) -> None:
            self.who = who

    assert (Busy("bank").after_ms, Busy("bank").pause) == (None, False)
    assert (NoMoney("a").code, NoMoney("a").metadata) == (500, {})
    assert TerminalError(message="too late").message == "too late"
    assert TerminalError("not here", code="404").code == 404  # type: ignore[arg-type]
    assert to_failure(NoMoney("a")).message == "a"
    assert to_failure(TerminalError()).message == "TerminalError"
    assert format_error(AssertionError()) == "AssertionError"
    assert issubclass(UsageError, TypeError)


def test_retry_after_accepts_the_forms_of_the_http_header() -> None:
    at = datetime.now(UTC) + timedelta(hours=1)
    for after in (3600, "3600", "1h", Decimal(3600), at, format_datetime(at, usegmt=True)):
        reported = RetryableError("busy", after=after)  # type: ignore[arg-type]
        assert reported.after_ms is not None
        assert abs(reported.after_ms - 3_600_000) < 10_000
    unclear = RetryableError("busy", after="in a while")
    assert unclear.after_ms is None
    assert str(unclear).startswith("busy (the retry policy sets the delay, because `after` is invalid: 'in a while'")


def test_options_accept_number_like_and_string_like_values() -> None:
    assert [wait_ms(given, "delay") for given in (False, -1, Decimal("0.5"))] == [0, 0, 500]  # type: ignore[arg-type]
    assert headers_for({"X-Tenant": b"acme"}, "")["x-tenant"] == "acme"  # type: ignore[dict-item]
    with pytest.raises(TypeError, match="must be a string, got 5"):
        headers_for({"X-Tenant": 5}, "")  # type: ignore[dict-item]


async def test_a_sleep_may_end_at_a_point_in_time() -> None:
    sleeper = Service("sleeper")

    @sleeper.handler
    async def handler(ctx: Context) -> float:
        before = ctx.now()
        await ctx.sleep(before + timedelta(days=3))
        await ctx.sleep(datetime(2001, 1, 1, tzinfo=UTC))
        return (ctx.now() - before).total_seconds()

    async with Engine([sleeper]) as engine:
        assert 3 * 86_400 <= await engine.call(handler) < 3 * 86_400 + 600


async def test_node_clock_follows_the_least_delayed_recent_sample() -> None:
    node_ms, passed_ms = 1_700_000_000_000, 0
    clock = NodeClock(lambda: 5_000 + passed_ms)
    clock.observe(node_ms)
    passed_ms = 800
    assert clock.now_ms() == node_ms + 800
    clock.observe(node_ms + 300)  # The message was delayed by half a second.
    assert clock.now_ms() == node_ms + 800
    passed_ms = 5_000
    clock.observe(node_ms + 900)  # A handler blocked the process for four seconds.
    assert clock.now_ms() == node_ms + 5_000
    passed_ms = 20_000
    clock.observe(node_ms - 50_000)  # The node's clock was set back.
    assert clock.now_ms() == node_ms - 50_000


PARENT = """
import asyncio, multiprocessing, signal
from holdfast import Context, Endpoint, Service

s = Service("s")

@s.handler
async def h(ctx: Context) -> None: ...

async def main():
    loop, stopped = asyncio.get_running_loop(), []
    async with Endpoint([s]).running("127.0.0.1:0"):
        loop.add_signal_handler(signal.SIGTERM, stopped.append, "the parent")
        child = multiprocessing.get_context("fork").Process(target=signal.pause)
        child.start()
        child.terminate()
        await asyncio.to_thread(child.join, 10)
        await asyncio.sleep(0.1)
        print(child.exitcode, stopped)

asyncio.run(main())
"""


def test_terminating_a_forked_child_does_not_stop_the_app() -> None:
    done = subprocess.run([sys.executable, "-c", PARENT], capture_output=True, text=True, timeout=40, check=False)
    assert done.stdout == "-15 []\n", done.stderr
