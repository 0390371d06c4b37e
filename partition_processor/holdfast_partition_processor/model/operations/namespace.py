"""The catalog's record of a namespace, and the commands that delete one.

A namespace needs no record: without one it has no quotas and exports nothing.
"""

from __future__ import annotations

from enum import IntEnum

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


class Content(IntEnum):
    """What a namespace can have in the tables, in the order in which it is deleted. The numbers are stored."""

    DEPLOYMENTS = 1
    SCHEDULES = 2
    INVOCATIONS = 3
    RETAINED_PERMITS = 4
    GATHERINGS = 5
    KEYS_WITH_STATE = 6
    KEYS_WITH_LISTS = 7
    KEYS_WITH_PROMISES = 8
    EXPIRY_TIMERS = 9
    EXPIRING_VALUES = 10
    EVENT_KEYS = 11
    LIMITS = 12
    STEP_LIMITS = 13
    LIMIT_RULES = 14
    SERVICE_SETTINGS = 15
    PRODUCER_POSITIONS = 16
    DOCUMENTS = 17


class CloseNamespace(msgspec.Struct, frozen=True, array_like=True, tag=131):
    """Begin a job's deletion of a namespace in this partition: refuse whatever would add to it."""

    job: str
    name: str
    request: int = 0


class DeleteContent(msgspec.Struct, frozen=True, array_like=True, tag=132):
    """Delete those of ``keys`` that belong to the closed namespace; see `machine.namespaces.contents`."""

    job: str
    name: str
    content: Content
    keys: tuple[bytes, ...]
    request: int = 0


class ReopenNamespace(msgspec.Struct, frozen=True, array_like=True, tag=133):
    """End the deletion in this partition, so that the name can be used again."""

    job: str
    name: str
    request: int = 0


DeletionCommand = CloseNamespace | DeleteContent | ReopenNamespace
