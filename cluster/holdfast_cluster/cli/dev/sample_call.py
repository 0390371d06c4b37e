"""Builds an example call for an app's first handler, with a body that matches its schema."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable
from typing import Any

from holdfast_partition_processor.model.command import Handler, HandlerType, Service
from holdfast_partition_processor.model.command import ServiceType as Type

DEPTH_MAX = 9
"""Maximum schema depth. A model counts twice (reference and definition), so an order with product lines needs 8."""
ITEMS_MAX = 9
_SAMPLES: dict[str, Any] = {"string": "Ada", "integer": 1, "number": 1.5, "boolean": True, "null": None}
_FORMATS = {
    "date-time": "2030-01-31T12:00:00Z",
    "date": "2030-01-31",
    "time": "12:00:00Z",
    "duration": "PT90S",
    "uuid": "0190a6d2-3c5e-7b1f-8d4a-5e6f70819203",
    "uri": "https://example.org/",
    "email": "ada@example.org",
    "decimal": "9.50",
    "ipv4": "192.0.2.1",
    "ipv6": "2001:db8::1",
}
"""Sample values for string formats."""


def sample_call(services: Iterable[Service]) -> tuple[str, str] | None:
    """Return a target for `holdfast call` and a JSON body (empty for none), or None if no handler is public."""
    for service in sorted(services, key=lambda item: item.type is not Type.SERVICE):
        for handler in sorted(service.handlers, key=lambda item: item.type is not HandlerType.WORKFLOW_RUN):
            if not service.options.ingress_private and not handler.options.ingress_private:
                key = "" if service.type is Type.SERVICE else "/my-key"
                return f"{service.name}{key}/{handler.name}", _body(handler)
    return None


def curl_line(port: int, target: str, body: str) -> str:
    """Return a curl command for the call. It avoids --json, which needs curl 7.82."""
    data = f" -H 'content-type: application/json' -d {shlex.quote(body)}" if body else ""
    return f"curl -s localhost:{port}/{target}{data}"


def _body(handler: Handler) -> str:
    if handler.input.json_schema:
        schema = json.loads(handler.input.json_schema)
        return json.dumps(sample_of(schema, schema, DEPTH_MAX), ensure_ascii=False)
    return "{}" if handler.input.required else ""


def sample_of(schema: Any, root: Any, depth: int) -> Any:
    """Return a value that matches a JSON schema. References are resolved in ``root``."""
    if not isinstance(schema, dict) or depth == 0:
        return None
    for name in ("const", "default"):
        if name in schema:
            return schema[name]
    for name in ("enum", "examples"):
        if schema.get(name):
            return schema[name][0]
    if "$ref" in schema:
        return sample_of(_resolve_reference(root, schema["$ref"]), root, depth - 1)
    options = schema.get("anyOf") or schema.get("oneOf")
    if options:
        return sample_of(options[0], root, depth - 1)
    kind = schema.get("type")
    if kind == "object":
        properties = schema.get("properties", {})
        required: Any = schema.get("required", properties)
        return {name: sample_of(properties.get(name), root, depth - 1) for name in required}
    if kind == "array":
        items = schema.get("items")
        more = [items] * min(max(schema.get("minItems", 1), 1), ITEMS_MAX) if isinstance(items, dict) else []
        return [sample_of(item, root, depth - 1) for item in schema.get("prefixItems") or more]
    if kind == "string" and schema.get("contentEncoding") == "base64":
        return "QWRh"
    if kind == "string" and schema.get("format") in _FORMATS:
        return _FORMATS[schema["format"]]
    if kind in ("integer", "number"):
        return max(_SAMPLES[kind], schema.get("minimum", 0), schema.get("exclusiveMinimum", -1) + 1)
    return _SAMPLES.get(kind) if isinstance(kind, str) else None


def _resolve_reference(root: Any, reference: str) -> Any:
    found = root
    for part in reference.removeprefix("#/").split("/"):
        found = found.get(part, {}) if isinstance(found, dict) else {}
    return found
