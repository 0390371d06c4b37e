"""A service with a codec refuses the values of a Python client that has none, and the reverse."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast import Client, Context, Event, IngressError, Service, Workflow, WorkflowContext
from holdfast.codec import PLAINTEXT
from holdfast.testing import Engine
from holdfast.testing._driver import EngineConnection
from holdfast_cluster.core.ingress.plain_text import check_event
from holdfast_cluster.core.routing.ingress_error import IngressError as Refusal
from holdfast_partition_processor.catalog import codecs
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.own_sdk import OWN_SDK
from holdfast_partition_processor.model.features.event import Audience
from holdfast_proto.journal.framing import CODEC_MARK
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.version import PREVIOUS_VERSION, VERSION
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


@pytest.mark.parametrize("kind", [each for each in REQUESTS if each not in ("producer", "event for waits")])
async def test_service_without_a_codec_refuses_an_encoded_value(kind: str) -> None:
    async with Engine([shop, order]) as engine:
        waiting = await engine.send(run["a"], "")
        await engine.advance(1)
        with pytest.raises(IngressError, match="has no codec") as refusal:
            await REQUESTS[kind](Client(connection=EngineConnection(engine._driver), codec=Scrambled()), waiting.id)
        assert refusal.value.code == 400
        assert CODEC_MARK not in stored_bytes(engine)


async def test_an_encoded_event_waits_for_code_with_the_codec() -> None:
    desk = Service("desk")

    @desk.handler
    async def listen(ctx: Context) -> str:
        return await ctx.wait_for(unheard["a"])

    async with Engine([desk]) as engine:
        waiting = await engine.send(listen)
        await Client(connection=EngineConnection(engine._driver), codec=Scrambled()).publish(unheard["a"], SECRET)
        await engine.settle()
        assert "encoded with a codec" in ((await engine.status(waiting.id)).last_failure or "")


def catalog_of(*, coded: set[str], plain: set[str], subscribers: Any = ()) -> Any:
    return SimpleNamespace(
        services=coded | plain,
        services_with_codec=frozenset(coded),
        services_without_codec=frozenset(plain),
        subscribers=dict(subscribers),
    )


@pytest.mark.parametrize(
    ("coded", "token", "readers", "is_refused"),
    [
        ("shop", ("shop",), [], True),
        ("shop", None, [], False),
        ("shop", ("mail",), [], False),
        ("shop", None, ["mail"], False),
        (qualify("other", "shop"), None, [], False),
    ],
    ids=[
        "only it may wait",
        "the other may wait",
        "out of the token's reach",
        "a subscriber needs plain text",
        "other namespace",
    ],
)
def test_a_plain_event_beside_a_service_without_a_codec(coded: str, token: Any, readers: Any, is_refused: bool) -> None:
    catalog, audience = catalog_of(coded={coded}, plain={"mail"}), Audience(False, token)
    with pytest.raises(Refusal) if is_refused else nullcontext():
        check_event(catalog, "paid", b'"4242"', lacks_codec=True, audience=audience, readers=readers)


def test_a_plain_event_is_refused_for_a_subscriber_with_a_codec_that_ignores_its_value() -> None:
    catalog = catalog_of(coded={"shop"}, plain={"mail"}, subscribers={"paid": [("shop", "ship")]})
    with pytest.raises(Refusal, match="shop"):
        check_event(catalog, "paid", b'"4242"', lacks_codec=True, audience=Audience(False, None), readers=[])


def test_only_an_sdk_that_reports_codecs_is_known_to_lack_one() -> None:
    def lacks(sdk: str) -> bool:
        return codecs.lacks_codec(cast("Any", SimpleNamespace(sdk=sdk, metadata=())))

    assert [lacks(each) for each in (OWN_SDK + VERSION, OWN_SDK + PREVIOUS_VERSION, "restate-sdk")] == [
        True,
        False,
        False,
    ]


async def test_a_missing_mark_proves_nothing_while_the_previous_release_may_register_apps() -> None:
    async with Engine([shop]) as engine:
        deployments = engine._driver.node._catalog.deployments.values()
        found = [Catalog.of(deployments, format=each).services_without_codec for each in (7, 8)]
        assert found == [frozenset(), {"shop"}]
