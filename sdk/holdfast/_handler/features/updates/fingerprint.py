"""Proves that an object, and all that it refers to, is unchanged. The bytes are only compared, and never loaded.

pickle sees what an encoder of values misses: private attributes, slots, the state of iterators, and shared objects.
"""

from __future__ import annotations

import pickle
from collections import deque
from typing import Any, cast

import msgspec

from holdfast._values.placeholder import Placeholder


class _Buffer:
    def __init__(self, bytes_max: int) -> None:
        self.content = b""
        self._bytes_max = bytes_max

    def write(self, data: bytes) -> None:
        if len(self.content) + len(data) > self._bytes_max:
            raise OverflowError("the object is too large")
        self.content += data


class _Pickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type) and obj is not int:
            return int, (id(obj),)  # A class may have no name under which pickle finds it.
        return NotImplemented


def fingerprint(value: object, bytes_max: int) -> bytes | None:
    """Return None if the value is too large, or if it hides state, as a closure, a future or a lock does."""
    buffer = _Buffer(bytes_max)
    try:
        _Pickler(buffer, protocol=4).dump(value)
    except Exception:  # noqa: BLE001 - a user's __reduce__ or __getstate__ may raise anything
        return None
    return buffer.content


def snapshot(value: object, bytes_max: int) -> bytes | None:
    """Like `fingerprint`, but pass over hidden state. That can show a change, but can't prove that there is none."""
    try:
        encoded = _encode_attributes(value)
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError):
        return None
    return encoded if len(encoded) <= bytes_max else None


def _attributes(value: object) -> object:
    """Stand in for an object that msgspec does not know."""
    if type(value) is Placeholder:
        return None
    if isinstance(value, deque):
        return list(cast("deque[object]", value))
    return dict(vars(value)) if hasattr(value, "__dict__") and not callable(value) else id(value)


_encode_attributes = msgspec.msgpack.Encoder(enc_hook=_attributes).encode
