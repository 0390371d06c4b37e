"""Finds the versions of a service that declare the same journal shape, between which invocations move unchecked."""

from __future__ import annotations

from holdfast_partition_processor.catalog.catalog import Catalog, ResolvedHandler, is_pinned
from holdfast_proto.features.workers import JOURNAL_SHAPE_METADATA


def has_same_shape(old: ResolvedHandler, new: ResolvedHandler) -> bool:
    """Return whether two versions of a service declare that they can replay each other's journals."""
    shape = dict(old.service.metadata).get(JOURNAL_SHAPE_METADATA)
    return bool(shape) and (JOURNAL_SHAPE_METADATA, shape) in new.service.metadata


def same_shape_successor(catalog: Catalog, pinned: ResolvedHandler) -> str | None:
    """Return the id of the latest deployment, if it is another one that can replay the handler's journals."""
    latest = catalog.found(pinned.service.name, pinned.handler.name)
    if latest is None or latest.deployment.id == pinned.deployment.id or not has_same_shape(pinned, latest):
        return None
    return None if is_pinned(pinned) or is_pinned(latest) else latest.deployment.id
