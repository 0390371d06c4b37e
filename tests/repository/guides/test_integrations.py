"""The handlers in the pages about integrations do what the pages say."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import runpy
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import StringValue

from holdfast import Context, IngressError, Service, TerminalError
from holdfast.testing import Engine, SyncEngine
from holdfast_proto.values.schema_prefix import without_schema_prefix
from tests.repository.documents import blocks, load
from tests.repository.sources import ROOT


async def test_kafka(caplog: pytest.LogCaptureFixture) -> None:
    page = load("integrations/kafka.md")
    caplog.set_level("INFO")
    async with Engine([page.account, page.letters]) as engine:
        headers = {"kafka.topic": "payments", "kafka.offset": "7"}
        assert await engine.call(page.deposit["ada"], 500, headers=headers) == 500
        await engine.call(page.dead, b"5", headers={"holdfast.refused": "no key"})
    assert "record 7 of payments" in caplog.text
    assert "rejected b'5': no key" in caplog.text


@pytest.mark.slow
async def test_a_step_publishes_to_kafka() -> None:
    from confluent_kafka import Consumer, TopicPartition

    from benchmarks.systems.kafka import Broker

    (shown,) = (block for block in blocks(ROOT / "docs/integrations/kafka.md") if block.argument == "announce.py")
    page: dict[str, Any] = {"__name__": "__document__"}
    exec(compile(shown.text, shown.place, "exec", dont_inherit=True), page)  # noqa: S102 - the repository's own text
    broker = Broker()
    broker.make("payments")
    page["BROKERS"] = broker.servers
    async with Engine([page["payments"]]) as engine:
        await engine.call(page["announce"], "ada", 500)
    with closing(Consumer({"bootstrap.servers": broker.servers, "group.id": "test"})) as consumer:
        consumer.assign([TopicPartition("payments", partition, 0) for partition in range(4)])
        (record,) = consumer.consume(1, timeout=60)
    assert (record.key(), record.value()) == (b"ada", b"500")
    assert "id" in dict(record.headers() or [])


@pytest.mark.slow
@pytest.mark.parametrize("indexes", [[0], [7], [1, 2]], ids=["first", "later", "nested"])
async def test_protobuf_is_decoded_with_its_prefix_but_not_stripped(indexes: list[int], tmp_path: Path) -> None:
    from confluent_kafka.schema_registry.serde import SchemaId

    (shown,) = (block for block in blocks(ROOT / "docs/integrations/kafka.md") if block.argument == "greetings.py")
    (tmp_path / shown.argument).write_text(shown.text)
    page = runpy.run_path(str(tmp_path / shown.argument))
    record = (
        SchemaId("PROTOBUF", 7, message_indexes=indexes).id_to_bytes() + StringValue(value="Ada").SerializeToString()
    )
    async with Engine([page["greetings"]]) as engine:
        assert await engine.call(page["greet"], record) == "Hello Ada"
    with pytest.raises(DecodeError):
        StringValue.FromString(without_schema_prefix(record))


async def test_webhooks() -> None:
    page = load("integrations/web-apps.md")
    form = b"user_name=ada&text=deploy&trigger_id=1"
    signature = "v0=" + hmac.new(page.SECRET, b"v0:7:" + form, hashlib.sha256).hexdigest()
    headers = {"x-slack-request-timestamp": "7", "x-slack-signature": signature}
    async with Engine([page.hooks, page.commands]) as engine:
        await engine.call(page.slack, form, headers=headers)
        with pytest.raises(TerminalError, match="signature"):
            await engine.call(page.slack, form + b"&more=1", headers=headers)


def test_the_calls_ahead_of_a_job_can_be_counted() -> None:
    orders = Service("orders")

    @orders.handler(rate="1/h")
    async def export(ctx: Context) -> None: ...

    with SyncEngine([orders]) as client:
        for _ in range(4):
            job = client.send(export)
            client.advance("1s")
        [mine] = client.invocations(id=job.id)
        assert client.status(job.id).created_at == mine.created_at
        ahead = client.invocations(handler=export, status=["pending", "ready", "backing_off"], until=mine.created_at)
        assert len(list(ahead)) == 2  # The first of the four has run.


async def test_a_client_gathers_many_results() -> None:
    page = load("integrations/clients.md")
    async with Engine([page.orders]) as client:
        results = await asyncio.gather(*(client.call(page.place, cents) for cents in (500, 700)))
        assert results == ["order for 500 cents", "order for 700 cents"]


def test_a_handler_returns_before_the_work_that_it_has_sent() -> None:
    shop = Service("shop")

    def reserve(sku: str) -> str:
        return f"reservation for {sku}"

    @shop.handler
    async def accept(ctx: Context, sku: str) -> str:
        reservation = await ctx.run(reserve, sku)
        ctx.send(ship, reservation)
        return reservation

    @shop.handler(private=True)
    async def ship(ctx: Context, reservation: str) -> None:
        await ctx.sleep("2d")  # stands for the slow part

    with SyncEngine([shop]) as client:
        assert client.call(accept, "shoe") == "reservation for shoe"
        client.settle()  # only in tests: lets the handlers get as far as they can
        assert [info.completed for info in client.invocations(handler=ship)] == [False]


def test_a_status_is_known_until_the_invocation_is_deleted() -> None:
    page = load("integrations/clients.md")
    with SyncEngine([page.orders]) as client:
        order = client.send(page.place, 700, delay="1h").id
        client.advance("1m")
        assert client.status(order).status == "scheduled"
        client.advance("2h")
        assert client.status(order).status == "succeeded"
        client.advance("2d")
        with pytest.raises(IngressError) as unknown:
            client.status(order)
        assert unknown.value.code == 404


async def test_sends_with_one_idempotency_key_share_their_result() -> None:
    page = load("integrations/clients.md")
    async with Engine([page.orders]) as client:
        first = await client.send(page.place, 700, idempotency_key="order-7")
        second = await client.send(page.place, 700, idempotency_key="order-7")
        assert second.id == first.id
        assert await client.attach(page.place, idempotency_key="order-7") == "order for 700 cents"
