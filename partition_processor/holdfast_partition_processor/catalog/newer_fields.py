"""Finds the fields that one version of workers has in its types and another lacks.

The version that lacks such a field would ignore it, and so act on another value than its writer meant. It is therefore
told their names, and fails its attempt instead. Other unknown members stay ignored, since clients may send anything.
The types are known from the JSON schemas of the handlers' inputs and results, and from those that a worker declares.

A later release that lacks a field has *reverted* it if the field was new, and the field then counts in every value, as
after a rollback. Otherwise the release has removed it. Stored state may have such a field for good, so it counts only
for the invocations from before that release.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache

import msgspec

from holdfast_partition_processor.catalog.in_use import offers_of
from holdfast_partition_processor.catalog.input_changes import REVERT_MS, times_in
from holdfast_partition_processor.model.command import Deployment
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import version_at
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.values.schemas import Records, records_of

ADDED_METADATA = "holdfast.fields_added"
"""Metadata of a version: for each ``type.field`` that was added within `REVERT_MS` before it, when that was."""
TYPES_METADATA = "holdfast.types"
"""Metadata of a version: ``RegisterRequest.types``."""
REMOVED_FIELD_MS = 90 * 24 * 3_600_000
"""How long the last version with a removed field stays registered, for the delayed calls that were made for it."""

_Place = tuple[str, str, bool]
"""A service, a handler, and whether it is the input. The types that a worker declares have empty names."""


def newer_fields(deployments: Iterable[Deployment]) -> dict[str, list[ep.NewerField]]:
    """Return, by deployment id, the fields that a version lacks. One that lacks none is not listed."""
    pairs: dict[tuple[str, str], tuple[Deployment, Deployment]] = {}
    for offers in offers_of(each for each in deployments if version_at(each.address) is not None).values():
        rows = [each.deployment for each in offers]
        pairs.update(((one.id, other.id), (one, other)) for one in rows for other in rows if one is not other)
    schemas = {id: _schemas_of(each) for id, each in {each.id: each for each, _ in pairs.values()}.items()}
    found: dict[str, dict[tuple[str, str], ep.NewerField]] = {}
    for lacking, having in sorted(pairs.values(), key=lambda pair: pair[1].first_seen_ms):
        for kind, name, default in _added(schemas[lacking.id], schemas[having.id]):
            field = ep.NewerField(type=kind, name=name, default=default, version=_version_of(having))
            field.since_ms, field.until_ms = _period(lacking, having, f"{kind}.{name}")
            if (earlier := found.setdefault(lacking.id, {}).get((kind, name))) is not None:
                field.since_ms = min(field.since_ms, earlier.since_ms)
            found[lacking.id][kind, name] = field
    return {id: list(fields.values()) for id, fields in found.items()}


def _version_of(deployment: Deployment) -> str:
    return local_name(version_at(deployment.address) or "")


def _period(lacking: Deployment, having: Deployment, path: str) -> tuple[int, int]:
    """Return the `since_ms` and `until_ms` of a field."""
    added_ms = times_in(having, ADDED_METADATA).get(path, 0)
    if lacking.first_seen_ms < having.first_seen_ms:
        return added_ms or having.first_seen_ms, 0
    ended_ms = min(lacking.first_seen_ms, having.use.vacant_since_ms or lacking.first_seen_ms)
    return added_ms, 0 if added_ms and ended_ms - added_ms < REVERT_MS else ended_ms


def fields_for_attempt(fields: Iterable[ep.NewerField], created_ms: int, has_begun: bool) -> Iterator[ep.NewerField]:
    """Select the fields that count in an attempt. One that has begun has passed this check, or that of a move."""
    return (each for each in fields if not each.until_ms or (created_ms <= each.until_ms and not has_begun))


def fields_for_move(of_source: Sequence[ep.NewerField], of_target: Iterable[ep.NewerField]) -> Iterator[ep.NewerField]:
    """Select the fields that count in a journal. A removed one does, in every value, if the source has it."""
    lacked = {(each.type, each.name) for each in of_source}
    for each in of_target:
        if not each.until_ms or (each.type, each.name) not in lacked:
            yield ep.NewerField(
                type=each.type, name=each.name, default=each.default, version=each.version, since_ms=each.since_ms
            )


def is_needed_by(fields: Iterable[ep.NewerField], version: Deployment, now_ms: int) -> bool:
    """Return whether one of the fields would be forgotten if the version were removed."""
    name = _version_of(version)
    return any(each.version == name and not 0 < each.until_ms < now_ms - REMOVED_FIELD_MS for each in fields)


def added_metadata(
    registered: Iterable[Deployment], in_use: Iterable[Deployment], new: Deployment
) -> tuple[tuple[str, str], ...]:
    """Return the metadata for a new version; nothing if no field has been added lately."""
    schemas, now_ms, names = _schemas_of(new), new.created_at_ms, {service.name for service in new.services}
    added = {f"{kind}.{name}": now_ms for old in in_use for kind, name, _ in _added(_schemas_of(old), schemas)}
    for old in registered:
        if any(service.name in names for service in old.services):
            for path, at_ms in times_in(old, ADDED_METADATA).items():
                if now_ms - at_ms < REVERT_MS:
                    added[path] = min(at_ms, added.get(path, at_ms))
    return ((ADDED_METADATA, msgspec.json.encode(added).decode()),) if added else ()


@lru_cache(maxsize=256)
def declared_types(text: str) -> Records:
    """Decode ``RegisterRequest.types``. Raises msgspec.DecodeError."""
    return Records("", msgspec.json.decode(text, type=dict[str, dict[str, str]]))


def _schemas_of(deployment: Deployment) -> dict[_Place, Records]:
    schemas = {
        (service.name, handler.name, is_input): records_of(rule.json_schema)
        for service in deployment.services
        for handler in service.handlers
        for is_input, rule in ((True, handler.input), (False, handler.output))
        if '"properties"' in rule.json_schema
    }
    if version_at(deployment.address) is not None and (text := dict(deployment.metadata).get(TYPES_METADATA)):
        return {("", "", False): declared_types(text), **schemas}
    return schemas


def _added(old: Mapping[_Place, Records], new: Mapping[_Place, Records]) -> Iterator[tuple[str, str, str]]:
    """Yield type, name and default. Types correspond by their names, or by being one handler's input or result."""
    if old == new:
        return
    for place, schema in old.items():
        if (other := new.get(place)) is not None:
            for kind, own in schema.types.items():
                fields = other.types.get(other.root if kind == schema.root else kind, other.types.get(kind, own))
                yield from ((kind, name, default) for name, default in fields.items() if name not in own)
