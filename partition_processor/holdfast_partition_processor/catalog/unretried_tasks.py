"""Records which tasks have no retry policy, so that operators see their true settings. Only the app acts on that.

The mark is in a deployment's metadata, because a node of 0.10.0 would refuse a worker whose handler lacks it.
"""

from __future__ import annotations

from collections.abc import Set

from msgspec.structs import replace

from holdfast_partition_processor.model.command import Deployment

UNRETRIED_METADATA = "holdfast.unretried_tasks"


def unretried_tasks(deployment: Deployment) -> frozenset[str]:
    """Return the path of each, without a namespace."""
    return frozenset(dict(deployment.metadata).get(UNRETRIED_METADATA, "").split())


def with_unretried_tasks(deployment: Deployment, paths: Set[str]) -> Deployment:
    if unretried_tasks(deployment) == paths:
        return deployment
    others = tuple(pair for pair in deployment.metadata if pair[0] != UNRETRIED_METADATA)
    return replace(deployment, metadata=(*others, (UNRETRIED_METADATA, " ".join(sorted(paths)))))
