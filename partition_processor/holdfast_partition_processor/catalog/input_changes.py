"""Tracks which handlers take another input in one version of workers than in another.

A call's input is written for one version's types. Another version may refuse it, or silently drop a field.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.catalog.in_use import RegisteredService, uses_of
from holdfast_partition_processor.model.command import Deployment, Handler, Service, VersionUse
from holdfast_proto.features.workers import FULL_SHARE, comparable_schema, version_at

CHANGES_METADATA = "holdfast.inputs_changed"
"""Metadata of a version: for each ``service/handler`` whose input has ever changed, when it last did, as JSON.

Each version inherits it, because the version that made the change may be removed while calls from before still wait.
"""
TAKEN_OVER_METADATA = "holdfast.inputs_taken_over"
"""Like `CHANGES_METADATA`, but when the canary that made the change took over; see `redated_canaries`.

Only delayed sends use it. With one date for both, an invalid call that was queued during the canary would seem to
precede the change once a later version has inherited the date, and would wait instead of getting 400.
"""
REVERT_MS = 7 * 24 * 3_600_000
"""A release that takes back a change of a type within this time is treated like a rollback."""

_comparable = lru_cache(maxsize=4_096)(comparable_schema)


def input_of(handler: Handler) -> str:
    """Return a text that is equal for handlers that declare the same input."""
    return _comparable(handler.input.json_schema)


def varying_inputs(deployments: Iterable[Deployment]) -> frozenset[tuple[str, str]]:
    """Return the service and name of each handler whose input differs among the versions of workers."""
    inputs = defaultdict[tuple[str, str], set[str]](set)
    for deployment in deployments:
        if version_at(deployment.address) is not None:
            for service in deployment.services:
                for handler in service.handlers:
                    inputs[service.name, handler.name].add(input_of(handler))
    return frozenset(names for names, found in inputs.items() if len(found) > 1)


def other_inputs(deployments: Iterable[Deployment], own: Deployment, names: tuple[str, str], at_ms: int) -> set[str]:
    """Return the handler's other inputs in the versions for which a call may have been made at ``at_ms``.

    They had workers then, and are newer than ``own``, or have an input that ``own`` has reverted.
    """
    return {
        handler.input.json_schema
        for each in deployments
        if version_at(each.address) is not None
        and each.first_seen_ms <= at_ms <= (each.use.vacant_since_ms or at_ms)
        and own.first_seen_ms < max(each.first_seen_ms, changed_at_ms(each, *names) + REVERT_MS)
        for handler in _handlers_of(each, names)
        if input_of(handler) not in _inputs_of(own, names)
    }


def has_inputs_beyond(new: Deployment, old: Deployment) -> bool:
    """Return whether ``new`` is the newer of two versions, and has changed the input of a handler of ``old``."""
    return old.first_seen_ms < new.first_seen_ms and bool(varying_inputs((old, new)))


def _handlers_of(deployment: Deployment, names: tuple[str, str]) -> list[Handler]:
    return [each for service in deployment.services for each in service.handlers if (service.name, each.name) == names]


def _inputs_of(deployment: Deployment, names: tuple[str, str]) -> set[str]:
    return set(map(input_of, _handlers_of(deployment, names)))


def changed_at_ms(deployment: Deployment, service: str, handler: str) -> int:
    """Return when the handler got the input that it has in this version, or 0 if it has always had it."""
    return times_in(deployment, CHANGES_METADATA).get(f"{service}/{handler}", 0)


def in_effect_at_ms(deployment: Deployment, service: str, handler: str) -> int:
    """Return the time of `changed_at_ms` or, if a canary made the change, when that canary took over."""
    taken_over_ms = times_in(deployment, TAKEN_OVER_METADATA).get(f"{service}/{handler}", 0)
    return max(changed_at_ms(deployment, service, handler), taken_over_ms)


def times_in(deployment: Deployment, key: str) -> Mapping[str, int]:
    """Return the times, by name, that a version has in its metadata under ``key``."""
    return _decode(dict(deployment.metadata).get(key, "{}"))


@lru_cache(maxsize=64)
def _decode(text: str) -> Mapping[str, int]:
    try:
        return msgspec.json.decode(text, type=dict[str, int])
    except msgspec.DecodeError:  # Operators can give any metadata to an app that they register.
        return {}


def changes_metadata(
    registered: Collection[Deployment],
    in_use: Mapping[str, RegisteredService],
    services: Iterable[Service],
    now_ms: int,
) -> tuple[tuple[str, str], ...]:
    """Return the metadata for a new version with these services; nothing if no input has ever changed.

    The input of a version that was rolled back counts too, since the new version lets that one be removed.
    """
    changes: dict[str, int] = {}
    taken_over: dict[str, int] = {}
    for service in services:
        if (old := in_use.get(service.name)) is None:
            continue
        since_ms = old.deployment.first_seen_ms
        recent = [each for each in registered if each.first_seen_ms >= since_ms]
        for handler in service.handlers:
            is_changed = any(_inputs_of(each, (service.name, handler.name)) - {input_of(handler)} for each in recent)
            if at_ms := now_ms if is_changed else changed_at_ms(old.deployment, service.name, handler.name):
                changes[f"{service.name}/{handler.name}"] = at_ms
                if (later_ms := in_effect_at_ms(old.deployment, service.name, handler.name)) > at_ms:
                    taken_over[f"{service.name}/{handler.name}"] = later_ms
    return (*_as_metadata(CHANGES_METADATA, changes), *_as_metadata(TAKEN_OVER_METADATA, taken_over))


def redated_canaries(
    deployments: Mapping[str, Deployment], uses: Mapping[str, VersionUse], now_ms: int
) -> Iterator[Deployment]:
    """Yield the canaries that take over through these new ``uses``, with their own changes of inputs dated from then.

    Until then, callers write for the version in use. A canary takes over when it is promoted, and also when it comes
    into use because the other versions have lost their workers, since its promotion may follow much later.
    """
    before = uses_of(deployments.values())
    after = uses_of(replace(row, use=uses.get(id, row.use)) for id, row in deployments.items())
    for row in (each for each in deployments.values() if each.use.share < FULL_SHARE):
        is_promoted = uses.get(row.id, row.use).share >= FULL_SHARE
        changes = dict(times_in(row, TAKEN_OVER_METADATA))
        for service in row.services:
            old, new = before[service.name].in_use.deployment, after[service.name].in_use.deployment
            if is_promoted or old.id != row.id == new.id:
                changes |= _own_changes(row, old, service, now_ms)
        if changes != times_in(row, TAKEN_OVER_METADATA):
            metadata = dict((*row.metadata, *_as_metadata(TAKEN_OVER_METADATA, changes)))
            yield replace(row, metadata=tuple(metadata.items()))


def _own_changes(canary: Deployment, old: Deployment, service: Service, now_ms: int) -> Iterator[tuple[str, int]]:
    """Yield the new time of each change that a canary has not inherited. ``old`` was in use until now."""
    for handler in service.handlers:
        names = service.name, handler.name
        if changed_at_ms(canary, *names) >= canary.created_at_ms:
            at_ms = in_effect_at_ms(canary, *names)
            is_in_effect = old.id != canary.id and input_of(handler) in _inputs_of(old, names)
            yield "/".join(names), max(at_ms, in_effect_at_ms(old, *names) if is_in_effect else now_ms)


def _as_metadata(key: str, changes: Mapping[str, int]) -> tuple[tuple[str, str], ...]:
    return ((key, msgspec.json.encode(changes).decode()),) if changes else ()
