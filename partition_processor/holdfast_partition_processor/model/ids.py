"""Invocation ids, and the partitions to which they route.

::

    invocation id, 24 bytes:  | partition key, u64 | 16 bytes that make it unique |

All invocations of one key of a virtual object or workflow have the same partition key, so they are in one partition.
The unique part is normally time-ordered. For a workflow run or a call with an idempotency key it is a hash, so a
repeated call finds the first invocation without an index. The ids of callees and of producers' records are derived
too, so that they are the same after a restore.

A *virtual object* is a service with state for each key; a *workflow* runs once for each key.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache
from struct import Struct

from holdfast_partition_processor.model.command import HandlerType, Target
from holdfast_partition_processor.model.features.event import RECEIVER_BYTES, TOPIC_ID_BYTES
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_proto.names.keys import hash_of
from holdfast_proto.names.keys import idempotent_id as idempotent_id
from holdfast_proto.names.keys import partition_key_of as partition_key_of
from holdfast_proto.names.keys import workflow_id as workflow_id
from holdfast_proto.names.namespaces import display_name, namespace_of, qualify

PARTITION_KEY_BYTES = 8
UUID_BYTES = 16
NO_CALLEE = bytes(PARTITION_KEY_BYTES + UUID_BYTES)
"""The id that a call gets if it is refused before anything is invoked."""
_THREE_NUMBERS = Struct(">QQQ")
_WORKFLOW_RUN = HandlerType.WORKFLOW_RUN  # Enum members are slow to read.


def partition_of(partition_key: int, partitions: int) -> int:
    """Return the partition of a partition key. Partitions own equal ranges of the 64-bit key space."""
    return partition_key * partitions >> 64


def partition_of_id(invocation_id: bytes, partitions: int) -> int:
    return int.from_bytes(invocation_id[:PARTITION_KEY_BYTES], "big") * partitions >> 64


def invocation_id_of(target: Target, idempotency_key: str | None, fresh: bytes) -> bytes:
    """Return the id for a new call to ``target``.

    ``fresh`` has 24 bytes: a random partition key, which is used for a target without a key, and a time-ordered unique
    part, which is used unless the id must be a hash.
    """
    if target.key is None:
        if idempotency_key is None:
            return fresh
        return idempotent_id(target.service, None, target.handler, idempotency_key)
    if target.type is _WORKFLOW_RUN:
        return workflow_id(target.service, target.key)
    if idempotency_key is not None:
        return idempotent_id(target.service, target.key, target.handler, idempotency_key)
    return partition_key_of(target.service, target.key).to_bytes(8, "big") + fresh[8:]


def idempotency_key_from(namespace: str, service: str, key: str) -> str:
    """Return the key under which ``service`` knows a call from ``namespace``.

    Two namespaces that run the same code choose the same keys, and must not get each other's results from an export.
    """
    return key if namespace_of(service) == namespace else qualify(display_name(namespace), key)


@lru_cache(maxsize=4_096)
def limit_id(name: str) -> bytes:
    """Return the id that routes to a limit's partition. It has the form of an invocation id.

    Names that are equal up to the first slash share a partition: a service and its handlers, or a scope and its limit
    keys.
    """
    return hash_of(8, b"limit", name.partition("/")[0]) + hash_of(16, b"limit", name)


def gathering_id(target: Target, flow: Flow, deployment: str) -> bytes:
    """Return the id of the gathering that a call joins. It has the form of an invocation id.

    A batch runs under one flow and on one version, so calls that differ in those form different batches.
    """
    assert flow.gather is not None
    parts = [flow.gather.name, target.key or "", flow.scope]
    if flow.gather.batch:
        parts += [deployment, str(flow.priority), flow.key, flow.limit_key, str(len(flow.held)), *flow.held]
        parts += [use.name for use in flow.uses]
    if target.key is None:
        return _gathering_partition_key(flow.gather.name) + hash_of(16, b"gathering", *parts)
    return partition_key_of(target.service, target.key).to_bytes(8, "big") + hash_of(16, b"gathering", *parts)


def _gathering_partition_key(name: str) -> bytes:
    return hash_of(8, b"gathering", name)


def colocate_with_limit(fresh: bytes, flow: Flow | None, *, only_tight: bool = True) -> bytes:
    """Return ``fresh`` with the partition key of the call's widest tight limit, or unchanged if it has none.

    The call then acquires that limit's permit without a message to another partition. Under other limits, calls are
    spread like any others. ``only_tight`` is False for calls that are made in a format before SPREAD_CALLS_FORMAT.
    A call that joins a gathering gets the partition key of that instead.
    """
    if flow is not None:
        if flow.gather is not None:
            return _gathering_partition_key(flow.gather.name) + fresh[PARTITION_KEY_BYTES:]
        for use in reversed(flow.uses):
            if use.limit.is_tight or not only_tight:
                return limit_id(use.name)[:PARTITION_KEY_BYTES] + fresh[PARTITION_KEY_BYTES:]
    return fresh


def schedule_id(name: str) -> bytes:
    """Return the id that routes to a schedule's partition. It has the form of an invocation id."""
    return hash_of(8, b"schedule", name) + hash_of(16, b"schedule", name)


def topic_id(event: str, key: str) -> bytes:
    """Return the id of an event's name with one key. It starts with a partition key; see `event`."""
    return hash_of(TOPIC_ID_BYTES, b"topic", event, key)


def event_id(topic: bytes, services: tuple[str, ...] | None, identity: str | bytes) -> bytes:
    """Return an event's id, given its idempotency key or else unique bytes.

    ``services`` are those of a limited token, which must not be able to suppress the events of other publishers.
    """
    kind, text = (b"key", identity) if isinstance(identity, str) else (b"unique", identity.hex())
    return hash_of(UUID_BYTES, b"event" + topic + kind, text, *sorted(services or ()))


def publication_id(topic: bytes, event: bytes) -> bytes:
    """Return the id of an event's `Publication`. It has the form of an invocation id, and routes to the topic."""
    return topic[:PARTITION_KEY_BYTES] + event


def receiver_id(identity: bytes) -> bytes:
    return hash_of(RECEIVER_BYTES, b"receiver" + identity)


def producer_suffix(namespace: str) -> bytes:
    """Return what ends the key of each producer of a namespace, by which its deletion finds their positions."""
    return hash_of(8, b"producers", namespace) if namespace else b""


def record_fresh_id(producer: bytes, offset: int) -> bytes:
    """Return the 24 fresh bytes for a producer's record. ``producer`` is the hash of its name.

    They are the same whenever the record is sent, so it reaches the partition that recognizes it, and keeps its id
    after a restore. The unique part sorts by producer and offset, so that consecutive records are stored together.
    """
    number = offset.to_bytes(8, "big")
    digest = hashlib.sha256(producer + number).digest()
    return digest[:8] + producer[:2] + number[2:] + digest[8:16]


def callee_fresh_id(caller: bytes, call_seed: int, task: int, rank: int, target: Target) -> bytes:
    """Return the 24 fresh bytes for a call made by ``caller``; see `machine.invocation.references`.

    ``rank`` grows with each call of one ``task``. The unique part sorts by the caller's time and then by rank. Calls
    are mostly processed in that order, so their rows are read and written next to each other.
    """
    numbers = _THREE_NUMBERS.pack(call_seed, task, rank)
    handler = f"{target.service}/{target.handler}".encode()
    digest = hashlib.blake2b(b"callee" + caller + numbers + handler, digest_size=16).digest()
    return digest[:8] + caller[8:14] + numbers[-2:] + digest[8:]


def derived_fresh_id(caller: bytes, completion_id: int, incarnation: int = 0) -> bytes:
    """Return what `callee_fresh_id` does, for a caller without a call seed.

    ``incarnation`` is the log index at which the caller was created, so the result differs after a restore.
    """
    number = completion_id.to_bytes(4, "big")
    digest = hashlib.blake2b(b"call" + caller + number + incarnation.to_bytes(8, "big"), digest_size=16).digest()
    return digest[:8] + caller[8:14] + number[2:] + digest[8:]
