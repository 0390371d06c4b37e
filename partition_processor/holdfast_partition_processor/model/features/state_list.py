"""The rows of lists: the state of a virtual object or workflow that is appended to, and read in ranges.

::

    position    0 ········ stored ─────────── first ═══════════ end
                  deleted     removed, but kept      the list
                              for a running reader

Each item has a *position*, which counts all items that were ever appended, and it never changes. So a journal can
record a read as a pair of positions, without a copy of the items.
"""

from __future__ import annotations

import hashlib

import msgspec

SEGMENT_ITEMS = 256
"""Number of consecutive items that form one group of rows, so that a long list is deleted with few operations."""


class ListHead(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The bounds of a list. The row exists as long as any of the list's items is stored."""

    created: int  # The log index of the first append. It tells apart lists that had the same name.
    stored: int = 0  # The position of the oldest item that is not deleted.
    first: int = 0  # The position of the oldest item that is not removed.
    end: int = 0  # The position of the next item.
    end_offset: int = 0  # The `ListItem.offset` of the next item.

    @property
    def length(self) -> int:
        return self.end - self.first


class ListItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One item of a list."""

    value: bytes
    offset: int  # The total size of all earlier values, so that the size of a range follows from its ends.


def list_id(object_group: bytes, name: bytes) -> bytes:
    """Return a short identifier of an object's list, for the keys of its items and readers."""
    return hashlib.blake2b(len(object_group).to_bytes(4, "big") + object_group + name, digest_size=16).digest()


def item_key(list_id: bytes, position: int) -> tuple[bytes, bytes]:
    """Return the group and the sub of an item's row."""
    segment, index = divmod(position, SEGMENT_ITEMS)
    return list_id + segment.to_bytes(7, "big"), index.to_bytes(1, "big")
