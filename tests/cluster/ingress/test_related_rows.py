"""The related rows of a result reach Python callers, and no HTTP reader, whoever has started the invocation."""

import json
from datetime import UTC, datetime
from uuid import UUID

import httpx
import pytest

from holdfast import Client, Context, Endpoint, Service
from holdfast.serde import serde_for
from holdfast_proto.values.related_rows import without_related_rows
from tests.cluster.real_node import start_node
from tests.sdk.values.tables import Customer, Order

RELATED = b'"$related":{"rows":[{"name":"}\\"\xc3\xa9"}],"links":[{"customer":1},{}]}'


def new_order() -> Order:
    return Order(reference=UUID(int=7), placed=datetime(2030, 1, 1, tzinfo=UTC), customer=Customer(name="Ada"))


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        (b'{"id":1,%b}' % RELATED, b'{"id":1}'),
        (b'{%b,"id":1}' % RELATED, b'{"id":1}'),
        (b"{%b}" % RELATED, b"{}"),
        (b'[{"\xc3\xa9":1.10,%b},{"a":{"n":1e999,%b}}]' % (RELATED, RELATED), b'[{"\xc3\xa9":1.10},{"a":{"n":1e999}}]'),
        (b'[{"$related":{"rows":[]}},{"id":1,%b}]' % RELATED, b'[{"$related":{"rows":[]}},{"id":1}]'),
    ],
)
def test_only_the_related_rows_are_removed(stored, shown):
    assert without_related_rows(stored) == shown


@pytest.mark.parametrize(
    "stored",
    [
        b'{"$related":["a"]}',
        b'{"$related":{"rows":[1],"links":[]}}',
        b'{"$related":{"rows":[],"links":[{}],"more":1}}',
        b'{"a\\%b}' % RELATED,
        json.dumps("{%s}" % RELATED.decode()).encode(),  # noqa: UP031 - the braces are JSON's
        b'signed:{"id":1,%b}' % RELATED,
        b'{"id":1,%b' % RELATED[:-1],
    ],
)
def test_other_data_stays_as_it_is(stored):
    assert without_related_rows(stored) == stored


@pytest.mark.slow
async def test_no_http_reader_gets_the_related_rows_of_a_python_callers_result(tmp_path):
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> Order:
        return new_order()

    @shop.handler
    async def forward(ctx: Context) -> dict:
        return await ctx.call_by_name("shop", "order")

    @shop.handler
    async def export(ctx: Context) -> bytes:
        return serde_for(Order).serialize(new_order())

    node = start_node(tmp_path)
    try:
        async with (
            Endpoint([shop], connect=node.address, version="1").running(),
            Client(node.address) as client,
            httpx.AsyncClient(base_url=f"http://127.0.0.1:{node.http}", trust_env=False, timeout=60) as http,
        ):
            handle = await client.send(order, idempotency_key="k")
            assert (await handle.result()).customer.name == "Ada"
            bodies = [(await http.get(f"/restate/{route}/{handle.id}")).text for route in ("attach", "output")]
            bodies.append((await http.post("/shop/order", headers={"idempotency-key": "k"})).text)
            bodies.append((await http.get(f"/holdfast/stream/{handle.id}")).text.rpartition("data: ")[2])
            bodies.append((await http.post("/shop/forward")).text)
            assert [set(json.loads(body)) for body in bodies] == [set(Order.model_fields)] * 5

            exported = await client.send(export)
            whole = await exported.result()
            assert b"Ada" in whole
            assert (await http.get(f"/restate/attach/{exported.id}")).content == whole
            assert whole in (await http.get(f"/holdfast/stream/{exported.id}")).content
    finally:
        node.process.kill()
