"""`holdfast services openapi`: the document from which clients are generated."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
import pytest
from jsonschema import Draft202012Validator  # type: ignore[import-untyped]  # it has no types
from pydantic import BaseModel, Field

from holdfast import Context, ObjectContext, Service, VirtualObject, Workflow, WorkflowContext
from holdfast.discovery import manifest
from holdfast_cluster.admin.deployments.openapi import document
from holdfast_proto import admin_pb2
from tests.cluster.real_node import RealNode


@dataclass
class Item:
    name: str
    parts: list[Item]


def same_name() -> type:
    @dataclass
    class Item:
        cents: int

    return Item


Other = same_name()
shop, cart, order = Service("shop"), VirtualObject("cart"), Workflow("order")


@shop.handler
async def price(ctx: Context, item: Item) -> int:
    """What it costs."""
    return 1


@cart.handler
async def add(ctx: ObjectContext, item: Item) -> None: ...


async def pay(ctx: ObjectContext, item: Any) -> bytes:
    return b""


pay.__annotations__["item"] = Other
cart.handler(pay)


@order.main
async def run(ctx: WorkflowContext) -> str:
    return ""


class Cash(msgspec.Struct, tag="cash"):
    cents: int


class Card(msgspec.Struct, tag="card"):
    number: str


till = Service("till")


@till.handler
async def pay_in(ctx: Context, payment: Cash | Card) -> tuple[int, str]:
    return 1, ""


@till.handler
async def pay_in_send(ctx: Context) -> None: ...


def openapi_of(*services: Service | VirtualObject | Workflow) -> dict[str, Any]:
    return document(
        admin_pb2.Service(manifest=each, revision=number)
        for number, each in enumerate(manifest(services or [shop, cart, order]).services, 1)
    )


def references(part: Any) -> Iterator[str]:
    if isinstance(part, dict):
        yield from (value for key, value in part.items() if key == "$ref")
        for value in part.values():
            yield from references(value)
    elif isinstance(part, list):
        for value in part:
            yield from references(value)


def body_schema(spec: dict[str, Any], path: str) -> dict[str, Any]:
    """Return a request body's schema together with the components that it refers to."""
    schema = spec["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]
    return {**schema, "components": spec["components"]}


def test_each_handler_can_be_called_and_sent_to() -> None:
    paths = openapi_of()["paths"]
    assert list(paths) == [
        *("/shop/price", "/shop/price/send"),
        *("/cart/{key}/add", "/cart/{key}/add/send", "/cart/{key}/pay", "/cart/{key}/pay/send"),
        *("/order/{key}/run", "/order/{key}/run/send"),
    ]
    price = paths["/shop/price"]["post"]
    assert (price["operationId"], price["summary"]) == ("shop_price", "What it costs.")
    names = {path: [parameter["name"] for parameter in paths[path]["post"]["parameters"]] for path in paths}
    assert names["/cart/{key}/add/send"] == ["key", "idempotency-key", "delay"]
    assert names["/order/{key}/run"] == ["key"], "a workflow's key already makes it run once"
    assert "requestBody" not in paths["/order/{key}/run"]["post"]


def test_types_are_shared_and_name_clashes_are_resolved() -> None:
    found = openapi_of()
    schemas = found["components"]["schemas"]
    assert {name for name in schemas if name.startswith("Item")} == {"Item", "Item2"}
    assert {reference.rpartition("/")[2] for reference in references(found)} <= set(schemas)
    items, payment = body_schema(found, "/cart/{key}/add"), body_schema(found, "/cart/{key}/pay")
    assert Draft202012Validator(items).is_valid({"name": "tea", "parts": [{"name": "leaf", "parts": []}]})
    assert not Draft202012Validator(items).is_valid({"name": "tea", "parts": [{"cents": 1}]})
    assert Draft202012Validator(payment).is_valid({"cents": 1})
    assert not Draft202012Validator(payment).is_valid({"name": "tea", "parts": []})


def test_generators_can_follow_a_discriminator_and_read_tuples() -> None:
    found = openapi_of(till)
    call = found["paths"]["/till/pay_in"]["post"]
    payment = call["requestBody"]["content"]["application/json"]["schema"]
    types = payment["discriminator"]["mapping"]
    assert types == {"cash": "#/components/schemas/Cash", "card": "#/components/schemas/Card"}
    assert set(found["components"]["schemas"]) >= {"Cash", "Card"}
    pair = call["responses"]["200"]["content"]["application/json"]["schema"]
    assert Draft202012Validator(pair).is_valid([1, "a"])
    assert not Draft202012Validator(pair).is_valid([1, "a", 2])
    assert "items" not in pair, "some generators refuse boolean schemas"


def test_a_document_of_one_service_is_named_after_it() -> None:
    assert openapi_of(till)["info"] == {"title": "till", "version": "1"}


def test_operation_ids_are_unique() -> None:
    paths = openapi_of(till)["paths"]
    ids = {path: operations["post"]["operationId"] for path, operations in paths.items()}
    assert ids["/till/pay_in/send"] == "till_pay_in_send"
    assert ids["/till/pay_in_send"] == "till_pay_in_send2"
    assert len(set(ids.values())) == len(ids) == 4


def test_private_handlers_are_omitted(real: RealNode) -> None:
    found = json.loads(real.done("services", "openapi", "greeter", "counter"))
    assert {"/greeter/greet", "/counter/{key}/add"} <= set(found["paths"])
    assert "/greeter/secret" not in found["paths"]
    assert "/publish/{key}/run" in json.loads(real.done("services", "openapi"))["paths"]
    assert real.cli("services", "openapi", "nothing").code == 3


def basket_of(amount: type) -> type:
    """Return a recursive model whose text does not depend on ``amount``, which is three models away."""

    class Price(BaseModel):
        value: amount

    class Line(BaseModel):
        kind: Literal["line"]
        price: Price

    class Gift(BaseModel):
        kind: Literal["gift"]

    class Basket(BaseModel):
        entry: Line | Gift = Field(discriminator="kind")
        inner: Basket | None = None

    return Basket


@pytest.mark.parametrize("handlers", [["a", "b", "c"], ["abc"], ["ab", "c"]])
def test_models_of_one_name_are_merged_only_if_their_nested_models_are_equal(handlers: list[str]) -> None:
    values = {"a": 1, "b": "one", "c": "two"}
    service = Service("s")
    for names in handlers:

        async def take(ctx: Context, baskets: Any) -> None: ...

        take.__name__ = names
        take.__annotations__["baskets"] = tuple[*(basket_of(type(values[name])) for name in names)]
        service.handler(take)
    spec = openapi_of(service)
    for names in handlers:
        inner = [{"entry": {"kind": "line", "price": {"value": values[name]}}} for name in names]
        body = [{"entry": {"kind": "gift"}, "inner": each} for each in inner]
        Draft202012Validator(body_schema(spec, f"/s/{names}")).validate(body)
    schemas = spec["components"]["schemas"]
    assert set(schemas) == {"Error", "Accepted", "Gift", "Basket", "Basket2", "Line", "Line2", "Price", "Price2"}
    assert schemas["Basket2"]["properties"]["entry"]["discriminator"]["mapping"]["line"].endswith("/Line2")
