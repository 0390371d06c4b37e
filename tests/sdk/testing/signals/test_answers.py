"""The node refuses an answer that does not fit its question, and the question stays open."""

from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest

from holdfast import Context, IngressError, Service
from holdfast.testing import Engine


class Card(msgspec.Struct, tag=True):
    cents: Annotated[int, msgspec.Meta(gt=0)]


class Voucher(msgspec.Struct, tag=True):
    code: Annotated[str, msgspec.Meta(min_length=3)]


class Plain(pydantic.BaseModel):
    name: str


class Aliased(pydantic.BaseModel):
    full_name: str = pydantic.Field(alias="fullName")


class Renamed(pydantic.BaseModel):
    name: str = pydantic.Field(validation_alias="given", serialization_alias="shown")


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        (bool, False, [{"approved": True}, "true", 1, None, b"yes", b"\xff", b"[" * 100_000]),
        (int, 2**63, [1.5, True]),
        (float, 2, ["2", b"NaN"]),
        (str | None, None, [1, b""]),
        (Literal["a", 1], 1, ["b", True]),
        (tuple[int, str], (1, "a"), [[1], ["a", 1], [1, "a", 2]]),
        (dict[str, list[int]], {"a": [1]}, [{"a": ["1"]}]),
        (Card | Voucher, Voucher("abc"), [Card(0), Voucher("a"), {"type": "Card", "code": "abc"}]),
        (date, date(2026, 1, 31), ["2026-02-31"]),
        (datetime, datetime(2026, 1, 31), [1]),
        (Decimal, Decimal("1.50"), ["much"]),
        (Plain, Plain(name="Ada"), [{"approved": True}]),
        (list[Renamed], [Renamed(given="Ada")], [[{}]]),
        (Aliased, Aliased(fullName="Ada"), [{}]),
        (Renamed, Renamed(given="Ada"), [{}]),
    ],
)
async def test_only_an_answer_that_fits_closes_a_question(kind, right, wrong):
    desk = Service("desk")

    @desk.handler
    async def ask(ctx: Context) -> bool:
        answer = ctx.ask("Well?", kind)
        for number in range(40):  # The question is not at the end of the stream.
            ctx.emit(number)
            if number % 7 == 0:
                await ctx.run(int)
        is_right = await answer == right
        await ctx.signal("end", str)
        return is_right

    async with Engine([desk]) as engine:
        handle = await engine.send(ask)
        stream = handle.stream()
        question = (await anext(stream))["question"]["id"]
        await stream.aclose()
        await engine.settle()
        for value in wrong:
            with pytest.raises(IngressError) as refused:
                await engine.resolve_awakeable(question, value)
            assert refused.value.code == 400
        await engine.resolve_awakeable(question, right)
        await engine.resolve_awakeable(question, wrong[0])  # It is ignored, like any second value.
        await engine.signal(handle.id, "end", "now")
        assert await handle.result()
