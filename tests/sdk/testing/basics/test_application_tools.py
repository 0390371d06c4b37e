"""Handlers and steps work with the libraries around them: Flask, SQLAlchemy's sessions, Sentry and freezegun."""

import asyncio
import logging
import threading
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest
import sentry_sdk
from flask import Flask, current_app, g
from freezegun import freeze_time
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sqlalchemy import StaticPool, create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from holdfast import (
    Context,
    Interceptor,
    InvalidValue,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    needs,
)
from holdfast.flask import ApplicationContext
from holdfast.serde import ANY, serde_for
from holdfast.testing import Engine, HandlerFailed


def running(*steps):
    """Return a service, and its handler that runs the steps one after another."""
    service = Service("shop")

    @service.handler
    async def run(ctx: Context) -> list:
        return [await ctx.run(step) for step in steps]

    return service, run


async def test_each_step_has_an_application_context_that_ends_in_its_thread():
    app, ended = Flask("shop"), []

    @app.teardown_appcontext
    def note(error):
        if "thread" in g:
            ended.append(g.thread == threading.get_ident())
            raise OSError("the session could not be closed")

    def blocking() -> str:
        assert "thread" not in g
        g.thread = threading.get_ident()
        return current_app.name

    async def awaiting() -> str:
        return blocking()

    service, run = running(blocking, awaiting, blocking)
    async with Engine([service], interceptors=[ApplicationContext(app)]) as engine:
        assert await engine.call(run) == ["shop"] * 3
    assert ended == [True] * 3


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("provider_is_async", [False, True])
async def test_a_generator_provides_a_resource_around_each_execution(is_async, provider_is_async):
    events = []

    def unit():
        thread = threading.get_ident()
        try:
            yield thread
        except KeyError:
            events.append("rolled back")
            raise
        events.append("commit")
        if events.count("commit") == 1:
            raise OSError("the commit has failed")

    async def async_unit():
        with contextmanager(unit)() as thread:
            yield thread

    provider = async_unit if provider_is_async else unit

    def blocking(thread: int = needs(provider)) -> bool:
        events.append("ran")
        if len(events) == 1:
            raise KeyError("sku")
        return thread == threading.get_ident()

    async def awaiting(thread: int = needs(provider)) -> bool:
        return blocking(thread)

    service, run = running(awaiting if is_async else blocking)
    async with Engine([service]) as engine:
        assert await engine.call(run) == [is_async or not provider_is_async]
    assert events == ["ran", "rolled back", "ran", "commit", "ran", "commit"]


async def test_a_provider_that_swallows_the_exception_does_not_make_the_step_succeed():
    def unit():
        try:
            yield None
        except KeyError:
            return

    def write(_: None = needs(unit)) -> None:
        raise KeyError("sku")

    service, run = running(write)
    async with Engine([service]) as engine:
        with pytest.raises(HandlerFailed, match="must raise it again"):
            await engine.call(run)


DATABASE = create_engine("sqlite://")


@contextmanager
def session_scope():
    with Session(DATABASE) as session:
        yield session


@asynccontextmanager
async def async_session_scope():
    async with async_sessionmaker()() as session:
        yield session


@pytest.mark.parametrize("provider", [sessionmaker(DATABASE), session_scope, async_sessionmaker(), async_session_scope])
async def test_steps_and_interceptors_never_share_a_session(provider):
    sessions = []

    class Noting(Interceptor):
        async def step(self, step, proceed, session=needs(provider)):
            sessions.append(session)
            return await proceed()

    def blocking(session=needs(provider)) -> None:
        sessions.append(session)

    async def awaiting(session=needs(provider)) -> None:
        sessions.append(session)

    service, run = running(blocking, awaiting, blocking, awaiting)
    async with Engine([service], interceptors=[Noting()]) as engine:
        await engine.call(run)
    assert len({id(each) for each in sessions if hasattr(each, "commit")}) == 8


@pytest.mark.parametrize(("how", "rows"), [("fixture", 1), ("awaited fixture", 1), ("production", 0)])
async def test_only_the_session_of_a_fixture_keeps_its_uncommitted_rows(how, rows):
    database = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})

    def provider():
        return session

    async def awaited():
        return session

    def count(db=needs(provider)) -> int:
        return db.scalar(text("SELECT count(*) FROM stock"))

    resources = {"fixture": {provider: lambda: session}, "awaited fixture": {provider: awaited}, "production": {}}[how]
    service, run = running(count, count)
    with Session(database) as session:
        session.execute(text("CREATE TABLE stock (item)"))
        session.execute(text("INSERT INTO stock VALUES ('tea')"))
        async with Engine([service], resources=resources) as engine:
            assert await engine.call(run) == [rows, rows]
        assert count(session) == rows
    database.dispose()


async def test_a_replacement_that_creates_sessions_gives_each_step_its_own():
    sessions = []

    def note(session=needs(session_scope)) -> None:
        sessions.append(session)

    service, run = running(note, note)
    async with Engine([service], resources={session_scope: sessionmaker(DATABASE)}) as engine:
        await engine.call(run)
    assert sessions[0] is not sessions[1]


def errors_in(caplog) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("ending", ["pause", "fail", "kill"])
@pytest.mark.parametrize("where", ["step", "steps", "handler", "after a step"])
@pytest.mark.parametrize("attempts", [1, 3])
async def test_only_the_failure_that_stops_an_invocation_is_logged_as_an_error(ending, where, attempts, caplog):
    service, tries = Service("shop", retry=RetryPolicy(max_attempts=attempts), on_max_attempts=ending), []

    async def look_up(number: int = 0) -> int:
        tries.append(len(errors_in(caplog)))
        raise KeyError("price")

    @service.handler
    async def order(ctx: Context) -> None:
        if where.startswith("step"):
            await asyncio.gather(*(ctx.run(look_up, number) for number in range(1 if where == "step" else 3)))
        if where == "after a step":
            await ctx.run(int)
        await look_up()

    async with Engine([service], replay="never") as engine:
        await engine.send(order)
        await engine.advance("1h")
    logged = [record.exc_info[0] for record in errors_in(caplog)]
    each_step_gives_up = where == "steps" and ending != "pause"
    assert (logged[:1] if each_step_gives_up else logged) == [KeyError]
    assert len(tries) >= attempts
    assert tries[:attempts] == [0] * attempts


async def test_a_failure_that_a_retry_cures_is_no_error(caplog):
    service, tries = Service("shop", retry=RetryPolicy(max_attempts=2)), []

    @service.handler
    async def order(ctx: Context) -> None:
        for number in range(3):  # Each stored step restarts the count.
            await ctx.run(int)
            if number not in tries:
                tries.append(number)
                raise OSError("busy")
        raise TerminalError("declined")

    async with Engine([service], replay="never") as engine:
        sent = await engine.send(order)
        await engine.advance("1h")
        with pytest.raises(TerminalError, match="declined"):
            await sent.result()
    assert errors_in(caplog) == []


@pytest.fixture(params=["logs are events", "they are not"])
def sentry_events(request):
    events = []
    logs = LoggingIntegration(event_level=logging.ERROR if request.param == "logs are events" else None, level=None)
    options = {"default_integrations": False, "auto_enabling_integrations": False}
    sentry_sdk.init(
        before_send=lambda event, _: events.append(event), integrations=[logs, DedupeIntegration()], **options
    )
    yield events
    sentry_sdk.get_global_scope().set_client(None)


async def test_each_invocation_has_its_own_sentry_scope_and_replays_report_nothing(sentry_events):
    service = Service("shop", retry=RetryPolicy(max_attempts=3))

    def look_up() -> None:
        raise KeyError("price")

    @service.handler
    async def order(ctx: Context, user: str) -> None:
        if user:
            sentry_sdk.set_user({"id": user})
            sentry_sdk.add_breadcrumb(message=user)
        sentry_sdk.capture_message("began")
        await ctx.sleep("1h")
        await ctx.run(look_up)

    async with Engine([service]) as engine:
        shared = engine._driver.app._environment.context  # An app keeps the variables with which it starts.
        shared.run(sentry_sdk.set_tag, "region", "eu")
        ids = []
        for user in ("ada", ""):
            ids.append((await engine.send(order, user)).id)
            await engine.advance("2h")
    assert [(event["tags"]["holdfast.id"], event.get("user"), "exception" in event) for event in sentry_events] == [
        (ids[0], {"id": "ada"}, False), (ids[0], {"id": "ada"}, True), (ids[1], None, False), (ids[1], None, True)
    ]  # fmt: skip
    assert {event["tags"]["region"] for event in sentry_events} == {"eu"}
    assert "ada" not in [crumb["message"] for crumb in sentry_events[-1]["breadcrumbs"]["values"]]


@dataclass
class Receipt:
    at: datetime
    days: dict[date, int]


def receipt() -> Receipt:
    return Receipt(datetime.now(UTC), {date.today(): 1})


@pytest.mark.slow
async def test_dates_are_written_and_read_while_time_is_frozen():
    with freeze_time("2026-01-02 03:04", real_asyncio=True):
        account = VirtualObject("account")

        def stamp(since: datetime) -> datetime | None:  # These hints are freezegun's classes.
            return since

        @account.handler
        async def pay(ctx: ObjectContext, at: datetime, given: Receipt) -> tuple[Receipt, date, datetime | None]:
            ctx.set("day", date.today())
            stamped = await ctx.run(stamp, datetime.now(UTC))
            await ctx.sleep("1h")
            assert (await ctx.run(receipt), at) == (given, stamped)
            return given, await ctx.get("day", date), stamped

        async with Engine([account]) as engine:
            result = await engine.call(pay["ada"], datetime.now(UTC), receipt())
        assert serde_for(Receipt).json_schema()["$defs"]["Receipt"]["properties"]["at"]["type"] == "string"
    at = datetime(2026, 1, 2, 3, 4, tzinfo=UTC)
    assert result == (Receipt(at, {at.date(): 1}), at.date(), at)


def test_a_subclass_of_datetime_that_may_hold_more_is_still_refused():
    class Timestamp(datetime):
        nanosecond = 1

    with pytest.raises(InvalidValue, match="Timestamp"):
        ANY.serialize(Timestamp(2026, 1, 2))
