"""Published JSON schemas must be self-contained, because clients and example calls are generated from them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

from holdfast import Context, Service
from holdfast._values.json import hoist_definitions
from holdfast.discovery import manifest


class Product(BaseModel):
    name: str


class Line(BaseModel):
    product: Product


class Basket(BaseModel):
    lines: list[Line]


@dataclass
class Delivery:
    baskets: list[Basket]


async def one(ctx: Context, basket: Basket) -> Basket | None:
    return basket


async def many(ctx: Context, baskets: list[Basket]) -> dict[str, Basket]:
    return {}


async def two(ctx: Context, basket: Basket, lines: list[Line]) -> Delivery:
    return Delivery([basket])


def references(schema: Any) -> Iterator[str]:
    if isinstance(schema, dict):
        if "$ref" in schema:
            yield schema["$ref"]
        schema = list(schema.values())
    if isinstance(schema, list):
        for member in schema:
            yield from references(member)


@pytest.mark.parametrize("function", [one, many, two])
def test_schema_contains_every_definition_that_it_references(function: Any) -> None:
    shop = Service("shop")
    shop.handler(function)
    [handler] = manifest([shop]).services[0].handlers
    for text in (handler.input.json_schema, handler.output.json_schema):
        schema = json.loads(text)
        assert {f"#/$defs/{name}" for name in schema["$defs"]} == set(references(schema)) >= {"#/$defs/Product"}


def test_different_types_with_the_same_name_get_distinct_definitions() -> None:
    def model(member: str) -> dict[str, Any]:
        return {"$defs": {"Line": {"required": [member]}}, "$ref": "#/$defs/Line"}

    assert hoist_definitions({"items": [model("a"), model("b"), model("a")]}) == {
        "items": [{"$ref": "#/$defs/Line"}, {"$ref": "#/$defs/Line2"}, {"$ref": "#/$defs/Line"}],
        "$defs": {"Line": {"required": ["a"]}, "Line2": {"required": ["b"]}},
    }
