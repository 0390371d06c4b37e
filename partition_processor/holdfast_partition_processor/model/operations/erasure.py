"""The commands of an erasure, which removes a key's values from all files; `admin.erasure` in the cluster drives it.

An invocation's *owner* is the partition key of the object or workflow for which it works. A call of a service has the
owner of its caller, and keeps it when that caller is long gone. Mostly the caller's id starts with the owner, so only
the other calls store it. A call of a service is *shared* once a client or another owner has asked for its result.
"""

from __future__ import annotations

import msgspec

ERASURE_MARK = b"erasure mark"
"""The key in META of the index of the latest `MarkErasure`."""


class EraseKey(msgspec.Struct, frozen=True, array_like=True, tag=120):
    """Delete the state, lists and promises of a key, and also ``rows``, unless an invocation holds it."""

    service: str
    key: str
    request: int = 0
    rows: tuple[tuple[str, bytes], ...] = ()  # The name of a table that is SEARCHED, and a row's sub or a group.


class MarkErasure(msgspec.Struct, frozen=True, array_like=True, tag=121):
    """Reply with this entry's index, and make the backup replace the snapshots before it even if nothing follows."""

    request: int = 0
