"""Interceptors of handlers and steps: their order, how often they run, and their effects."""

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
def reset_records() -> None:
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
async def test_first_interceptor_is_outermost_and_steps_are_intercepted_once(
    handler: Any,
) -> None:
    async with Engine([shop], interceptors=[Noted("app")]) as engine:
        result = await engine.call(handler, "ada")
    steps = ["ADA handler service app", "ADA! handler service app"]
    assert result == f"{''.join(steps)} handler service app"
    name = handler.name
    assert log == [
        *(f"{label}: shop/{name} ['ada']" for label in ("app", "service", "handler")),
        *(f"{label}: step loud ('ada',) of {name}" for label in ("app", "service", "handler")),
        *(f"{label}: step louder ('ada',) of {name}" for label in ("app", "service", "handler")),
        f"handler: {''.join(steps)}",
        f"service: {''.join(steps)} handler",
        f"app: {''.join(steps)} handler service",
    ]


# -------------------------------------------------------------------- around handlers


class Tenants(Interceptor):
    """Looks up the tenant in a step, and passes it to the handler and its steps in a context variable."""

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        if "x-token" not in call.headers:
            raise TerminalError("who are you?", code=401)
        tenant.set(await ctx.run(self.look_up, call.headers["x-token"]))
        return await proceed()

    async def look_up(self, token: str) -> str:
        log.append(f"look up {token}")
        return f"owner of {token}"


def current_tenant() -> str:
    return tenant.get()


async def current_tenant_async() -> str:
    return tenant.get()


private = Service("private")


@private.handler
async def show(ctx: Context) -> list[str]:
    return [tenant.get(), await ctx.run(current_tenant), await ctx.run(current_tenant_async)]


@private.handler
def show_plain(ctx: Context) -> list[str]:
    return [tenant.get(), ctx.run(current_tenant).result(), ctx.run(current_tenant_async).result()]


@pytest.mark.parametrize("handler", [show, show_plain])
async def test_handler_interceptor_is_durable_and_its_variables_reach_the_steps(handler: Any) -> None:
    async with Engine([private], interceptors=[Tenants()]) as engine:
        known = engine.options(headers={"x-token": "t1"})
        assert await known.call(handler) == ["owner of t1"] * 3
        assert log == ["look up t1"]
        with pytest.raises(TerminalError, match="who are you") as refused:
            await engine.call(handler)
    assert refused.value.code == 401


class Witness(Interceptor):
    """Logs how each handler and step ends."""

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
async def test_interceptor_sees_cancellation_but_no_error_on_suspension(handler: Any) -> None:
    async with Engine([waiting], interceptors=[Witness()]) as engine:
        sent = await engine.send(handler)
        await engine.settle()
        await until(lambda: log == ["handler left"])  # A plain handler unwinds in its thread.
        await engine.cancel(sent.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await sent.result()
    assert log == ["handler left", "handler raised Cancelled"]


class Impatient(Interceptor):
    """Awaits something other than ``proceed()`` or an operation of the context."""

    def __init__(self, wait: Callable[[Context], Awaitable[Any]]) -> None:
        self.wait = wait

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        await self.wait(ctx)
        return await proceed()


@pytest.mark.parametrize(
    "wait",
    [lambda ctx: asyncio.sleep(0), lambda ctx: asyncio.sleep(1), lambda ctx: asyncio.gather(ctx.run(current_tenant))],
)
async def test_interceptor_of_a_plain_handler_cannot_use_the_event_loop(wait: Any) -> None:
    async with Engine([waiting], interceptors=[Impatient(wait)]) as engine:
        with pytest.raises(AssertionError, match=r"may await only proceed\(\) and operations of ctx, in .*test_interc"):
            await engine.call(wait_plain)


# -------------------------------------------------------------------- around steps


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


async def test_step_interceptor_wraps_each_retry() -> None:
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


def test_invalid_interceptor_is_refused_at_definition() -> None:
    async def run(ctx: Context) -> None: ...

    with pytest.raises(
        DefinitionError, match="a: interceptors must be instances of a subclass of Interceptor, got <cl"
    ):
        Service("a", interceptors=[Witness])  # type: ignore[list-item]
    with pytest.raises(DefinitionError, match=r"a/run: Blocking.handler must be an `async def`"):
        Service("a").handler(interceptors=[Blocking()])(run)
    with pytest.raises(DefinitionError, match=r"endpoint: Blocking.handler must be"):
        Endpoint([shop], interceptors=[Blocking()])
