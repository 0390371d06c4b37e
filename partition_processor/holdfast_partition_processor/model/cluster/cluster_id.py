"""The cluster's id, which tells its work from that of another cluster with the same keys, as after a wiped directory.

It derives from the random id of the oldest deployment, so it needs no command of its own and exists as soon as anything
can run. Partition 0 stores it before the deployments first change. A restore and a recovery keep it.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from holdfast_partition_processor.model.command import Deployment

CLUSTER_ID = b"cluster id"
"""The key in partition 0's META."""


def derive_cluster_id(deployments: Iterable[Deployment]) -> int:
    """Return the id for a cluster that has stored none, or 0 without a deployment. It fits SQL's ``bigint``."""
    oldest = min(((each.created_at_ms, each.id) for each in deployments), default=None)
    if oldest is None:
        return 0
    return int.from_bytes(blake2b(repr(oldest).encode(), digest_size=8).digest(), "big") >> 1 | 1
