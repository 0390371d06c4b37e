"""A client's ``or_start`` starts its run although the main handler has other parameters than the client knows."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

from holdfast import TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine, SyncEngine
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model import command as c
from holdfast_proto.values.readings import READS_DECLARATIONS
from tests.sdk.testing.scrambled_codec import Scrambled


@dataclass
class User:
    user: int
    note: str = ""


async def finish(ctx: WorkflowContext, *arguments: Any) -> list[Any]:
    """Return the arguments after the message has arrived, and after a replay."""
    items: list[str] = []
    updated = asyncio.ensure_future(ctx.handle_updates(items, until=lambda: bool(items)))
    await asyncio.wait([updated, asyncio.ensure_future(ctx.signal("item", str))], return_when="FIRST_COMPLETED")
    await ctx.sleep("1h")
    return [*arguments, *(name for name in ctx.headers if "holdfast" in name and "coded" not in name)]


async def name(ctx: WorkflowContext, customer: str) -> Any:
    return await finish(ctx, customer)


async def name_and_option(ctx: WorkflowContext, customer: str, currency: str = "EUR") -> Any:
    return await finish(ctx, customer, currency)


async def name_and_options(ctx: WorkflowContext, customer: str, currency: str = "EUR", *, gift: bool = False) -> Any:
    return await finish(ctx, customer, currency, gift)


async def name_and_required(ctx: WorkflowContext, customer: str, currency: str) -> Any:
    return await finish(ctx, customer, currency)


async def mapping(ctx: WorkflowContext, data: dict[str, Any]) -> Any:
    return await finish(ctx, data)


async def mapping_and_option(ctx: WorkflowContext, data: dict[str, Any], force: bool = False) -> Any:
    return await finish(ctx, data, force)


async def record(ctx: WorkflowContext, user: User) -> Any:
    return await finish(ctx, user.user, user.note)


async def record_and_option(ctx: WorkflowContext, user: User, force: bool = False) -> Any:
    return await finish(ctx, user.user, user.note, force)


async def fields(ctx: WorkflowContext, user: int, note: str = "") -> Any:
    return await finish(ctx, user, note)


async def optional_fields(ctx: WorkflowContext, data: str = "", note: str = "") -> Any:
    return await finish(ctx, data, note)


@dataclass
class Price:
    cents: int = 0


async def price(ctx: WorkflowContext, order: Price) -> Any:
    return await finish(ctx, order.cents)


async def price_or_none(ctx: WorkflowContext, order: Price | None) -> Any:
    return await finish(ctx, order and order.cents)


async def price_and_option(ctx: WorkflowContext, order: Price, plan: str = "basic") -> Any:
    return await finish(ctx, order.cents, plan)


class Moved(pydantic.BaseModel):
    number: int = pydantic.Field(validation_alias=pydantic.AliasPath("user", "id"))
    note: str = ""


async def moved(ctx: WorkflowContext, user: Moved) -> Any:
    return await finish(ctx, user.number, user.note)


async def nested_fields(ctx: WorkflowContext, user: dict[str, int], note: str = "") -> Any:
    return await finish(ctx, user, note)


async def prices(ctx: WorkflowContext, order: dict[str, Price]) -> Any:
    return await finish(ctx, *order)


async def two_prices(ctx: WorkflowContext, order: Price, tip: Price | None = None) -> Any:
    return await finish(ctx)


@dataclass
class Bill:
    cents: int = 0  # So a `Price` can also be read as a `Bill`.
    order: Price | None = None
    tip: Price | None = None


async def bill(ctx: WorkflowContext, order: Bill) -> Any:
    return await finish(ctx, order.order.cents, order.tip.cents)


class OpenBill(pydantic.BaseModel, extra="allow"):
    tip: Price | None = None


async def open_bill(ctx: WorkflowContext, order: OpenBill) -> Any:
    return await finish(ctx, order.model_extra, order.tip.cents)


class Open(pydantic.BaseModel, extra="allow"):
    note: str = ""


async def open_record(ctx: WorkflowContext, user: Open) -> Any:
    return await finish(ctx, user.model_extra, user.note)


async def untyped(ctx: WorkflowContext, user: Any) -> Any:
    return await finish(ctx, user)


class Carts:
    def __init__(self, code: Any) -> None:
        self.workflow = Workflow("carts")
        self.run = self.workflow.main(name="run")(code)

        @self.workflow.update
        def add(ctx: WorkflowContext, items: list[str], item: str) -> None:
            items.append(item)

        self.add = add

    def start(self, client: Any, how: str, *arguments: Any) -> Any:
        if how == "signal":
            return client.signal(self.run["k"].or_start(self.run, *arguments), "item", "tea")
        return getattr(client, how)(self.add["k"].or_start(self.run, *arguments), "tea")


RELEASES = [
    (name, name_and_option, ["ada"], ["ada", "EUR"]),
    (name, name_and_options, ["ada"], ["ada", "EUR", False]),
    (name_and_option, name, ["ada"], ["ada"]),
    (name_and_option, name_and_options, ["ada", "USD"], ["ada", "USD", False]),
    (mapping, mapping_and_option, [{"id": 7}], [{"id": 7}, False]),
    (mapping_and_option, mapping, [{"id": 7}], [{"id": 7}]),
    (record, record_and_option, [User(7, "hi")], [7, "hi", False]),
    (record_and_option, record, [User(7, "hi")], [7, "hi"]),
]
STUBS = [
    (mapping, mapping_and_option, [{"data": {"id": 7}, "force": True}], [{"id": 7}, True]),
    (mapping_and_option, mapping, [{"id": 7}, True], [{"data": {"id": 7}, "force": True}]),
    (fields, record, [7, "hi"], [7, "hi"]),
    (fields, record, [7], [7, ""]),
    (record, fields, [User(7, "hi")], [7, "hi"]),
    (fields, mapping, [7, "hi"], [{"user": 7, "note": "hi"}]),
    (fields, open_record, [7, "hi"], [{"user": 7}, "hi"]),
    (nested_fields, moved, [{"id": 7}, "hi"], [7, "hi"]),
    (two_prices, prices, [Price(1), Price(2)], ["order", "tip"]),
    (two_prices, bill, [Price(1), Price(2)], [1, 2]),
    (two_prices, open_bill, [Price(1), Price(2)], [{"order": {"cents": 1}}, 2]),
    (fields, untyped, [7, "hi"], [{"user": 7, "note": "hi"}]),
    (optional_fields, mapping, [], [{}]),
]
"""Clients that describe the same body in another way."""


@pytest.mark.parametrize("how", ["signal", "call", "send"])
@pytest.mark.parametrize(("imported", "served", "arguments", "expected"), RELEASES + STUBS)
async def test_the_run_gets_its_arguments_and_the_message(imported, served, arguments, expected, how) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, how, *arguments)
        assert await engine.attach(client.run["k"]) == expected


@pytest.mark.parametrize("how", ["signal", "call", "send"])
def test_a_synchronous_client_with_a_codec_starts_the_run(how) -> None:
    client = Carts(name)
    with SyncEngine([Carts(name_and_option).workflow], codec=Scrambled()) as engine:
        client.start(engine, how, "ada")
        assert engine.attach(client.run["k"]) == ["ada", "EUR"]


@pytest.mark.parametrize(
    ("imported", "served", "arguments"),
    [
        (name, name_and_required, ["ada"]),
        (name_and_option, name, ["ada", "USD"]),
        (name, name_and_option, [7]),
        (price_and_option, price, [Price(500), "pro"]),
        (price_and_option, price_or_none, [Price(500), "pro"]),
    ],
)
async def test_arguments_that_do_not_fit_get_400(imported, served, arguments) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, "signal", *arguments)
        with pytest.raises(TerminalError) as error:
            await engine.attach(client.run["k"])
        assert error.value.code == 400


@pytest.mark.parametrize(
    ("given", "expected"), [({}, {"id": 7}), ({"force": True}, {"data": {"id": 7}, "force": True})]
)
async def test_keyword_arguments_count_like_positional_ones(given, expected) -> None:
    run = Carts(mapping_and_option).run
    async with Engine([Carts(mapping).workflow]) as engine:
        await engine.signal(run["k"].or_start(run, data={"id": 7}, **given), "item", "tea")
        assert await engine.attach(run["k"]) == [expected]


def test_a_target_in_another_namespace_keeps_its_shape() -> None:
    run = Carts(name).run
    assert run["k"].or_start(run, "ada").in_namespace("other").start_shape == "*customer"


@pytest.mark.parametrize(
    ("metadata", "written", "recorded"),
    [
        ((READS_DECLARATIONS,), "*customer", "*"),
        ((READS_DECLARATIONS,), "", "customer,currency"),
        ((READS_DECLARATIONS,), "*renamed", "customer,currency"),
        ((READS_DECLARATIONS,), "customer,currency,gift", "customer,currency"),
        ((), "*customer", "customer,currency"),
    ],
)
def test_a_shape_counts_between_one_and_several_and_not_for_earlier_workers(metadata, written, recorded):
    schema = '{"type":"object","properties":{"customer":{},"currency":{}}}'
    rule = c.PayloadRule(content_type="application/json", json_schema=schema)
    service = c.Service("carts", c.ServiceType.WORKFLOW, (c.Handler("run", c.HandlerType.WORKFLOW_RUN, rule, rule),))
    version = c.Deployment("dp_1", "worker://v1", 1, "holdfast-python/0", 6, 6, (service,), metadata=metadata)
    assert Catalog.of([version]).resolve("carts", "run").start_shape(written) == recorded
