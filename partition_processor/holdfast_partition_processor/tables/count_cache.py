"""How many rows of which kind there are in each part of a table, kept until something is written there.

Who looks at a million invocations every few seconds counts only what is new. Readers see the file as it was at their
transaction, in threads of their own, and the writer is ahead of them::

    transactions     5 ────────── 6 ────────── 7
    reader of 5           counts a part
    writer                     7 is about to write into it: forgotten, or not kept when that reader is ready
    reader of 6                        takes what is kept if it was counted at 6 or before
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Mapping
from threading import Lock
from typing import Any, NamedTuple

KindCounts = list[tuple[Any, int]]
"""Kinds of rows, each by one of them, and how many there are of it. A kind may come several times."""

KINDS_MAX = 32
"""Of a part. Where nearly each row is of a kind of its own, it would be the table once more."""
QUESTIONS_MAX = 4
WRITES_MAX = 16
"""No reader lives longer than these take."""
FORGOTTEN_SECONDS = 60.0
"""After the last question. From then on a write costs nothing more."""


class Part(NamedTuple):
    """It begins where the key says under which it is kept."""

    end: bytes
    seen: int
    """By a reader of this transaction."""
    found: KindCounts


class CountCache:
    def __init__(self) -> None:
        self._lock = Lock()
        self._parts: dict[object, dict[bytes, Part]] = {}
        """By question, the latest last. Parts of a question never overlap."""
        self._written: deque[tuple[int, list[bytes]]] = deque(maxlen=WRITES_MAX)
        """What each of the last transactions wrote, in order."""
        self._written_since = 0
        """No earlier transaction is in there."""
        self._asked_at = 0.0

    def of(self, question: object, seen: int) -> dict[bytes, Part]:
        """What a reader of the transaction ``seen`` may use."""
        with self._lock:
            self._asked_at = time.monotonic()
            parts = self._parts[question] = self._parts.pop(question, {})
            if len(self._parts) > QUESTIONS_MAX:
                del self._parts[next(iter(self._parts))]
            return {begin: part for begin, part in parts.items() if part.seen <= seen}

    def keep(self, question: object, counted: Mapping[bytes, Part]) -> None:
        with self._lock:
            parts = self._parts.get(question)
            if parts is None:
                return
            parts.update((begin, part) for begin, part in counted.items() if self._is_as_it_was(begin, part))
            end = b""
            for begin in sorted(parts):
                if begin < end:
                    del parts[begin]
                else:
                    end = parts[begin].end

    def _is_as_it_was(self, begin: bytes, part: Part) -> bool:
        return part.seen >= self._written_since and not any(
            transaction > part.seen and is_between(keys, begin, part.end) for transaction, keys in self._written
        )

    def writes(self, transaction: int, keys: Iterable[bytes]) -> None:
        """To be told before it is committed."""
        with self._lock:
            if not self._parts or time.monotonic() > self._asked_at + FORGOTTEN_SECONDS:
                self._parts.clear()
                self._written.clear()
                self._written_since = transaction
                return
            if len(self._written) == WRITES_MAX:
                self._written_since = self._written[0][0]
            written = sorted(keys)
            self._written.append((transaction, written))
            for parts in self._parts.values():
                begins = sorted(parts)
                behind = parts[begins[-1]].end if begins else b""
                for key in written[: bisect_left(written, behind)]:  # most are new, and lie behind all parts
                    place = bisect_right(begins, key) - 1
                    if place >= 0 and begins[place] in parts and key < parts[begins[place]].end:
                        del parts[begins[place]]


def is_between(keys: list[bytes], begin: bytes, end: bytes) -> bool:
    """Whether one of these, which are in order, is."""
    place = bisect_left(keys, begin)
    return place < len(keys) and keys[place] < end
