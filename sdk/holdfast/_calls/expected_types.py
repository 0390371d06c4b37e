"""Describes to a node which values a wait for a signal, an awakeable or a promise is certain not to read.

The node refuses those in the handler's place, so the description must admit whatever the type would convert or repair.
"""

from __future__ import annotations

import json
from typing import Any, cast

from holdfast._calls.declaration import classes_read_by
from holdfast._calls.enforced import enforced_by
from holdfast._values.changes import cached_by_class
from holdfast._values.pydantic_serde import AdapterSerde, PydanticSerde
from holdfast.serde import JsonSerde, has_exact_names, schema_text
from holdfast_proto.endpoint_pb2 import Payload
from holdfast_proto.values.declarations import CLASSES_KEYWORD, releases_of

_SCALARS = ["boolean", "integer", "number", "string"]


def expected_of(serde: Any) -> tuple[str, int] | None:
    """Return a JSON schema and its `Payload.enforces`, or None if only the serde can tell what it reads."""
    return _expected_of(serde) if serde.__class__ in (JsonSerde, PydanticSerde, AdapterSerde) else None


@cached_by_class
def _expected_of(serde: Any) -> tuple[str, int] | None:
    schema, enforces = schema_text(serde), enforced_by((serde,))
    if not schema or "contentEncoding" in schema:  # Bytes may be sent as they are.
        return None
    if serde.__class__ is JsonSerde and not serde.reads_models:
        return _with_classes(json.loads(schema), serde), enforces
    if enforces == Payload.TYPES or not has_exact_names(serde):
        return None
    return _with_classes(json.loads(schema, object_hook=_allow_conversions), serde), Payload.TYPES


def _with_classes(schema: dict[str, Any], serde: Any) -> str:
    """Let the node recognise a value from another release of one of the classes, which waits instead."""
    if classes := releases_of(classes_read_by(serde)):
        schema[CLASSES_KEYWORD] = classes
    return json.dumps(schema, separators=(",", ":"))


def _allow_conversions(part: dict[str, Any]) -> dict[str, Any]:
    """Pydantic converts scalars into each other, and reads a named tuple from an object."""
    if part.get("type") in _SCALARS:
        part["type"] = _SCALARS
    elif isinstance(cast("object", part.get("prefixItems")), list):
        part["type"] = ["array", "object"]
    return part
