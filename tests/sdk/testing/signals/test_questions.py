"""Tests ``ctx.ask``: the answer, the ways in which a question ends without one, and what readers see meanwhile."""

import asyncio
from dataclasses import dataclass

import pytest

from holdfast import Context, DefinitionError, Service, TerminalError, Unanswered
from holdfast.discovery import manifest
from holdfast.testing import Engine

desk = Service("desk")
DAY = 86_400


@dataclass
class Address:
    city: str
    apartment: str = ""


@desk.handler
async def where(ctx: Context, how: str) -> str:
    ctx.set_attributes(case="asking")
    try:
        async with asyncio.timeout(DAY if how == "asyncio" else None):
            city = (await ctx.ask("Where to?", Address, timeout="1d" if how == "option" else None)).city
    except Unanswered as error:
        city = f"{error.code} {error.message}"
    except TimeoutError:
        city = "timeout"
    await ctx.signal("end", str)
    return city


@desk.handler
def where_in_thread(ctx: Context, how: str) -> str:
    ctx.set_attributes(case="asking")
    try:
        city = ctx.ask("Where to?", Address, timeout="1d" if how == "option" else None).result().city
    except Unanswered as error:
        city = f"{error.code} {error.message}"
    ctx.signal("end", str).result()
    return city


@desk.handler
async def several(ctx: Context, count: int) -> list[int]:
    ctx.set_attributes(case="asking")
    return await asyncio.gather(*[ctx.ask(f"Number {number}?", int) for number in range(count)])


async def open_questions(engine):
    await engine.settle()
    (found,) = await engine.find(case="asking")
    return found.attributes.get("holdfast.questions", "").split()


async def first_question(handle):
    stream = handle.stream()
    item = await anext(stream)
    await stream.aclose()
    return item["question"]


async def test_a_question_lists_the_fields_in_their_declared_order():
    async with Engine([desk]) as engine:
        schema = (await first_question(await engine.send(where, "option")))["schema"]
    assert list(schema.get("$defs", {}).get("Address", schema)["properties"]) == ["city", "apartment"]


@pytest.mark.parametrize("handler", [where, where_in_thread])
@pytest.mark.parametrize("ending", ["answer", "rejection", "timeout"])
async def test_a_question_is_open_until_it_ends(handler, ending):
    async with Engine([desk]) as engine:
        handle = await engine.send(handler, "option")
        question = await first_question(handle)
        assert question["message"] == "Where to?"
        assert "city" in str(question["schema"])
        await engine.advance(DAY / 2)  # The handler is suspended, and replays afterwards.
        assert len(await open_questions(engine)) == 1
        if ending == "answer":
            await engine.resolve_awakeable(question["id"], Address("Oslo"))
        elif ending == "rejection":
            await engine.reject_awakeable(question["id"], "no")
        else:
            await engine.advance(DAY)
        assert await open_questions(engine) == []
        await engine.advance(2 * DAY)
        await engine.signal(handle.id, "end", "now")
        assert await handle.result() == {
            "answer": "Oslo",
            "rejection": "403 the question 'Where to?' was not answered: no",
            "timeout": "408 the question 'Where to?' was not answered: it timed out after 86400 s",
        }[ending]  # fmt: skip
        assert len([item async for item in handle.stream()]) == 1


async def test_a_timeout_of_asyncio_closes_the_question():
    async with Engine([desk]) as engine:
        handle = await engine.send(where, "asyncio")
        assert len(await open_questions(engine)) == 1
        await engine.advance(2 * DAY)
        assert await open_questions(engine) == []
        await engine.signal(handle.id, "end", "now")
        assert await handle.result() == "timeout"


@pytest.mark.parametrize("handler", [where, where_in_thread])
async def test_a_cancellation_is_not_taken_for_a_missing_answer(handler):
    async with Engine([desk]) as engine:
        handle = await engine.send(handler, "option")
        await engine.settle()
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError) as raised:
            await handle.result()
        assert raised.value.code == 409
        assert await open_questions(engine) == []


async def test_concurrent_questions_close_one_by_one():
    async with Engine([desk]) as engine:
        handle = await engine.send(several, 3)
        stream = handle.stream()
        ids = [(await anext(stream))["question"]["id"] for _ in range(3)]
        await stream.aclose()
        for left, number in zip((3, 2, 1), (1, 2, 0), strict=True):
            assert len(await open_questions(engine)) == left
            await engine.advance(DAY)
            await engine.resolve_awakeable(ids[number], 10 * number)
        assert await handle.result() == [0, 10, 20]


async def test_the_number_of_open_questions_is_limited():
    async with Engine([desk]) as engine:
        with pytest.raises(TerminalError, match="90 questions are open"):
            await engine.call(several, 91)


def test_the_option_mcp_becomes_metadata():
    shop = Service("shop", mcp=True)

    @shop.handler(mcp=False)
    async def hidden(ctx: Context) -> None: ...

    (service,) = manifest([shop]).services
    assert service.metadata["holdfast.mcp"] == "true"
    assert service.handlers[0].metadata["holdfast.mcp"] == "false"


@pytest.mark.parametrize("options", [{"mcp": "yes"}, {"mcp": True, "private": True}])
def test_the_option_mcp_is_validated(options):
    with pytest.raises(DefinitionError, match="mcp"):
        Service("shop", **options)
