"""Finds the fields that a newer version of workers has added to the types of an older one.

The older code would ignore such a field, and so act on another value than its writer meant. It is therefore told
their names, and fails its attempt instead. Other unknown members stay ignored, since clients may send anything.
The types are known from the JSON schemas of the handlers' inputs and results.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple, cast

from holdfast_partition_processor.catalog.in_use import offers_of
from holdfast_partition_processor.model.command import Deployment
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.workers import version_at

_Fields = Mapping[str, str]
"""By name, the JSON of each field's default, which is empty if it has none."""


class _Schema(NamedTuple):
    root: str  # The name of the type that the schema describes; empty unless that is a record.
    types: Mapping[str, _Fields]


def newer_fields(deployments: Iterable[Deployment]) -> dict[str, list[ep.NewerField]]:
    """Return, by deployment id, the fields that a version lacks. One that lacks none is not listed."""
    pairs: dict[tuple[str, str], tuple[Deployment, Deployment]] = {}
    for offers in offers_of(each for each in deployments if version_at(each.address) is not None).values():
        for rank, old in enumerate(each.deployment for each in offers):
            pairs.update(((old.id, new.deployment.id), (old, new.deployment)) for new in offers[:rank])
    paired = {each.id: each for pair in pairs.values() for each in pair}
    schemas = {id: _schemas_of(each) for id, each in paired.items()}
    found: dict[str, dict[tuple[str, str], ep.NewerField]] = {}
    for old, new in sorted(pairs.values(), key=lambda pair: pair[1].created_at_ms):
        for kind, name, default in _added(schemas[old.id], schemas[new.id]):
            version = version_at(new.address) or ""
            field = ep.NewerField(type=kind, name=name, default=default, version=version, since_ms=new.created_at_ms)
            found.setdefault(old.id, {}).setdefault((kind, name), field)
    return {id: list(fields.values()) for id, fields in found.items()}


def has_fields_beyond(new: Deployment, old: Deployment) -> bool:
    """Return whether ``new`` is the newer of two versions, and has added a field to a type of ``old``."""
    return new.id != old.id and old.id in newer_fields((old, new))


def _schemas_of(deployment: Deployment) -> dict[tuple[str, str, bool], _Schema]:
    return {
        (service.name, handler.name, is_input): _parse(rule.json_schema)
        for service in deployment.services
        for handler in service.handlers
        for is_input, rule in ((True, handler.input), (False, handler.output))
        if '"properties"' in rule.json_schema
    }


def _added(
    old: Mapping[tuple[str, str, bool], _Schema], new: Mapping[tuple[str, str, bool], _Schema]
) -> Iterator[tuple[str, str, str]]:
    """Yield type, name and default. Types correspond by their names, or by being one handler's input or result."""
    if old == new:
        return
    for place, schema in old.items():
        if (other := new.get(place)) is not None:
            for kind, own in schema.types.items():
                fields = other.types.get(other.root if kind == schema.root else kind, other.types.get(kind, own))
                yield from ((kind, name, default) for name, default in fields.items() if name not in own)


@lru_cache(maxsize=4_096)
def _parse(text: str) -> _Schema:
    try:
        schema = json.loads(text)
        inline = {each["title"]: each for each in _parts(schema) if "properties" in each and "title" in each}
        records = {**inline, schema.get("title", ""): schema, **schema.get("$defs", {})}
        types = {key: _fields_of(each) for key, each in records.items() if key and "properties" in each}
        root = schema.get("$ref", "").rpartition("/")[2] or schema.get("title", "")
    except (ValueError, TypeError, AttributeError, RecursionError):  # A user's serde may declare any schema.
        return _Schema("", {})
    names = {key: str(records[key].get("title", key)) for key in types}
    return _Schema(names.get(root, ""), {names[key]: fields for key, fields in types.items()})


def _parts(schema: Any) -> Iterator[Any]:
    """Yield a schema and all that it contains. A pydantic model in another type stands in place, not in ``$defs``."""
    if not issubclass(schema.__class__, dict):  # A schema may also be true or false.
        return
    yield schema
    for keyword in ("items", "additionalProperties"):
        yield from _parts(schema.get(keyword))
    for keyword in ("anyOf", "oneOf", "allOf", "prefixItems"):
        for each in schema.get(keyword, ()):
            yield from _parts(each)
    for keyword in ("properties", "patternProperties", "$defs"):
        for each in schema.get(keyword, {}).values():
            yield from _parts(each)


def _fields_of(record: Any) -> _Fields:
    return {
        name: json.dumps(cast("Any", each)["default"]) if isinstance(each, dict) and "default" in each else ""
        for name, each in record["properties"].items()
    }
