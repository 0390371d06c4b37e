"""Calls of a busy object, on the leader: the next one goes into the log when the one before has ended there.

::

    in the log    InvokeMany first ──▶ app ──▶ EndMany first | InvokeMany second ──▶ app ──▶ EndMany second | ...
    here          second, third, ...            third, ...

So the object is free for each, and all stay in the lane. In the inbox, where they would wait else, each has rows of its
own, and begins alone. They only wait here for a moment: when the first leaves the lane, as it does after 1 to 2 s at
most, or has ended and took longer than `LINE_SECONDS`, all behind it go into the log at once, and wait in the inbox.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from operator import attrgetter

from holdfast_partition_processor.lane.event import EXCLUSIVE
from holdfast_partition_processor.lane.lane_call import LaneCall
from holdfast_partition_processor.model.command import Target

LINE_SECONDS = 0.5
Key = tuple[str, str | None]
_key = attrgetter("plan.head.target.service", "plan.head.target.key")


class Lines:
    def __init__(self) -> None:
        self._first: dict[Key, LaneCall] = {}
        """Who is in the log, or on the way."""
        self._waiting: dict[Key, deque[LaneCall]] = {}
        """None is empty."""

    def __bool__(self) -> bool:
        return bool(self._first)

    def free(self, calls: Sequence[LaneCall]) -> list[LaneCall]:
        """Those that may begin. The others wait for them, or for those before."""
        found, enter = [], self._first.setdefault
        for call, key in zip(calls, map(_key, calls), strict=True):
            if call.plan.head.target.type is not EXCLUSIVE or enter(key, call) is call:
                found.append(call)
            else:
                self._waiting.setdefault(key, deque()).append(call)
        return found

    def following(self, ended: Sequence[LaneCall]) -> list[LaneCall]:
        """Who may begin when these have ended."""
        found, first, waiting = [], self._first, self._waiting
        for call, key in zip(ended, map(_key, ended), strict=True):
            if first.get(key) is not call:
                continue
            line = waiting.get(key)
            if line is None:
                del first[key]
                continue
            found.append(line.popleft())
            first[key] = found[-1]
            if not line:
                del waiting[key]
        return found

    def close(self, first: LaneCall) -> Iterable[LaneCall]:
        """Nobody waits here for that one any more; gives those who did."""
        key = _key(first)
        if self._first.get(key) is not first:
            return ()
        del self._first[key]
        return self._waiting.pop(key, ())

    def first_at(self, target: Target) -> LaneCall | None:
        return self._first.get((target.service, target.key))
