"""Tracks which handlers take another input in one version of workers than in another.

A call's input is written for one version's types. Another version may refuse it, or silently drop a field.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import lru_cache

import msgspec

from holdfast_partition_processor.catalog.in_use import RegisteredService
from holdfast_partition_processor.model.command import Deployment, Handler, Service
from holdfast_proto.workers import comparable_schema, version_at

CHANGES_METADATA = "holdfast.inputs_changed"
"""Metadata of a version: for each ``service/handler`` whose input has ever changed, when it last did, as JSON.

Each version inherits it, because the version that made the change may be removed while calls from before still wait.
"""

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


def was_rolled_back(deployments: Iterable[Deployment], old: Deployment, names: tuple[str, str], at_ms: int) -> bool:
    """Return whether a newer version in which the handler takes another input ran at ``at_ms``, and has gone since."""
    own = _inputs_of(old, names)
    return any(
        old.newest_at_ms < each.newest_at_ms <= at_ms <= each.use.vacant_since_ms and _inputs_of(each, names) - own
        for each in deployments
    )


def _inputs_of(deployment: Deployment, names: tuple[str, str]) -> set[str]:
    return {
        input_of(each)
        for service in deployment.services
        for each in service.handlers
        if (service.name, each.name) == names
    }


def changed_at_ms(deployment: Deployment, service: str, handler: str) -> int:
    """Return when the handler got the input that it has in this version, or 0 if it has always had it."""
    return _decode(dict(deployment.metadata).get(CHANGES_METADATA, "{}")).get(f"{service}/{handler}", 0)


@lru_cache(maxsize=64)
def _decode(text: str) -> Mapping[str, int]:
    try:
        return msgspec.json.decode(text, type=dict[str, int])
    except msgspec.DecodeError:  # Operators can give any metadata to an app that they register.
        return {}


def changes_metadata(
    in_use: Mapping[str, RegisteredService], services: Iterable[Service], now_ms: int
) -> tuple[tuple[str, str], ...]:
    """Return the metadata for a new version with these services; nothing if no input has ever changed."""
    changes: dict[str, int] = {}
    for service in services:
        if (old := in_use.get(service.name)) is None:
            continue
        before = {handler.name: input_of(handler) for handler in old.service.handlers}
        for handler in service.handlers:
            is_changed = handler.name in before and before[handler.name] != input_of(handler)
            if at_ms := now_ms if is_changed else changed_at_ms(old.deployment, service.name, handler.name):
                changes[f"{service.name}/{handler.name}"] = at_ms
    return ((CHANGES_METADATA, msgspec.json.encode(changes).decode()),) if changes else ()
