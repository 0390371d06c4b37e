"""A service with a codec refuses the values of a Python client that has none."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from holdfast import Client, Context, Event, IngressError, Service, Workflow, WorkflowContext
from holdfast.codec import PLAINTEXT
from holdfast.testing import Engine
from holdfast.testing._driver import EngineConnection
from tests.sdk.testing.scrambled_codec import SECRET, Scrambled, stored_bytes

shop = Service("shop")
order = Workflow("order")
paid, unheard = Event("paid", str), Event("unheard", str)
awakeables: list[str] = []


@shop.handler
async def charge(ctx: Context, card: str) -> None: ...


@shop.handler
async def reveal(ctx: Context) -> str:
    return SECRET


@shop.handler(on=paid)
async def ship(ctx: Context, card: str) -> None: ...


@order.main
async def run(ctx: WorkflowContext, note: str) -> None:
    awakeables.append(ctx.awakeable(str).id)
    await ctx.signal("end", None)


@order.update
def nudge(ctx: WorkflowContext, variables: list[str]) -> None: ...


async def produce(client: Client, _: str) -> None:
    async with client.ingest("cards") as producer:
        await producer.send(charge, SECRET, offset=0)


REQUESTS: dict[str, Callable[[Client, str], Awaitable[object]]] = {
    "call": lambda client, _: client.call(charge, SECRET),
    "send": lambda client, _: client.send(charge, SECRET),
    "send by name": lambda client, _: client.send_by_name("shop", "charge", SECRET),
    "signal by key": lambda client, _: client.signal(run["a"], "card", SECRET),
    "signal by id": lambda client, id: client.signal(id, "card", SECRET),
    "or_start": lambda client, _: client.signal(run["b"].or_start(run, SECRET), "card"),
    "or_start of an update": lambda client, _: client.send(nudge["c"].or_start(run, SECRET)),
    "awakeable": lambda client, _: client.resolve_awakeable(awakeables[-1], SECRET),
    "event with a subscriber": lambda client, _: client.publish(paid["a"], SECRET),
    "event for waits": lambda client, _: client.publish(unheard["a"], SECRET),
    "schedule": lambda client, _: client.schedule("daily", charge, every=86_400, input=SECRET),
    "producer": produce,
}


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    async with Engine([shop, order], codec=Scrambled()) as started:
        yield started


@pytest.mark.parametrize("kind", REQUESTS)
async def test_plain_text_is_stored_only_on_purpose(engine: Engine, kind: str) -> None:
    request, connection = REQUESTS[kind], EngineConnection(engine._driver)
    waiting = await engine.send(run["a"], "")
    await engine.advance(1)

    with pytest.raises(IngressError, match="has a codec") as refusal:
        await request(Client(connection=connection), waiting.id)
    assert refusal.value.code == 400
    assert SECRET.encode() not in stored_bytes(engine)

    await request(Client(connection=connection, codec=PLAINTEXT), waiting.id)
    assert SECRET.encode() in stored_bytes(engine)


@pytest.mark.parametrize("kind", REQUESTS)
async def test_client_with_the_codec_is_served(engine: Engine, kind: str) -> None:
    waiting = await engine.send(run["a"], "")
    await engine.advance(1)
    await REQUESTS[kind](Client(connection=EngineConnection(engine._driver), codec=Scrambled()), waiting.id)
    assert SECRET.encode() not in stored_bytes(engine)


async def test_requests_without_values_need_no_codec(engine: Engine) -> None:
    plain = Client(connection=EngineConnection(engine._driver))
    waiting = await engine.send(run["a"], "")
    assert await plain.call(reveal) == SECRET
    await plain.signal(waiting.id, "end")
    await waiting.result()


async def test_app_with_plaintext_has_no_codec() -> None:
    async with Engine([shop], codec=PLAINTEXT) as engine:
        assert await Client(connection=EngineConnection(engine._driver)).call(charge, SECRET) is None
