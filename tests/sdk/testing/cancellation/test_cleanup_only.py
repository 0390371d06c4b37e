"""A cancelled handler can only clean up."""

import asyncio
import contextlib
import sys
from contextlib import suppress

import pytest

from holdfast import Cancelled, Context, Event, Interceptor, Service, TerminalError, VirtualObject, Workflow, saga
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import CLEANUP_RULES, rules_field
from holdfast._handler.runners import cancelled_tasks
from holdfast.adapters import before_handler_ends
from holdfast.testing import Engine

IS_MONITORED = sys.version_info >= (3, 12)
MONITORED = pytest.mark.skipif(not IS_MONITORED, reason="Python 3.11 does not report the handlers that an error enters")
CANCELLED = "409 cancelled"
ledger: list[str] = []
post = Service("post")
shipped = Event("shipped", str)


def note(what: str) -> None:
    ledger.append(what)


@post.handler
async def record(ctx: Context, what: str) -> None:
    await ctx.run(note, what)


@post.handler
async def record_later(ctx: Context, what: str) -> None:
    await ctx.sleep(10)
    await ctx.run(note, what)


@pytest.fixture(params=["always", "never"])
def play(request):
    """Run a handler, and cancel it after 5 seconds. Return what has happened, including its end."""

    async def play(code, *, kind=Service, **options):
        ledger.clear()
        service = kind("shop")
        handler = (service.main if kind is Workflow else service.handler)(name="code", **options)(code)
        async with Engine([service, post], replay=request.param) as engine:
            run = await engine.send(handler if kind is Service else handler["key"])
            await engine.advance(5)
            if "deadline" not in options:
                await run.cancel()
            try:
                end = f"returned {await run.result()}"
            except TerminalError as error:
                end = f"{error.code} {error.message.partition(':')[0]}"
            await engine.advance(1000)
        return [*ledger, end]

    return play


async def swallow(ctx):
    with suppress(Exception):
        await ctx.sleep(100)


async def hold(ctx):
    async with ctx.hold("printer"):
        note("held")


async def in_a_task(ctx):
    await asyncio.gather(swallow(ctx), send_mail(ctx), return_exceptions=True)


async def send_mail(ctx):
    await ctx.run(note, "mail")


OPERATIONS = {
    "step": lambda ctx: ctx.run(note, "mail"),
    "call": lambda ctx: ctx.call(record, "mail"),
    "call by name": lambda ctx: ctx.call_by_name("post", "record", "mail"),
    "send": lambda ctx: ctx.send(record, "mail").invocation_id,
    "send by name": lambda ctx: ctx.send_by_name("post", "record", "mail").invocation_id,
    "sleep": lambda ctx: ctx.sleep(1),
    "asyncio.sleep": lambda ctx: asyncio.sleep(1),
    "signal": lambda ctx: ctx.signal("go", str),
    "awakeable": lambda ctx: ctx.awakeable(str),
    "promise": lambda ctx: ctx.promise("go", str),
    "attach": lambda ctx: ctx.attach(ctx.id),
    "publish": lambda ctx: ctx.publish(shipped["a"], "mail"),
    "wait_for": lambda ctx: ctx.wait_for(shipped["a"]),
    "ask": lambda ctx: ctx.ask("Go on?", bool),
    "send_signal": lambda ctx: asyncio.sleep(0, ctx.send_signal(ctx.id, "go", "mail")),
    "reject_signal": lambda ctx: asyncio.sleep(0, ctx.reject_signal(ctx.id, "go", "no")),
    "checkpoint": lambda ctx: ctx.checkpoint(),
    "hold": hold,
    "task": in_a_task,
    "new shield": lambda ctx: asyncio.shield(send_mail(ctx)),
}


@pytest.mark.parametrize("operation", OPERATIONS)
async def test_work_after_the_clause_raises_what_except_exception_does_not_catch(play, operation):
    async def code(ctx) -> str:
        await swallow(ctx)
        for _ in range(2):
            try:
                await OPERATIONS[operation](ctx)
            except Exception:  # noqa: BLE001 - that is the point
                await ctx.run(note, "caught")
        return "done"

    assert await play(code, kind=Workflow) == [CANCELLED]


@pytest.mark.parametrize("answer", ["resolve_awakeable", "reject_awakeable"])
async def test_an_awakeable_is_not_answered_after_the_clause(play, answer):
    async def code(ctx: Context) -> None:
        awakeable = ctx.awakeable(str)
        await swallow(ctx)
        getattr(ctx, answer)(awakeable.id, "yes")

    assert await play(code) == [CANCELLED]


async def mailing(ctx: Context) -> int:
    refused = 0
    for number in range(10):
        try:
            await ctx.sleep(2)
            await ctx.run(note, f"mail {number}")
        except TerminalError:
            refused += 1
    return refused


def blocking_mailing(ctx: Context) -> int:
    refused = 0
    for number in range(10):
        try:
            ctx.sleep(2).result()
            ctx.run(note, f"mail {number}").result()
        except TerminalError:
            refused += 1
    return refused


@pytest.mark.parametrize("code", [mailing, blocking_mailing])
@pytest.mark.parametrize(("options", "end"), [({}, CANCELLED), ({"deadline": 5}, "408 deadline exceeded")])
async def test_a_mailing_stops(play, code, options, end, caplog):
    assert await play(code, **options) == ["mail 0", "mail 1", end]
    (warning,) = [text for text in caplog.messages if "can only clean up" in text]
    assert __file__ in warning


@pytest.mark.parametrize("code", [mailing, blocking_mailing])
async def test_an_invocation_of_the_previous_release_goes_on(play, code, monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", CLEANUP_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(CLEANUP_RULES - 1))
    assert (await play(code))[-2:] == ["mail 9", "returned 1"]


async def test_a_handler_that_only_writes_its_state_and_returns_keeps_its_result(play):
    async def code(ctx) -> str:
        await swallow(ctx)
        ctx.set("status", "stopped")
        ctx.set_attributes(status="stopped")
        return await ctx.get("status", str)

    assert await play(code, kind=VirtualObject) == ["returned stopped"]


class Audit(Interceptor):
    async def handler(self, ctx, call, proceed):
        result = await proceed()
        await ctx.run(note, "audit")
        return result


@pytest.mark.parametrize(("goes_on", "end"), [(False, ["audit", "returned stopped"]), (True, [CANCELLED])])
async def test_an_interceptor_may_record_the_result_of_a_cancelled_handler(play, goes_on, end):
    async def code(ctx: Context) -> str:
        await swallow(ctx)
        if goes_on:
            await in_a_task(ctx)
            await send_mail(ctx)
        return "stopped"

    assert await play(code, interceptors=[Audit()]) == end


# ---------------------------------------------------------------- what counts as cleanup


async def refuse() -> None:
    raise TerminalError("no")


async def in_a_clause(ctx):
    try:
        await ctx.sleep(100)
    except TerminalError:
        await ctx.sleep(1)
        await ctx.run(note, "refund")


async def after_a_failure_in_a_helper(ctx):
    async def clean_up():
        with suppress(TerminalError):
            await ctx.run(refuse)
        await ctx.run(note, "refund")

    try:
        await ctx.sleep(100)
    except TerminalError:
        await clean_up()


async def in_tasks_of_a_clause(ctx):
    async def refund():
        await ctx.sleep(1)
        await ctx.run(note, "refund")

    async def start():
        return asyncio.create_task(refund())

    task = None
    try:
        await ctx.sleep(100)
    except Cancelled:
        task = asyncio.create_task(start())
    await (await task)


async def in_finally(ctx):
    try:
        await swallow(ctx)
    finally:
        await ctx.run(note, "refund")


async def in_an_exit(ctx):
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(ctx.run, note, "refund")
        await swallow(ctx)


async def in_a_shielded_task(ctx):
    async def refund():
        await ctx.sleep(10)
        await asyncio.create_task(ctx.run(note, "refund"))

    task = asyncio.create_task(refund())
    with suppress(Cancelled):
        await asyncio.shield(task)
    await task


async def in_a_task_that_the_clause_needs(ctx):
    async def consume():
        await ctx.run(note, await queue.get())

    queue = asyncio.Queue()
    task = asyncio.create_task(consume())
    try:
        await ctx.sleep(100)
    except Cancelled:
        queue.put_nowait("refund")
        await task


async def in_a_task_that_a_group_needs(ctx, has_group=True):
    async def consume():
        await ctx.run(note, await queue.get())

    async def work():
        try:
            await ctx.sleep(100)
        finally:
            queue.put_nowait("refund")
            await task

    queue = asyncio.Queue()
    task = asyncio.create_task(consume())
    with suppress(Cancelled):
        if not has_group:
            await asyncio.gather(work())
        async with asyncio.TaskGroup() as group:
            group.create_task(work())


async def in_a_task_that_a_gather_needs(ctx):
    await in_a_task_that_a_group_needs(ctx, has_group=False)


async def in_the_exit_of_a_framework(ctx):
    framework = {"__name__": "pydantic_ai.run", "refund": lambda: ctx.run(note, "refund")}
    source = "class Run:\n async def __aenter__(self): ...\n async def __aexit__(self, *_): await refund()"
    exec(source, framework)  # noqa: S102 - a framework is known by its module
    with suppress(Cancelled):
        async with framework["Run"]():
            await ctx.sleep(100)


@pytest.mark.parametrize(
    "body",
    [
        in_a_clause,
        after_a_failure_in_a_helper,
        in_tasks_of_a_clause,
        in_finally,
        in_an_exit,
        in_a_shielded_task,
        in_a_task_that_the_clause_needs,
        in_a_task_that_a_group_needs,
        in_a_task_that_a_gather_needs,
        in_the_exit_of_a_framework,
    ],
)
async def test_cleanup_runs(play, body):
    async def code(ctx: Context) -> None:
        await body(ctx)

    assert await play(code) == ["refund", "returned None"]


async def skip_failures(ctx, tasks):
    for each in asyncio.as_completed(tasks):
        with suppress(TerminalError):
            await each


async def await_each(ctx, tasks):
    for each in tasks:
        await each


async def clean_up_slowly(ctx, tasks):
    try:
        await asyncio.wait(tasks)
    finally:
        await asyncio.gather(asyncio.shield(pause(ctx)))


async def pause(ctx):
    await ctx.sleep(100)


@pytest.mark.parametrize("wait", [skip_failures, await_each, clean_up_slowly])
async def test_tasks_that_the_cancellation_has_missed_stop_unless_cleanup_waits_for_them(play, wait):
    async def mail(ctx, turn, number):
        async with turn:
            with suppress(TerminalError):
                await ctx.run(note, f"mail {number}")
                await ctx.sleep(3)

    async def code(ctx: Context) -> None:
        turn = asyncio.Lock()
        await wait(ctx, [asyncio.create_task(mail(ctx, turn, number)) for number in range(10)])

    assert await play(code) == ["mail 0", "mail 1", CANCELLED]


async def test_a_saga_that_is_cancelled_while_it_is_undone_advises_no_refund_by_hand(play, caplog):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(record_later, "refund")
            raise TerminalError("sold out")

    assert await play(code) == ["refund", CANCELLED]
    assert "by hand" not in caplog.text


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_run_that_has_paused_for_a_mistake_refunds_when_it_is_cancelled(play, is_async):
    async def code(ctx: Context) -> None:
        await ctx.run(note, "charge")
        try:
            ctx.sleep(100)
        except TerminalError:
            await ctx.run(note, "refund")
            raise

    def blocking(ctx: Context) -> None:
        ctx.run(note, "charge").result()
        try:
            ctx.sleep(100)
        except TerminalError:
            ctx.run(note, "refund").result()
            raise

    assert await play(code if is_async else blocking) == ["charge", "refund", CANCELLED]


async def test_the_cleanup_of_an_adapter_runs_after_a_cancelled_handler(play):
    async def code(ctx: Context) -> None:
        before_handler_ends(lambda: send_mail(ctx))
        await ctx.sleep(100)

    assert await play(code) == ["mail", CANCELLED]


async def test_a_task_that_is_refused_during_the_cleanup_leaves_the_result_alone(play, caplog):
    async def beat(ctx):
        await ctx.sleep(10)
        await ctx.run(note, "beat")

    async def code(ctx: Context) -> str:
        task = asyncio.create_task(beat(ctx))
        try:
            await ctx.sleep(100)
        except Cancelled:
            await ctx.sleep(100)
        return f"{task.cancelled()}"

    assert await play(code) == ["returned True"]
    assert "put the task under asyncio.shield" in caplog.text


async def test_a_handler_whose_task_has_swallowed_the_cancellation_gets_an_ordinary_one(play):
    async def code(ctx: Context) -> None:
        await asyncio.create_task(swallow(ctx))
        for _ in range(3):
            try:
                await ctx.run(note, "ship")
            except TerminalError:
                await ctx.run(note, "refund")

    assert await play(code) == ["refund", CANCELLED]


# ---------------------------------------------------------------- cleanup around a refusal


async def optional_mails(ctx):
    for _ in range(3):
        try:
            await ctx.sleep(100)
        except TerminalError:
            await ctx.run(note, "no mail")


async def refund_and_raise(ctx: Context) -> None:
    try:
        await optional_mails(ctx)
    except TerminalError:
        await ctx.run(note, "refund")
        raise


async def refund_in_a_helper(ctx: Context) -> str:
    async def deliver() -> str:
        status = "shipped"
        try:
            await optional_mails(ctx)
        except TerminalError:
            await ctx.run(note, "refund")
            status = "refunded"
        ctx.log.info("the order is %s", status)
        return status

    status = await deliver()
    await ctx.run(note, "went on")
    return status


async def refund_in_a_context_manager(ctx: Context) -> None:
    @contextlib.asynccontextmanager
    async def paid():
        try:
            yield
        except TerminalError:
            await ctx.run(note, "refund")
            raise

    for _ in range(2):
        with suppress(TerminalError):
            async with paid():
                await optional_mails(ctx)


async def refund_in_a_loop(ctx: Context) -> None:
    for _ in range(3):
        try:
            await optional_mails(ctx)
        except TerminalError:
            await ctx.run(note, "refund")
    await ctx.run(note, "went on")


async def refund_in_an_exit(ctx: Context) -> None:
    class Paid(contextlib.AbstractAsyncContextManager):
        async def __aexit__(self, kind, error, trace):
            if isinstance(error, TerminalError):
                await ctx.run(note, "refund")

    async with Paid():
        await optional_mails(ctx)


async def refund_after_an_optional_step(ctx: Context) -> str:
    try:
        try:
            await ctx.sleep(100)
        except TerminalError:
            await ctx.run(note, "no mail")
        await ctx.run(note, "ship")
    except TerminalError:
        await ctx.run(note, "refund")
        return "refunded"
    return "shipped"


async def refund_for_tasks(ctx: Context) -> None:
    try:
        try:
            await ctx.sleep(100)
        except TerminalError:
            await ctx.run(note, "no mail")
        await asyncio.gather(optional_mails(ctx), send_mail(ctx))
    except Exception:
        await ctx.run(note, "refund")
        raise


async def refund_for_a_shield(ctx: Context) -> None:
    try:
        try:
            await ctx.sleep(100)
        except TerminalError:
            await ctx.run(note, "no mail")
        await asyncio.shield(send_mail(ctx))
    except TerminalError:
        await ctx.run(note, "refund")
        raise


async def refund_if_cancelled(ctx: Context) -> str:
    try:
        await optional_mails(ctx)
    except Cancelled as error:
        await ctx.run(note, "refund" if (error.code, error.message) == (409, "cancelled") else repr(error))
    return "done"


async def refund_in_a_saga(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(note, "refund")
        await optional_mails(ctx)


def blocking_refund(ctx: Context) -> str:
    try:
        for _ in range(3):
            try:
                ctx.sleep(100).result()
            except TerminalError:
                ctx.run(note, "no mail").result()
    except TerminalError:
        ctx.run(note, "refund").result()
        return "refunded"
    return "shipped"


FURTHER_OUT = (
    refund_and_raise,
    refund_in_a_loop,
    refund_in_an_exit,
    refund_in_a_helper,
    refund_in_a_context_manager,
    refund_for_tasks,
    blocking_refund,
)


@pytest.mark.parametrize(
    "code",
    [
        refund_after_an_optional_step,
        refund_for_a_shield,
        refund_if_cancelled,
        refund_in_a_saga,
        *(pytest.param(each, marks=MONITORED) for each in FURTHER_OUT),
    ],
)
async def test_a_refund_around_a_clause_that_goes_on_runs_once(play, code):
    assert await play(code) == ["no mail", "refund", CANCELLED]


@MONITORED
async def test_the_clause_of_a_helper_that_returns_does_not_run_again(play):
    async def try_to_mail(ctx) -> bool:
        try:
            await ctx.sleep(100)
        except TerminalError:
            await ctx.run(note, "no mail")
            return False
        return True

    async def code(ctx: Context) -> int:
        await try_to_mail(ctx)
        await asyncio.gather(try_to_mail(ctx), try_to_mail(ctx), return_exceptions=True)
        return await try_to_mail(ctx)

    assert await play(code) == ["no mail", CANCELLED]


@pytest.mark.parametrize("caught", [Exception, Cancelled, asyncio.CancelledError])
async def test_an_endless_loop_ends_whatever_it_catches(play, caught):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "undo")
            try:
                for _ in range(100):
                    with suppress(caught):
                        await ctx.sleep(100)
                note("went on for ever")
            except TerminalError:
                await ctx.run(note, "reported")
                raise

    is_reported = caught is Exception and IS_MONITORED
    assert await play(code) == ["reported"] * is_reported + ["undo", CANCELLED]


async def test_an_endless_loop_ends_although_it_ignores_the_errors_of_its_tasks(play, monkeypatch):
    monkeypatch.setattr(cancelled_tasks, "LATE_TASKS_MAX", 20)

    async def code(ctx: Context) -> None:
        await swallow(ctx)
        for _ in range(100):
            await asyncio.gather(send_mail(ctx), return_exceptions=True)
        note("went on for ever")

    assert await play(code) == [CANCELLED]


async def test_a_plain_handler_that_ignores_every_cancellation_ends(play):
    def code(ctx: Context) -> None:
        while True:
            with suppress(Cancelled):
                ctx.sleep(100).result()

    assert await play(code) == [CANCELLED]


async def test_an_error_that_would_be_retried_after_a_refusal_ends_the_run(play):
    async def code(ctx: Context) -> None:
        await swallow(ctx)
        (result,) = await asyncio.gather(send_mail(ctx), return_exceptions=True)
        raise ValueError(result)

    assert await play(code) == [CANCELLED]
