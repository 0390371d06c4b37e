"""Functions that `Service.task` has decorated, on the test engines. tests/system/apps/test_tasks.py has real nodes."""

import asyncio
import functools
import inspect
import json
import pickle
import random
import sqlite3
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from unittest import mock

import pytest

import holdfast
from holdfast import (
    Context,
    DefinitionError,
    Event,
    NotDurable,
    RetryPolicy,
    Service,
    SyncClient,
    TerminalError,
    UsageError,
    needs,
    outbox,
    saga,
    transaction_step,
)
from holdfast.discovery import manifest
from holdfast.testing import Engine, HandlerFailed, SyncEngine, _engine_loop

jobs = Service("jobs")
runs = []


@dataclass
class Report:
    user: int
    day: date


@jobs.task(timeout="30m", rate="10/s")
def export(user: int, day: date = date(2030, 1, 2)) -> Report:
    """Export a user's data."""
    runs.append(user)
    return Report(user, day)


@jobs.task
async def double(number: int) -> int:
    runs.append(number)
    await holdfast.emit(number) if number == 99 else await asyncio.sleep(0)
    return number * 2


@pytest.fixture(autouse=True)
def no_runs():
    runs.clear()


@pytest.fixture
def other():
    return Service("other")


async def test_a_task_is_still_a_function():
    assert export(7) == Report(7, date(2030, 1, 2))
    assert await double(2) == 4
    assert (export.__name__, export.__doc__) == ("export", "Export a user's data.")
    assert list(inspect.signature(export).parameters) == ["user", "day"]
    assert pickle.loads(pickle.dumps(export)) is export  # noqa: S301


async def test_sends_can_be_mocked():
    with mock.patch(f"{__name__}.export.send") as send, mock.patch.object(export, "asend", autospec=True) as asend:
        export.send(7)
        await export.asend(8)
    send.assert_called_once_with(7)
    asend.assert_awaited_once_with(8)
    with SyncEngine([jobs]):
        export.send(9).result()
    assert runs == [9]


async def test_an_async_task_can_be_mocked_as_a_whole():
    assert list(inspect.signature(double).parameters) == ["number"]
    with mock.patch(f"{__name__}.double", return_value=5):
        assert await double(1) == 5


def test_nodes_see_an_ordinary_handler():
    plain = Service("jobs")

    @plain.handler(rate="10/s")
    async def export(ctx: Context, user: int, day: date = date(2030, 1, 2)) -> Report:
        """Export a user's data."""

    @plain.handler
    async def double(ctx: Context, number: int) -> int: ...

    expected = manifest([plain])
    expected.unretried_tasks.extend(["jobs/double", "jobs/export"])
    assert manifest([jobs]) == expected


def test_options_apply_to_one_send():
    with SyncEngine([jobs]) as engine:
        later = export.options(delay="1h").options(idempotency_key="k")
        assert later.send(1).id == later.send(1).id
        assert export.send(2, day=date(2031, 1, 1)).result() == Report(2, date(2031, 1, 1))
        assert runs == [2]
        engine.advance("1h")
        assert runs == [2, 1]


def test_a_keyword_of_a_send_is_never_an_option():
    with SyncEngine([jobs]) as engine:
        with pytest.raises(TypeError, match="delay"):
            export.send(1, delay="1h")
        with pytest.raises(TypeError, match="countdown"):
            export.options(countdown=5)
        assert not list(engine.invocations())


def test_parameters_may_be_named_like_options(other):
    @other.task
    def fetch(ctx: str, /, delay: int, *, timeout: int = 1, name: str = "") -> list:
        return [ctx, delay, timeout, name]

    with SyncEngine([other]):
        assert fetch.send("c", delay=2, timeout=3, name="n").result() == ["c", 2, 3, "n"]


@pytest.mark.parametrize(
    ("function", "args", "kwargs"),
    [
        (lambda *args: list(args), (), {}),
        (lambda *args: list(args), ([1],), {}),
        (lambda **kwargs: kwargs, (), {"kwargs": 1, "at_most_once": True, "delay": 5, "self": 0}),
        (lambda to, subject="s", **fields: [to, subject, fields], ("ada",), {"link": "l"}),
        (lambda a, /, b=2, *rest, c=3, **more: [a, b, list(rest), c, more], (1, 5, 6, 7), {"d": 4}),
        (lambda a, /, b=2, *rest, c=3, **more: [a, b, list(rest), c, more], (1,), {"c": 0}),
    ],
)
def test_variable_arguments_arrive_as_in_a_plain_call(other, function, args, kwargs):
    task = other.task(name="echo")(function)
    with SyncEngine([other]):
        assert task.send(*args, **kwargs).result() == function(*args, **kwargs)


def test_variable_arguments_have_their_declared_type(other):
    @other.task
    def years(*days: date, **named: date) -> list[int]:
        return [day.year for day in (*days, *named.values())]

    with SyncEngine([other]) as engine:
        assert engine.call(years, date(2030, 1, 1), end=date(2031, 1, 1)) == [2030, 2031]


@pytest.mark.parametrize("value", [b"token", date(2030, 1, 1), Decimal("1.10"), [{"due": date(2030, 1, 1)}]])
def test_an_argument_that_json_would_change_is_refused(other, value):
    task = other.task(name="job")(lambda first=None, **more: None)
    with SyncEngine([other]) as engine:
        for send in (lambda: task.send(value), lambda: task.send(extra=value), lambda: engine.send(task, value)):
            with pytest.raises(holdfast.InvalidValue, match="type hint"):
                send()
        assert not list(engine.invocations())
        task.send((1, "a"), extra={"b": [None, 1.5], "c": {1: 2}}).result()


def test_an_argument_must_fit_its_hint(other):
    @other.task
    def mail(user: int, token: bytes, subject: str = None) -> None:  # noqa: RUF013
        runs.append((user, token, subject))

    with SyncEngine([other]):
        with pytest.raises(holdfast.InvalidValue, match="user"):
            mail.send("7", b"")
        mail.send(7, b'1,"user":8\xff', None).result()
    assert runs == [(7, b'1,"user":8\xff', None)]


def test_a_decorator_sees_optional_arguments_only_as_keywords(other):
    def inner(user, tenant="", session=None):
        return [user, tenant, session]

    @other.task
    @functools.wraps(inner)
    def with_session(*args, **kwargs):
        return inner(*args, **kwargs, session=f"of {kwargs.get('tenant')}")

    with SyncEngine([other]):
        assert with_session.send(7, tenant="a").result() == [7, "a", "of a"]
        assert with_session.send(7).result() == [7, "", "of None"]


def test_only_a_declared_result_can_fail_finished_work(other, caplog):
    @other.task
    def undeclared():
        return export.send(1)

    @other.task
    def nothing() -> None:
        return 3

    @other.task
    def declared() -> int:
        return object()

    with SyncEngine([jobs, other]) as engine:
        undeclared.send().result()
        assert nothing.send().result() is None
        with pytest.raises(TerminalError):
            declared.send().result()
        engine.settle()
    assert runs == [1]
    assert "other/undeclared succeeds with the result None" in caplog.text


def test_resources_are_no_arguments(other):
    @other.task
    def greet(name: str, greeting=needs(lambda: "Hello"), end: str = ".") -> str:
        return f"{greeting} {name}{end}"

    with SyncEngine([other]) as engine:
        assert greet.send("Ada", end="!").result() == "Hello Ada!"
        with pytest.raises(TypeError):
            greet.send("Ada", "Bye")
        with pytest.raises(TerminalError, match="greeting"):
            engine.call_by_name("other", "greet", {"name": "Ada", "greeting": "Bye"})


def test_a_decorator_may_make_an_async_function_blocking(other):
    async def inner(number: int) -> int:
        return number

    task = other.task(functools.wraps(inner)(lambda number: asyncio.run(inner(number))))
    with SyncEngine([other]):
        assert task(1) == task.send(1).result() == 1


def test_serdes_also_store_the_steps_result(other):
    class Fractions:
        content_type = "text/plain"
        serialize = staticmethod(lambda value: str(value).encode())
        deserialize = staticmethod(lambda data: Fraction(bytes(data).decode()))
        json_schema = staticmethod(lambda: None)

    @other.task(input_serde=Fractions(), output_serde=Fractions())
    def halve(value: Fraction) -> Fraction:
        return value / 2

    with SyncEngine([other]):
        assert halve.send(Fraction(1, 3)).result() == Fraction(1, 6)


def test_a_task_need_not_be_deterministic(other):
    @other.task
    def draw() -> float:
        return time.time() + random.random()

    with warnings.catch_warnings(action="error", category=holdfast.ReplayWarning), SyncEngine([other]):
        assert draw.send().result() > 0


def test_a_retry_gets_the_original_arguments_and_the_last_one_pauses(other):
    @other.task(retry=RetryPolicy(max_attempts=3))
    def drain(items: list[int]) -> None:
        runs.append((holdfast.step_attempt(), items.pop()))
        raise ConnectionError

    with SyncEngine([other], replay="never") as engine:
        job = drain.send([1, 2, 3])
        engine.advance("1h")
        assert job.status().status == "paused"
    assert runs == [(1, 3), (2, 3), (3, 3)]


@pytest.mark.parametrize(
    ("options", "executions"),
    [
        ({"raises": ValueError}, 1),
        ({"at_most_once": True}, 1),
        ({"retry": RetryPolicy(max_attempts=3)}, 3),
        ({"raises": ValueError, "retry_if": lambda _: len(runs) < 2}, 2),
        ({"raises": ValueError, "retry_if": lambda _: True, "retry": RetryPolicy(max_attempts=3)}, 3),
    ],
)
def test_a_task_that_gives_up_calls_its_failure_task(other, options, executions):
    failures = []

    @other.task
    def report(user: int, error: TerminalError) -> None:
        failures.append((user, error.metadata["failed_id"], "no such user" in error.message))

    @other.task(on_failure=report, on_max_attempts="fail", **options)
    def fail(user: int) -> None:
        runs.append(user)
        raise ValueError("no such user")

    with SyncEngine([other]) as engine:
        job = fail.send(7)
        engine.advance("1h")
    assert (len(runs), failures) == (executions, [(7, job.id, True)])


async def test_the_timeout_limits_each_execution(other):
    @other.task(timeout=0.01, retry=RetryPolicy())
    async def hang_once() -> int:
        if holdfast.step_attempt() == 1:
            await asyncio.Event().wait()
        return holdfast.step_attempt()

    async with Engine([other]) as engine:
        assert await engine.call(hang_once) >= 2


def test_a_task_works_where_a_handler_does(other):
    paid = Event("paid", int)

    @other.task(on=paid)
    def note(number: int) -> None:
        runs.append(number)

    @other.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as undos:
            undos.undo(note, await ctx.call(double, 1))
            raise TerminalError("sold out")

    other.schedule(note, every="1h", input=4)
    with SyncEngine([jobs, other]) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            engine.call(order)
        engine.publish(paid["k"], 3)
        engine.advance("1h")
    assert runs == [1, 2, 3, 4]


def test_a_transaction_step_can_be_a_task(other, tmp_path):
    connect = functools.partial(sqlite3.connect, tmp_path / "db")
    with closing(connect()) as db:
        db.executescript(f"CREATE TABLE credits (cents); {holdfast.transactions.schema('sqlite')}")

        @other.task
        @transaction_step(connect)
        def credit(db: sqlite3.Connection, cents: int) -> None:
            db.execute("INSERT INTO credits VALUES (?)", (cents,))

        with SyncEngine([other], crash_rate=1):
            credit.send(5).result()
        assert db.execute("SELECT * FROM credits").fetchall() == [(5,)]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("use", [export, export.send, export.options(delay=1).send])
def test_handler_code_must_use_its_context(other, use, is_async):
    async def awaiting(ctx: Context) -> None:
        use(7)

    check_refused(other, other.handler(name="misuse")(awaiting if is_async else lambda ctx: use(7)))


@pytest.mark.parametrize("use", [double, double.asend])
def test_handler_code_must_not_await_a_task_either(other, use):
    @other.handler
    async def misuse(ctx: Context) -> None:
        await asyncio.gather(use(7))

    check_refused(other, misuse)


def check_refused(service, handler):
    with SyncEngine([jobs, service]) as engine:
        with pytest.raises(HandlerFailed, match=r"ctx\.send\(") as failure:
            engine.call(handler)
        engine.advance("1h")
    assert isinstance(failure.value.__cause__, NotDurable)
    assert runs == []


@pytest.mark.parametrize("replay", ["always", "never"])
def test_tasks_call_and_send_tasks(other, replay):
    @other.task
    def blocking() -> int:
        return export(1).user + double.send(2).result()

    @other.task
    async def awaiting() -> int:
        assert export.options(delay="1m").send(4).status().status == "scheduled"
        return await (await double.asend(3)).result()

    with SyncEngine([jobs, other], replay=replay) as engine:
        assert (blocking.send().result(), awaiting.send().result()) == (5, 6)
        engine.advance("1m")
    assert runs == [1, 2, 3, 4]


async def test_blocking_code_sends_to_an_async_engine_but_cannot_wait_on_its_loop():
    async with Engine([jobs]) as engine:
        job = double.send(1)
        for wait in (job.result, lambda: next(job.stream())):
            with pytest.raises(UsageError, match="asend"):
                wait()
        await engine.settle()
        assert job.output() == 2
        assert await asyncio.to_thread(lambda: double.send(2).result()) == 4


async def test_a_thread_does_not_wait_forever_for_a_blocked_engine(monkeypatch):
    monkeypatch.setattr(_engine_loop, "BLOCKED_SECONDS_MAX", 0.01)
    async with Engine([jobs]) as engine:
        with ThreadPoolExecutor() as pool, pytest.raises(UsageError, match="SyncEngine"):
            pool.submit(export.send, 1).result()
        await engine.settle()
    assert runs == []


def test_another_event_loop_uses_a_blocking_engine():
    async def view():
        job = await double.asend(99)
        return [item async for item in job.stream(int)], await job.result(), (await job.status()).status

    with SyncEngine([jobs]):
        assert asyncio.run(view()) == ([99], 198, "succeeded")


def test_an_engine_replaces_the_services_client(tmp_path):
    service = Service("other", client=SyncClient(f"unix:{tmp_path}/absent", timeout=0.01))
    task = service.task(name="one")(lambda: 1)
    with SyncEngine([service]):
        assert task.send().result() == 1
    with pytest.raises(holdfast.IngressError):
        task.send()


def test_a_step_uses_its_own_engine_and_other_code_the_latest(other):
    @other.task
    def forward() -> None:
        export.send(1)

    with SyncEngine([jobs, other]) as first:
        with SyncEngine([jobs]) as second:
            first.call(forward)
            double.send(2)
            assert [each.handler for each in second.invocations()] == ["double"]
        export.send(3)
        assert [each.handler for each in first.invocations(service=jobs)] == ["export", "export"]


def test_a_running_task_survives_its_rewrite_as_a_handler(other):
    def build(user: int, *, kind: str) -> str:
        runs.append(user)
        if len(runs) == 1:
            raise ConnectionError
        return f"{user}.{kind}"

    task, rewritten = other.task(timeout="1m", retry=RetryPolicy())(build), Service("other")

    @rewritten.handler(name="build")
    async def build_and_mail(ctx: Context, user: int, kind: str) -> str:
        path = await ctx.run(build, user, kind=kind)
        await ctx.run(runs.append, path)
        return path

    with SyncEngine([other]) as engine:
        job = task.send(7, kind="csv")
        engine.settle()
        engine.deploy([rewritten], take_over=True)
        assert job.result() == "7.csv"
    assert runs == [7, 7, "7.csv"]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"max_retries": 3}, "unknown option 'max_retries'.*at_most_once"),
        ({"timeout": "soon"}, "not a duration"),
        ({"batch": 5}, "handler"),
        ({"at_most_once": True, "retry": RetryPolicy()}, "never retried"),
        ({"raises": "ValueError"}, "raises"),
        ({"heartbeat_timeout": 0}, "above zero"),
        ({"retry": 3}, "RetryPolicy"),
    ],
)
def test_a_wrong_option_is_refused_before_any_task_runs(other, options, cause):
    def serve():
        other.task(name="job", **options)(lambda: None)
        SyncEngine([other]).close()

    with pytest.raises(DefinitionError, match=f"other/job.*{cause}"):
        serve()


def test_mistaken_definitions_are_explained(other):
    def with_context(ctx: Context) -> None: ...
    def with_resource(db=needs(list), *rest) -> None: ...

    for function, cause in ((with_context, "no context"), (with_resource, "after rest"), ("export", "function")):
        with pytest.raises(DefinitionError, match=cause):
            other.task(function)
    with pytest.raises(DefinitionError, match="SyncClient"):
        Service("jobs", client="127.0.0.1:8081")
    other.task(name="job", on_failure=other.task(name="note")(lambda user, error: None))(lambda user: None)
    with pytest.raises(DefinitionError, match="keyword-only"):
        SyncEngine([other])


def test_calls_by_name_take_options(other):
    @other.handler
    async def relay(ctx: Context) -> int:
        ctx.send_by_name("jobs", "double", 3, delay="2h")
        return await ctx.call_by_name("jobs", "double", 1, idempotency_key="k")

    with SyncEngine([jobs, other]) as engine:
        engine.options(delay="3h").send_by_name("jobs", "double", 2, delay="1h")
        assert engine.call_by_name("jobs", "double", 1, idempotency_key="k") == engine.call(relay) == 2
        assert runs == [1]
        engine.advance("2h")
        assert runs == [1, 2, 3]
        with pytest.raises(TypeError, match="countdown"):
            engine.send_by_name("jobs", "double", 1, countdown=5)
        with pytest.raises(ValueError, match="delay"):
            engine.call_by_name("jobs", "double", 1, delay=5)


def test_the_outbox_writes_the_same_row_for_a_task_and_its_name_apart_from_the_declaration():
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(outbox.schema("sqlite"))
        outbox.send(db, double, 1, idempotency_key="k")
        outbox.send_by_name(db, "jobs", "double", 1, idempotency_key="k")
        first, second = db.execute("SELECT service, handler, body, headers FROM holdfast_outbox")
    assert first[:-1] == second[:-1]
    assert json.loads(first[-1]) == json.loads(second[-1]) | {"holdfast-written-for": double.definition.declaration}
