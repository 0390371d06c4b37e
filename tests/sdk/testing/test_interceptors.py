"""What goes around handlers and steps: in which order, how often, and what becomes of what it does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import pytest

from holdfast import (
    Context,
    DefinitionError,
    Endpoint,
    HandlerCall,
    Interceptor,
    Proceed,
    Service,
    StepCall,
    TerminalError,
    needs,
)
from holdfast.testing import Engine
from tests.waiting import until

log: list[str] = []
tenant: ContextVar[str] = ContextVar("tenant", default="nobody")


@pytest.fixture(autouse=True)
def nothing_happened() -> None:
    log.clear()


class Noted(Interceptor):
    def __init__(self, name: str) -> None:
        self.name = name

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        if not call.replaying:
            log.append(f"{self.name}: {call.service}/{call.handler} {call.args}")
        result = await proceed()
        log.append(f"{self.name}: {result}")
        return f"{result} {self.name}"

    async def step(self, step: StepCall, proceed: Proceed) -> Any:
        log.append(f"{self.name}: step {step.name} {step.args} of {step.call.handler}")
        return f"{await proceed()} {self.name}"


def loud(text: str) -> str:
    return text.upper()


async def louder(text: str) -> str:
    await asyncio.sleep(0)
    return f"{text.upper()}!"


shop = Service("shop", interceptors=[Noted("service")])


@shop.handler(interceptors=[Noted("handler")])
async def greet(ctx: Context, name: str) -> str:
    return await ctx.run(loud, name) + await ctx.run(louder, name)


@shop.handler(interceptors=[Noted("handler")])
def plain(ctx: Context, name: str) -> str:
    return ctx.run(loud, name).result() + ctx.run(louder, name).result()


@pytest.mark.parametrize("handler", [greet, plain])
async def test_the_first_is_the_outermost_and_steps_are_surrounded_once_though_the_handler_is_replayed(
    handler: Any,
) -> None:
    async with Engine([shop], interceptors=[Noted("app")]) as engine:
        result = await engine.call(handler, "ada")
    steps = ["ADA handler service app", "ADA! handler service app"]
    assert result == f"{''.join(steps)} handler service app"
    name = handler.name
    assert log == [
        *(f"{who}: shop/{name} ['ada']" for who in ("app", "service", "handler")),
        *(f"{who}: step loud ('ada',) of {name}" for who in ("app", "service", "handler")),
        *(f"{who}: step louder ('ada',) of {name}" for who in ("app", "service", "handler")),
        f"handler: {''.join(steps)}",
        f"service: {''.join(steps)} handler",
        f"app: {''.join(steps)} handler service",
    ]


# -------------------------------------------------------------------- what they do to a handler


class Tenants(Interceptor):
    """Looks the tenant up once, and has it known to the handler and its steps."""

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        if "x-token" not in call.headers:
            raise TerminalError("who are you?", code=401)
        tenant.set(await ctx.run(self.look_up, call.headers["x-token"]))
        return await proceed()

    async def look_up(self, token: str) -> str:
        log.append(f"look up {token}")
        return f"owner of {token}"


def whose() -> str:
    return tenant.get()


async def whose_async() -> str:
    return tenant.get()


private = Service("private")


@private.handler
async def show(ctx: Context) -> list[str]:
    return [tenant.get(), await ctx.run(whose), await ctx.run(whose_async)]


@private.handler
def show_plain(ctx: Context) -> list[str]:
    return [tenant.get(), ctx.run(whose).result(), ctx.run(whose_async).result()]


@pytest.mark.parametrize("handler", [show, show_plain])
async def test_what_a_handlers_interceptor_does_is_durable_and_what_it_sets_reaches_the_steps(handler: Any) -> None:
    async with Engine([private], interceptors=[Tenants()]) as engine:
        known = engine.options(headers={"x-token": "t1"})
        assert await known.call(handler) == ["owner of t1"] * 3
        assert log == ["look up t1"]
        with pytest.raises(TerminalError, match="who are you") as refused:
            await engine.call(handler)
    assert refused.value.code == 401


class Witness(Interceptor):
    """Says how what it surrounds ends."""

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        return await self.watch("handler", proceed)

    async def step(self, step: StepCall, proceed: Proceed) -> Any:
        return await self.watch(step.name, proceed)

    async def watch(self, what: str, proceed: Proceed) -> Any:
        end = "left"
        try:
            result = await proceed()
            end = "returned"
            return result
        except Exception as error:
            end = f"raised {type(error).__name__}"
            raise
        finally:
            log.append(f"{what} {end}")


waiting = Service("waiting")


@waiting.handler
async def wait(ctx: Context) -> None:
    await ctx.awakeable(str)


@waiting.handler
def wait_plain(ctx: Context) -> None:
    ctx.awakeable(str).result()


@pytest.mark.parametrize("handler", [wait, wait_plain])
async def test_a_cancellation_is_seen_and_leaving_memory_is_no_error(handler: Any) -> None:
    async with Engine([waiting], interceptors=[Witness()]) as engine:
        sent = await engine.send(handler)
        await engine.settle()
        await until(lambda: log == ["handler left"])  # a plain handler's thread takes its time
        await engine.cancel(sent.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await sent.result()
    assert log == ["handler left", "handler raised Cancelled"]


class Impatient(Interceptor):
    """Awaits what is neither its handler nor of its context."""

    def __init__(self, wait: Callable[[Context], Awaitable[Any]]) -> None:
        self.wait = wait

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        await self.wait(ctx)
        return await proceed()


@pytest.mark.parametrize(
    "wait", [lambda ctx: asyncio.sleep(0), lambda ctx: asyncio.sleep(1), lambda ctx: asyncio.gather(ctx.run(whose))]
)
async def test_around_a_plain_handler_only_what_blocks_can_be_awaited(wait: Any) -> None:
    async with Engine([waiting], interceptors=[Impatient(wait)]) as engine:
        with pytest.raises(AssertionError, match=r"may await only proceed\(\) and operations of ctx, in .*test_interc"):
            await engine.call(wait_plain)


# -------------------------------------------------------------------- what they do to a step


class Connection:
    def __init__(self) -> None:
        self.kept = ["opened"]


connection: ContextVar[Connection] = ContextVar("connection")


async def database() -> Connection:
    return Connection()


class Transactions(Interceptor):
    async def step(self, step: StepCall, proceed: Proceed, db: Connection = needs(database)) -> Any:
        connection.set(db)
        try:
            result = await proceed()
        except ConnectionError as error:
            raise TerminalError(f"translated: {error}", code=503) from error
        except BaseException as error:
            log.append(f"roll back: {type(error).__name__}")
            raise
        log.append(f"commit {db.kept}")
        return result


tries: list[int] = []
books = Service("books")


def write(text: str) -> None:
    connection.get().kept.append(text)


async def write_late(text: str) -> None:
    tries.append(1)
    if len(tries) == 1:
        raise ValueError("not yet")
    if len(tries) == 2:
        await asyncio.sleep(60)
    write(text)


def lose() -> None:
    raise ConnectionError("gone")


@books.handler
async def book(ctx: Context) -> str:
    await ctx.run(write, "one")
    await ctx.step(timeout=0.05)(write_late, "two")
    try:
        await ctx.run(lose)
    except TerminalError as error:
        return f"{error.code} {error}"
    return "nothing was lost"


async def test_a_step_runs_within_a_transaction_each_time_that_it_is_tried() -> None:
    tries.clear()
    async with Engine([books], interceptors=[Transactions()]) as engine:
        assert await engine.call(book) == "503 translated: gone"
    assert log == [
        "commit ['opened', 'one']",
        "roll back: ValueError",
        "roll back: CancelledError",
        "commit ['opened', 'one', 'two']",
    ]


# -------------------------------------------------------------------- definitions


class Blocking(Interceptor):
    def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        return proceed()


def test_what_is_no_interceptor_is_refused_where_it_is_given() -> None:
    async def run(ctx: Context) -> None: ...

    with pytest.raises(
        DefinitionError, match="a: interceptors must be instances of a subclass of Interceptor, got <cl"
    ):
        Service("a", interceptors=[Witness])  # type: ignore[list-item]
    with pytest.raises(DefinitionError, match=r"a/run: Blocking.handler must be an `async def`"):
        Service("a").handler(interceptors=[Blocking()])(run)
    with pytest.raises(DefinitionError, match=r"endpoint: Blocking.handler must be"):
        Endpoint([shop], interceptors=[Blocking()])
