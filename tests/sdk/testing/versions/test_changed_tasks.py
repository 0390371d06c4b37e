"""A job runs with its own arguments on another release of its task, or waits for code that fits.

These are the single cases. test_changed_sends.py runs the table of changes.
"""

import logging
import random
import sqlite3
from typing import Annotated, Any

import pydantic
import pytest

from holdfast import Context, IngressError, Limit, RetryableError, RetryPolicy, Service, TerminalError, outbox
from holdfast._calls.declaration import declaration_of
from holdfast._handler.attempt.inputs import _is_outdated
from holdfast.testing import Engine, HandlerFailed
from holdfast_cluster.programs.sources.outbox.row import record_of
from holdfast_proto.endpoint_pb2 import Open
from holdfast_proto.ingress_pb2 import InvokeRequest, Target
from holdfast_proto.protocol_pb2 import InputCommandMessage
from holdfast_proto.values.declarations import END_OF_HEAD, parse_declaration
from tests.changed_signatures import CHANGES, TYPES, evaluate, task_source


def release(parameters, call="", **options):
    """Return a service with the task ``export``, the task, and the arguments of a call."""
    jobs = Service("jobs", retry=RetryPolicy(max_attempts=1), on_max_attempts="fail", **options)
    expression = f"jobs, export, (lambda *args, **kwargs: (args, kwargs))({call})"
    return evaluate(expression, TYPES + task_source("export", parameters), jobs=jobs, note=lambda name, text: text)


async def test_a_job_that_has_waited_still_has_its_attempts_and_runs_at_most_once():
    old, new, runs = Service("jobs"), Service("jobs"), []

    @old.task(name="charge", at_most_once=True)
    def before(user: int, month: str) -> None: ...

    @new.task(at_most_once=True)
    def charge(user: int, month: str, cents: int) -> None:
        runs.append(cents)

    @old.task(name="mail")
    def plain(user: int) -> None: ...

    @new.task(retry=RetryPolicy(max_attempts=3), on_max_attempts="fail")
    def mail(user: int, text: str) -> None:
        runs.append(text)
        raise ConnectionError

    async with Engine([old]) as engine:
        jobs = [await charge.asend(7, "may", 500), await mail.asend(7, "hi")]
        await engine.advance("1h")
        assert not runs
        await engine.deploy([new], take_over=True)
        await jobs[0].result()
        with pytest.raises(TerminalError):
            await jobs[1].result()
    assert sorted(runs, key=str) == [500, "hi", "hi", "hi"]


async def test_a_clients_call_and_a_send_by_name_keep_their_400():
    (_, task, _), (jobs, _, _) = release("user: str"), release("user: int")

    async with Engine([jobs]) as engine:
        untyped = await engine.send_by_name("jobs", "export", "ada")
        for result in (engine.call(task, "ada"), untyped.result()):
            with pytest.raises(TerminalError, match="is not valid") as failure:
                await result
            assert failure.value.code == 400


async def test_a_validator_of_unchanged_code_keeps_its_400():
    jobs, known = Service("jobs"), {7}

    class Account(pydantic.BaseModel):
        user: int

        @pydantic.field_validator("user")
        @classmethod
        def exists(cls, user):
            if user not in known:
                raise ValueError("no such user")
            return user

    @jobs.task
    def close(account: Account) -> None: ...

    async with Engine([jobs]) as engine:
        job = await close.options(delay=60).asend(Account(user=7))
        known.clear()
        with pytest.raises(TerminalError, match="no such user") as failure:
            await job.result()
        assert (failure.value.code, (await engine.invocation(job.id).status()).status) == (400, "failed")


async def test_a_job_that_does_not_fit_supersedes_no_valid_one():
    _, task, _ = release("")
    jobs = Service("jobs")

    @jobs.task(debounce=5, per="all")
    def export(user: int) -> None: ...

    async with Engine([jobs]):
        with pytest.raises(IngressError, match="needs a"):
            await task.asend()


@pytest.mark.parametrize(
    "options", [lambda x: {"debounce": 5, "per": x}, lambda x: {"limit": Limit(1, f"user:{x}")}], ids=["per", "limit"]
)
async def test_a_running_handlers_send_gets_the_template_of_its_own_version(options):
    seen = []

    def app(template, export):
        jobs = Service("jobs")
        task = jobs.task(name="export", **options(template))(export)

        @jobs.handler
        async def relay(ctx: Context) -> None:
            await ctx.sleep(60)
            ctx.send(task, 7)

        return jobs

    def before(user: int) -> None:
        seen.append(user)

    def after(user: int, kind: str = "pdf") -> None:
        seen.append(user)

    async with Engine([app("{input}", before)]) as engine:
        await engine.send_by_name("jobs", "relay")
        await engine.settle()
        await engine.deploy([app("{input.user}", after)])
        await engine.advance("1h")
    assert seen == [7]


@pytest.mark.parametrize("caller", ["call", "send", "handler's call", "handler's send"])
async def test_a_handler_gains_a_parameter_before_its_callers(caller):
    old, new, web = Service("mail"), Service("mail"), Service("web")

    @old.handler(name="welcome")
    async def before(ctx: Context, user: int) -> str: ...

    @new.handler
    async def welcome(ctx: Context, user: int, language: str = "en") -> str:
        return f"{user} {language}"

    @web.handler
    async def relay(ctx: Context) -> str:
        if caller == "handler's call":
            return await ctx.call(before, 7)
        return await ctx.attach(await ctx.send(before, 7).invocation_id, str)

    async with Engine([new, web]) as engine:
        if caller == "send":
            assert await (await engine.send(before, 7)).result() == "7 en"
        else:
            assert await (engine.call(before, 7) if caller == "call" else engine.call(relay)) == "7 en"


async def test_a_caller_may_name_the_fields_of_a_handlers_only_parameter():
    stubs, events = Service("events"), Service("events")

    @stubs.handler(name="track")
    async def stub(ctx: Context, event: str, user: int) -> Any: ...

    @events.handler
    async def track(ctx: Context, event: dict) -> Any:
        return event

    async with Engine([events]) as engine:
        assert await engine.call(stub, "click", 7) == {"event": "click", "user": 7}


@pytest.mark.parametrize("is_typed", [False, True])
async def test_a_renamed_parameter_of_a_handler_does_not_get_all_arguments(is_typed):
    old, new = Service("mail"), Service("mail")

    @old.handler(name="notify")
    async def before(ctx: Context, text, to="all") -> Any:
        return await ctx.run(lambda: [text, to])

    @new.handler
    async def notify(ctx: Context, message, to="all") -> Any:
        await ctx.sleep(60)
        return [message, to]

    async def begun(ctx: Context, text, to="all") -> None:
        await ctx.sleep(60)

    first = Service("mail")
    first.handler(name="notify")(begun)
    async with Engine([first]) as engine:
        body = {"text": "hi", "to": "staff"}
        sent = await (engine.send(before, **body) if is_typed else engine.send_by_name("mail", "notify", body))
        await engine.settle()
        await engine.deploy([new], take_over=True)
        with pytest.raises(HandlerFailed, match="unknown `text`"):
            await sent.result()


async def test_a_job_survives_becoming_a_handler_with_bytes_and_checkpoints():
    (old, task, _), new = release("data: bytes, n: int = 0"), Service("jobs")

    @new.handler
    async def export(ctx: Context, data: bytes, n: int = 0) -> Any:
        if not n:
            await ctx.checkpoint(data, 1)
        return data.decode()

    async with Engine([old]) as engine:
        job = await task.options(delay=60).asend(b'"YWJj"')
        await engine.deploy([new], take_over=True)
        assert await job.result() == '"YWJj"'


def test_a_declaration_does_not_describe_the_input_that_a_checkpoint_has_left_for_a_restart():
    def is_outdated(shape, written):
        return _is_outdated(InputCommandMessage(shape=shape, declaration=f"{written};00000000"), Open())

    assert not is_outdated("*user", "*user")
    assert not is_outdated("user_id,page", "*user")
    assert is_outdated("user,page", "*user")


async def test_a_send_replays_after_its_task_has_changed():
    def app(parameters):
        jobs, task, _ = release(parameters)

        @jobs.handler
        async def relay(ctx: Context) -> str:
            sent = await ctx.send(task, 7).invocation_id
            await ctx.sleep(60)
            return await ctx.attach(sent, str)

        return jobs

    async with Engine([app("user: int")]) as engine:
        sent = await engine.send_by_name("jobs", "relay")
        await engine.settle()
        await engine.deploy([app("user: int | str")], take_over=True)
        assert await sent.result() == "[7]"


async def test_a_job_that_a_handler_sends_keeps_its_trace_headers():
    (_, task, _), jobs = release("user: int"), Service("jobs")
    headers = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "a=b", "x-tenant": "ada"}

    @jobs.handler
    async def export(ctx: Context, user: int) -> dict[str, str]:
        return dict(ctx.headers)

    @jobs.handler
    async def relay(ctx: Context) -> Any:
        return await ctx.attach(await ctx.options(headers=headers).send(task, 7).invocation_id, Any)

    async with Engine([jobs]) as engine:
        assert await engine.call(relay) == headers


async def test_a_call_does_not_wait_even_if_it_has_a_declaration():
    request = InvokeRequest(
        target=Target(service="jobs", handler="export"), body=b'"ada"', declaration="*user;00000000"
    )
    async with Engine([release("user: int")[0]]) as engine:
        assert (await engine._driver.ask("Invoke", request)).failure.code == 400


def test_an_outbox_row_has_its_declaration_outside_the_headers():
    _, task, _ = release("user: int")
    with sqlite3.connect(":memory:") as db:
        db.executescript(outbox.schema("sqlite"))
        outbox.send(db, task, 7)
        record = record_of(
            db.execute("SELECT service, handler, key, body, data, headers FROM holdfast_outbox").fetchone()
        )
    db.close()
    assert (record.written_for, dict(record.headers)) == (
        task.definition.declaration,
        {"content-type": "application/json"},
    )


# ---------------------------------------------------------------- renamed functions


def failing_release(handler_step=None):
    jobs = Service("jobs")

    def export(user: int) -> str:
        raise RetryableError("a wrong host", after=60)

    if handler_step is None:
        jobs.task(export)
    else:

        @jobs.handler(name="export")
        async def grown(ctx: Context, user: int) -> str:
            await ctx.step(name=handler_step)(lambda: "reserved")
            return await ctx.run(export, user)

    return jobs


@pytest.mark.parametrize("has_variadics", [False, True])
async def test_a_job_survives_the_renaming_of_its_function(has_variadics):
    jobs = Service("jobs")

    def export_csv(user: int) -> str:
        return f"{user}.csv"

    def export_any(user: int, *rest: int) -> str:
        return f"{user}.csv"

    jobs.task(name="export", timeout=5)(export_any if has_variadics else export_csv)
    async with Engine([failing_release()]) as engine:
        job = await engine.send_by_name("jobs", "export", 7)
        await engine.settle()
        await engine.deploy([jobs], take_over=True)
        assert await job.result() == "7.csv"


async def test_a_renamed_task_does_not_take_the_result_of_another_step():
    jobs = Service("jobs")

    @jobs.task(name="export")
    def export_csv(user: int) -> str: ...

    async with Engine([failing_release("reserve")]) as engine:
        job = await engine.send_by_name("jobs", "export", 7)
        await engine.settle()
        await engine.deploy([jobs], take_over=True)
        with pytest.raises(HandlerFailed, match='recorded: run "reserve"'):
            await job.result()


# ---------------------------------------------------------------- inputs that fail


async def test_an_invalid_input_is_logged_if_nobody_waits_for_it(caplog):
    def errors():
        return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]

    jobs, _, _ = release("kind: Kind")
    async with Engine([jobs]) as engine:
        with pytest.raises(TerminalError, match="secret"):
            await engine.call_by_name("jobs", "export", "secret")
        assert not errors()
        sent = [await engine.options(delay=1).send_by_name("jobs", "export", "secret") for _ in range(4)]
        await engine.advance(2)
        await engine.options(delay=60).send_by_name("jobs", "export", "secret")
        await engine.advance(61)
    first, second = errors()
    assert any(each.id in first for each in sent)
    assert "3 more" in second
    assert "secret" not in first + second


async def test_an_invalid_input_is_logged_after_a_handlers_send_but_not_after_its_call(caplog):
    jobs, _, _ = release("user: int")

    @jobs.handler
    async def relay(ctx: Context, is_awaited: bool) -> None:
        if is_awaited:
            with pytest.raises(TerminalError):
                await ctx.call_by_name("jobs", "export", "ada")
        else:
            ctx.send_by_name("jobs", "export", "ada")

    async with Engine([jobs]) as engine:
        for is_awaited in (True, False):
            await engine.call(relay, is_awaited)
            await engine.settle()
            assert ("nobody waits" in caplog.text) is not is_awaited


# ---------------------------------------------------------------- declarations


def declaration(kind):
    def export(value: kind) -> None: ...

    return Service("jobs").task(export).definition.declaration.partition(END_OF_HEAD)[0]


def test_a_declaration_ignores_documentation_and_defaults_but_not_constraints():
    def model(text, default, longest):
        field = Annotated[str, pydantic.Field(description=text, max_length=longest)]
        return pydantic.create_model("Note", __doc__=text, title=(field, default))

    assert declaration(model("A note.", "a", 9)) == declaration(model("Another text.", "b", 9))
    assert declaration(model("A note.", "a", 9)) != declaration(model("A note.", "a", 8))


def test_declarations_are_the_same_on_each_supported_python_and_pydantic():
    _, task, _ = release("data: bytes, job: Export, kind: Kind | None = None")
    wanted = "data,job,kind;49a8e5a3;data=base64;job=record;+;,kind=null;:Export;.month;.user;>text"
    assert task.definition.declaration == wanted
    assert declaration(evaluate("Order", MODEL)) == "*value;afea7550;value=record"


MODEL = """
import datetime, decimal, enum, typing, uuid, pydantic

class Colour(enum.Enum):
    RED = "red"

class Line(pydantic.BaseModel):
    price: decimal.Decimal

class Order(pydantic.BaseModel):
    kind: typing.Literal["order"]
    id: uuid.UUID
    lines: list[Line]
    first: Line = pydantic.Field(description="The first line.")
    colour: Colour = Colour.RED
    extra: dict[str, typing.Any]
    at: datetime.datetime | None = None
"""


def test_any_text_is_a_declaration_and_each_own_one_is_read_back():

    for change in CHANGES:
        parameters = release(change.new)[1].definition.parameters
        assert parse_declaration(declaration_of(parameters)).shape == parameters.written_shape.removeprefix("!")
    draws = random.Random(1)
    for _ in range(2_000):
        text = "".join(draws.choices("*!,;=:.[%+ab ", k=draws.randrange(12)))
        assert parse_declaration(text).shape in text
