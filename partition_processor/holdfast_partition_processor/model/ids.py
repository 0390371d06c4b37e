"""Ids of invocations and how they are routed.

::

    invocation id, 24 bytes:  | partition key, u64 | 16 bytes that make it unique |

Everything about a key of a virtual object or workflow has the partition key of that target, so it lives in one
partition. The 16 bytes are time-ordered for a fresh invocation, and a hash for a call that must find the same
invocation again (workflow run, idempotency key): a look-up then needs no index.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache

from holdfast_partition_processor.model.command import HandlerType, Target
from holdfast_partition_processor.model.flow import Flow

PARTITION_KEY_BYTES = 8
UUID_BYTES = 16


def partition_of(partition_key: int, partitions: int) -> int:
    """Partitions own equal ranges of the 64-bit key space."""
    return partition_key * partitions >> 64


def partition_of_id(invocation_id: bytes, partitions: int) -> int:
    return int.from_bytes(invocation_id[:PARTITION_KEY_BYTES], "big") * partitions >> 64


@lru_cache(maxsize=4_096)
def partition_key_of(service: str, key: str) -> int:
    """Where the virtual object or workflow ``service``/``key`` lives. The latest are remembered: who is called once is
    called again."""
    return int.from_bytes(_hash(8, b"key", service, key), "big")


def invocation_id_of(target: Target, idempotency_key: str | None, fresh: bytes) -> bytes:
    """The id for a new call to ``target``. ``fresh`` is 24 bytes: a random partition key, used for an unkeyed
    target, and a time-ordered unique part, used unless the call must be found again by its coordinates."""
    if target.key is not None:
        routed = partition_key_of(target.service, target.key).to_bytes(8, "big")
    elif idempotency_key is not None:
        routed = _hash(8, b"idempotent", target.service, target.handler, idempotency_key)
    else:
        return fresh
    if target.type is HandlerType.WORKFLOW_RUN:
        return routed + _hash(16, b"wf", target.service, target.key or "")
    if idempotency_key is not None:
        return routed + _hash(16, b"ik", target.service, target.key or "", target.handler, idempotency_key)
    return routed + fresh[8:]


@lru_cache(maxsize=4_096)
def limit_id(name: str) -> bytes:
    """Where a limit is kept, in the form of an invocation's id. All whose names begin alike, up to the first slash, are
    in one partition: a service and its handlers, a scope and its limit keys."""
    return _hash(8, b"limit", name.partition("/")[0]) + _hash(16, b"limit", name)


def colocate_with_limit(fresh: bytes, flow: Flow | None) -> bytes:
    """The 24 bytes of a fresh id, in the partition that keeps the widest of its limits: most who want room there then
    get it without a message."""
    if flow is None or not flow.uses:
        return fresh
    return limit_id(flow.uses[-1].name)[:PARTITION_KEY_BYTES] + fresh[PARTITION_KEY_BYTES:]


def workflow_id(name: str, key: str) -> bytes:
    """The id of the one run of a workflow key."""
    return invocation_id_of(Target(name, "", key, HandlerType.WORKFLOW_RUN), None, b"")


def idempotent_id(service: str, key: str | None, handler: str, idempotency_key: str) -> bytes:
    """The id of the call with that idempotency key."""
    kind = HandlerType.SERVICE if key is None else HandlerType.EXCLUSIVE
    return invocation_id_of(Target(service, handler, key, kind), idempotency_key, b"")


def schedule_id(name: str) -> bytes:
    """Of the same form as an invocation's: it says in which partition the schedule lives."""
    return _hash(8, b"schedule", name) + _hash(16, b"schedule", name)


def derived_fresh_id(caller: bytes, completion_id: int, incarnation: int = 0) -> bytes:
    """The 24 bytes for a call made by invocation ``caller``: a function of the log alone, so that every replica
    that applies the call gives it the same id. ``incarnation`` is the caller's: when it was purged and begins anew
    under the same id, its calls are others.

    The unique part keeps the caller's time, and then the order of its calls: what one handler sent is mostly dealt with
    in that order, and so finds its rows side by side in the tables."""
    number = completion_id.to_bytes(4, "big")
    digest = hashlib.blake2b(b"call" + caller + number + incarnation.to_bytes(8, "big"), digest_size=16).digest()
    return digest[:8] + caller[8:14] + number[2:] + digest[8:]


def _hash(size: int, domain: bytes, *parts: str) -> bytes:
    data = domain
    for part in parts:
        raw = part.encode()
        data += len(raw).to_bytes(4, "big") + raw
    return hashlib.blake2b(data, digest_size=size).digest()
