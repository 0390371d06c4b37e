"""The catalog's record of a namespace. A namespace needs none: without one it has no quotas and exports nothing."""

from __future__ import annotations

import msgspec


class Quotas(msgspec.Struct, frozen=True, array_like=True):
    """The most that a namespace may use; 0 stands for no quota. Leaders enforce them, and `apply` never reads them."""

    running: int = 0  # Attempts that hold a slot, in each partition.
    backlog: int = 0  # New invocations that wait for a slot, in each partition.
    jobs: int = 0  # Jobs that have not ended.


class Namespace(msgspec.Struct, frozen=True, array_like=True):
    quotas: Quotas = Quotas()
    exports: tuple[tuple[str, str], ...] = ()  # Sorted: a service's stored name, and a namespace that may call it.
    deletion: str = ""  # The id of the job that is deleting the namespace.
    had_deployments: bool = False  # Keeps the namespace known, since data can outlive its last deployment.


NO_RECORD = Namespace()


class PutNamespace(msgspec.Struct, frozen=True, array_like=True, tag=130):
    """Replace the record of a namespace if it equals ``expected``, and otherwise reply CONFLICT. Partition 0 only."""

    name: str
    record: Namespace
    expected: Namespace = NO_RECORD
    request: int = 0
