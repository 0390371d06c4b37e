"""The resources of steps are opened once on demand, closed at shutdown, and can be replaced in tests."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest

from holdfast import Context, DefinitionError, Service, needs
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
