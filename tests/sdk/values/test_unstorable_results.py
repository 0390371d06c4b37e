"""A step whose result can neither be stored nor replaced has one outcome: it runs once, fails, and logs an error."""

from datetime import date, datetime
from typing import Any

import pydantic
import pytest

from holdfast import Context, OutcomeUnknown, TerminalError, saga
from holdfast.testing import Engine
from tests.sdk.inline_handlers import service


class Login(pydantic.BaseModel):
    token: pydantic.SecretStr


class Broken:
    content_type = "text/plain"

    def serialize(self, value):
        raise ConnectionError("the schema registry is down")

    def deserialize(self, data):
        raise AssertionError


class Picky:
    def encode(self, data):
        if b"poison" in data:
            raise ConnectionError("no key")
        return data

    def decode(self, data):
        return data


@pytest.mark.parametrize(
    ("declared", "value", "cause"),
    [
        (Login, Login(token="a"), "`$.token`"),
        (int, "five", "the declared type, int: Expected `int`, got `str`"),
        (int, None, "got `null`"),
        (datetime, date(2026, 1, 2), "the declared type, datetime"),
        (list[int], [1, "two"], "`$[1]`"),
        (Any, {"file": object()}, "`$.file`"),
        (Login, {"name": "a"}, "expected Login"),
        (Broken(), 1, "the schema registry is down"),
        (str, "poison", "no key"),
    ],
)
async def test_the_step_runs_once_and_fails(declared, value, cause, caplog):
    runs = []

    def act():
        runs.append(None)
        return value

    async def handler(ctx: Context) -> str:
        try:
            await ctx.step(type=declared)(act)
        except TerminalError as error:
            return error.message
        return "stored"

    made, target = service(handler)
    async with Engine([made], codec=Picky()) as engine:
        assert cause in await engine.call(target)
    assert len(runs) == 1
    [logged] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert cause in logged


async def test_a_commit_whose_result_is_unstorable_is_not_undone():
    effects = []

    def ship() -> int:
        effects.append("shipped")
        return Login(token="a")

    async def handler(ctx: Context) -> str:
        try:
            async with saga(ctx) as steps:
                steps.undo(lambda: effects.append("refunded"))
                await steps.commit(ship)
        except OutcomeUnknown:
            return "unknown"
        return "stored"

    made, target = service(handler)
    async with Engine([made]) as engine:
        assert await engine.call(target) == "unknown"
    assert effects == ["shipped"]
