"""Lists the fields that old code may lack where `newer_fields` can't compare two versions of workers.

After a release in place, a node does not know which code gets an attempt. So it names the new fields to all, and each
app selects those that it lacks. They count as long as their removal would be a revert. A replaced deployment of a
registered app is told in the same way what the deployment in use has gained.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec

from holdfast_partition_processor.catalog.newer_fields import (
    REVERT_MS,
    TYPES_METADATA,
    LostField,
    declared_types,
    lost_by,
    times_added,
    whole_class,
)
from holdfast_partition_processor.model.command import Deployment
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import version_at
from holdfast_proto.values.schemas import ALIASES, RETYPED, WHOLE_CLASS, WITH_BYTES, Fields

ADDED_FIELDS_MAX = 200
"""The most added fields that an attempt is told of. Classes go first, and then the oldest fields."""


class _Added(NamedTuple):
    is_field: bool
    until_ms: float
    since_ms: int
    type: str
    name: str
    default: str


def added_fields(
    deployments: Iterable[Deployment], in_use: Mapping[str, Deployment]
) -> dict[tuple[str, str], Sequence[tuple[float, bytes]]]:
    """Return, by deployment id and service, the successive values of `Open.added_fields`, each with its end."""
    found: dict[tuple[str, str], Sequence[tuple[float, bytes]]] = {}
    for deployment in deployments:
        if not (own := dict(deployment.metadata).get(TYPES_METADATA)):
            continue
        in_place = tuple(each for each in times_added(deployment).items() if each[1] > deployment.created_at_ms)
        for service in deployment.services:
            other = in_use.get(service.name, deployment) if version_at(deployment.address) is None else deployment
            added = _added_in_place(own, in_place) if in_place else ()
            if (types := dict(other.metadata).get(TYPES_METADATA, own)) != own:
                added += _added_elsewhere(own, lost_by(deployment), types, other.created_at_ms)
            if added:
                found[deployment.id, service.name] = _encoded(added)
    return found


@lru_cache(maxsize=256)
def _added_in_place(types: str, times: tuple[tuple[str, int], ...]) -> tuple[_Added, ...]:
    since = dict(times)
    fields = ((since.get(f"{each[0]}.{each[1]}"), each) for each in _fields_of(_classes_in(types)))
    return tuple(_added(each, since_ms, since_ms + REVERT_MS) for since_ms, each in fields if since_ms)


@lru_cache(maxsize=256)
def _added_elsewhere(own: str, lost: tuple[LostField, ...], types: str, since_ms: int) -> tuple[_Added, ...]:
    """A field that the deployment has ``lost`` was judged then. A class with the fields of its own is renamed."""
    classes, others = _classes_in(own), _classes_in(types)
    known, shapes = {each[:2] for each in (*_fields_of(classes), *lost)}, set(map(frozenset, classes.values()))
    return tuple(
        _added((kind, name, default), since_ms, math.inf)
        for kind, name, default in _fields_of(others)
        if (kind, name) not in known
        and (frozenset(others[kind]) not in shapes if name.startswith(WHOLE_CLASS) else kind in classes)
    )


def _added(field: tuple[str, str, str], since_ms: int, until_ms: float) -> _Added:
    return _Added(not field[1].startswith(WHOLE_CLASS), until_ms, since_ms, *field)


@lru_cache(maxsize=256)
def _encoded(added: tuple[_Added, ...]) -> Sequence[tuple[float, bytes]]:
    kept, values = sorted(added)[-ADDED_FIELDS_MAX:], list[tuple[float, bytes]]()
    for until_ms in sorted({each.until_ms for each in kept}):
        message = ep.NewerFields()
        for each in (each for each in kept if each.until_ms >= until_ms):
            message.fields.add(type=each.type, name=each.name, default=each.default, since_ms=each.since_ms)
        values.append((until_ms, message.SerializeToString()))
    return values


def _classes_in(types: str) -> Mapping[str, Fields]:
    try:
        declared = declared_types(types).types
    except msgspec.DecodeError:  # Operators can give any metadata to an app that they register.
        return {}
    return {kind: fields for kind, fields in declared.items() if kind not in (WITH_BYTES, ALIASES, RETYPED)}


def _fields_of(classes: Mapping[str, Fields]) -> Iterator[tuple[str, str, str]]:
    """Yield the type, name and default of each field, and of each class as a whole."""
    for kind, fields in classes.items():
        yield from ((kind, name, default) for name, default in fields.items())
        if "@" not in kind:
            yield whole_class(kind, fields)
