"""The stored form of a key in a scope, and the invocation ids that follow from keys.

A workflow's run and a call with an idempotency key have a hash as their id. Nodes and clients both compute it, so they
find such an invocation without an index. The results are stored, so they must never change.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache

MARK = "\x1f"
"""The separator around a scope: the ASCII unit separator, which does not occur in names that people write."""


def within(scope: str, key: str) -> str:
    """Return ``key`` in its stored form, prefixed with ``scope`` if there is one."""
    return f"{MARK}{scope}{MARK}{key}" if scope else key


def split(stored: str) -> tuple[str, str]:
    """Split a stored key into its scope, which may be empty, and the key itself."""
    if not stored.startswith(MARK):
        return "", stored
    scope, found, key = stored[1:].partition(MARK)
    return (scope, key) if found else ("", stored)


@lru_cache(maxsize=4_096)
def partition_key_of(service: str, key: str) -> int:
    """Return the partition key of a virtual object or workflow. Cached, since calls to one key tend to repeat."""
    return int.from_bytes(hash_of(8, b"key", service, key), "big")


def workflow_id(name: str, key: str) -> bytes:
    """Return the id of the single run of a workflow key."""
    return partition_key_of(name, key).to_bytes(8, "big") + hash_of(16, b"wf", name, key)


def idempotent_id(service: str, key: str | None, handler: str, idempotency_key: str) -> bytes:
    """Return the id of the call with this idempotency key."""
    if key is None:
        routed = hash_of(8, b"idempotent", service, handler, idempotency_key)
    else:
        routed = partition_key_of(service, key).to_bytes(8, "big")
    return routed + hash_of(16, b"ik", service, key or "", handler, idempotency_key)


def hash_of(size: int, domain: bytes, *parts: str) -> bytes:
    data = domain
    for part in parts:
        raw = part.encode()
        data += len(raw).to_bytes(4, "big") + raw
    return hashlib.blake2b(data, digest_size=size).digest()
