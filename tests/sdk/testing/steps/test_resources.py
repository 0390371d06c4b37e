"""The resources of steps are opened once on demand, closed at shutdown, and can be replaced in tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest

from holdfast import Context, DefinitionError, RetryPolicy, Service, TerminalError, needs
from holdfast.testing import Engine

shop = Service("shop")
log: list[str] = []


class Database:
    def __init__(self, name: str) -> None:
        self.name = name


@asynccontextmanager
async def database() -> AsyncGenerator[Database]:
    log.append("open database")
    yield Database("real")
    log.append("close database")


async def settings() -> dict[str, str]:
    log.append("read settings")
    if log.count("read settings") < 3:
        raise ConnectionError("try again")
    return {"currency": "EUR"}


async def pay(cents: int, db: Database = needs(database), config: dict[str, str] = needs(settings)) -> str:
    return f"{cents} {config['currency']} from {db.name}"


def read_database(db: Database = needs(database)) -> str:
    return db.name


@shop.handler
async def buy(ctx: Context, cents: int) -> list[str]:
    return [await ctx.run(pay, cents), await ctx.run(read_database), await ctx.run(read_database, Database("given"))]


@pytest.fixture(autouse=True)
def reset_records() -> None:
    log.clear()


async def test_resources_are_opened_once_and_closed_at_the_end() -> None:
    async with Engine([shop]) as engine:
        assert await engine.call(buy, 5) == ["5 EUR from real", "real", "given"]
        assert await engine.call(buy, 6) == ["6 EUR from real", "real", "given"]
        assert log == ["open database", "read settings", "read settings", "read settings"]
    assert log[-1] == "close database"


async def test_engine_can_override_resources() -> None:
    resources = {database: lambda: Database("fake"), settings: lambda: {"currency": "USD"}}
    async with Engine([shop], resources=resources) as engine:
        assert await engine.call(buy, 5) == ["5 USD from fake", "fake", "given"]
    assert log == []


def test_handlers_take_no_resources() -> None:
    with pytest.raises(DefinitionError, match="db is a resource, which a handler must not use"):

        @shop.handler
        async def wrong(ctx: Context, db: Database = needs(database)) -> None: ...


@pytest.mark.parametrize("kind", ["raises", "group", "cancels its task", "unshared"])
async def test_a_cancelled_provider_fails_all_its_steps_and_is_tried_again(kind: str) -> None:
    service, is_up = Service("bank"), asyncio.Event()

    async def connect() -> str:
        await asyncio.sleep(0)
        if is_up.is_set():
            return "connected"
        if kind == "cancels its task":
            asyncio.current_task().cancel()
            await is_up.wait()
        raise BaseExceptionGroup("", [asyncio.CancelledError()]) if kind == "group" else asyncio.CancelledError

    async def unshared() -> AsyncGenerator[str]:
        yield await connect()

    def use(connection: str = needs(unshared if kind == "unshared" else connect)) -> str:
        return connection

    @service.handler
    async def both(ctx: Context) -> list[str]:
        once = ctx.step(retry=RetryPolicy(max_attempts=1))
        results = await asyncio.gather(once(use), once(use), return_exceptions=True)
        return ["failed" if isinstance(each, TerminalError) else each for each in results]

    async with asyncio.timeout(20), Engine([service]) as engine:
        assert await engine.call(both) == ["failed"] * 2
        is_up.set()
        assert await engine.call(both) == ["connected"] * 2


async def test_a_provider_that_is_cancelled_as_it_closes_lets_the_others_close(caplog) -> None:
    service = Service("bank")
    log.clear()

    @asynccontextmanager
    async def listener() -> AsyncGenerator[None]:
        yield
        raise asyncio.CancelledError

    def use(db: Database = needs(database), listening: None = needs(listener)) -> str:
        return db.name

    @service.handler
    async def read(ctx: Context) -> str:
        return await ctx.run(use)

    async with Engine([service]) as engine:
        assert await engine.call(read) == "real"
    assert log == ["open database", "close database"]
    assert "CancelledError" in caplog.text
