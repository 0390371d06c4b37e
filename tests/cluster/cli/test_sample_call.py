"""The call that `holdfast dev` suggests is valid for its handler."""

from __future__ import annotations

import json
from typing import Any

import pytest

from holdfast_cluster.cli.dev.sample_call import DEPTH_MAX, curl_line, sample_call, sample_of
from holdfast_partition_processor.model.command import (
    Handler,
    HandlerOptions,
    HandlerType,
    PayloadRule,
    Service,
    ServiceType,
)


def service(name: str, kind: ServiceType, *handlers: Handler, private: bool = False) -> Service:
    return Service(name, kind, handlers, options=HandlerOptions(ingress_private=private))


def handler(name: str, kind: HandlerType = HandlerType.SERVICE, schema: Any = None, **options: bool) -> Handler:
    text = "" if schema is None else json.dumps(schema)
    rule = PayloadRule(required=schema is not None, content_type="application/json", json_schema=text)
    return Handler(name, kind, rule, PayloadRule(), HandlerOptions(**options))  # type: ignore[arg-type]


GREET = handler("greet", schema={"type": "string"})
ADD = handler("add", HandlerType.EXCLUSIVE, {"type": "integer"})
RUN = handler("run", HandlerType.WORKFLOW_RUN)
APPROVE = handler("approve", HandlerType.WORKFLOW_SHARED)


@pytest.mark.parametrize(
    ("services", "call"),
    [
        ([service("greeter", ServiceType.SERVICE, GREET)], ("greeter/greet", '"Ada"')),
        ([service("counter", ServiceType.VIRTUAL_OBJECT, ADD)], ("counter/my-key/add", "1")),
        ([service("publish", ServiceType.WORKFLOW, APPROVE, RUN)], ("publish/my-key/run", "")),
        (
            [service("counter", ServiceType.VIRTUAL_OBJECT, ADD), service("greeter", ServiceType.SERVICE, GREET)],
            ("greeter/greet", '"Ada"'),
        ),
        ([service("hidden", ServiceType.SERVICE, GREET, private=True)], None),
        ([service("half", ServiceType.SERVICE, handler("a", ingress_private=True), GREET)], ("half/greet", '"Ada"')),
        ([], None),
    ],
)
def test_the_sample_calls_the_first_public_handler(services: list[Service], call: tuple[str, str] | None) -> None:
    assert sample_call(services) == call


NODE = {"type": "object", "properties": {"next": {"$ref": "#/$defs/Node"}}}
RECURSIVE = {"$ref": "#/$defs/Node", "$defs": {"Node": NODE}}
DEEP: Any = {"next": {"next": {"next": {"next": None}}}}


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"type": "string"}, "Ada"),
        ({"type": "string", "format": "date"}, "2030-01-31"),
        ({"type": "string", "format": "password"}, "Ada"),
        ({"type": "string", "format": "decimal"}, "9.50"),
        ({"type": "string", "contentEncoding": "base64"}, "QWRh"),
        ({"type": "string", "pattern": "^z+$", "examples": ["zz"]}, "zz"),
        ({"type": "number"}, 1.5),
        ({"type": "integer", "minimum": 10}, 10),
        ({"type": "integer", "exclusiveMinimum": 5}, 6),
        ({"type": "array", "items": {"type": "integer"}, "minItems": 2}, [1, 1]),
        ({"type": "array", "items": False, "prefixItems": [{"type": "integer"}, {"type": "string"}]}, [1, "Ada"]),
        ({"enum": ["red", "green"]}, "red"),
        ({"const": 7}, 7),
        ({"type": "integer", "default": 3}, 3),
        ({"anyOf": [{"type": "boolean"}, {"type": "null"}]}, True),
        ({"type": "array", "items": {"type": "integer"}}, [1]),
        ({"type": "array"}, []),
        (
            {"type": "object", "properties": {"a": {"type": "string"}, "b": {"type": "integer"}}, "required": ["a"]},
            {"a": "Ada"},
        ),
        (
            {"$ref": "#/$defs/Job", "$defs": {"Job": {"type": "object", "properties": {"n": {"type": "integer"}}}}},
            {"n": 1},
        ),
        (RECURSIVE, DEEP),
        ({"$ref": "#/nowhere"}, None),
        ({}, None),
        (True, None),
    ],
)
def test_a_sample_fits_its_schema(schema: Any, value: Any) -> None:
    assert sample_of(schema, schema, DEPTH_MAX) == value


def test_the_curl_line_survives_a_shell() -> None:
    assert curl_line(8080, "greeter/greet", '"it\'s"') == (
        "curl -s localhost:8080/greeter/greet -H 'content-type: application/json' -d '\"it'\"'\"'s\"'"
    )
    assert curl_line(8080, "counter/k/value", "") == "curl -s localhost:8080/counter/k/value"
