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
from collections.abc import Iterable

from holdfast_partition_processor.lane.lane_call import LaneCall
from holdfast_partition_processor.model.command import HandlerType, Target

LINE_SECONDS = 0.5
Key = tuple[str, str | None]


class Line:
    """Of one key."""

    __slots__ = ("first", "waiting")

    def __init__(self, first: LaneCall) -> None:
        self.first = first
        """Is in the log, or on its way."""
        self.waiting: deque[LaneCall] = deque()


class Lines:
    def __init__(self) -> None:
        self._lines: dict[Key, Line] = {}

    def __bool__(self) -> bool:
        return bool(self._lines)

    def free(self, calls: Iterable[LaneCall]) -> list[LaneCall]:
        """Those that may begin. The others wait for them, or for those before."""
        found: list[LaneCall] = []
        for call in calls:
            line = None
            if call.plan.head.target.type is HandlerType.EXCLUSIVE:
                line = self._lines.get(_key(call))
                if line is None:
                    self._lines[_key(call)] = Line(call)
            if line is None:
                found.append(call)
            else:
                line.waiting.append(call)
        return found

    def next(self, ended: LaneCall) -> LaneCall | None:
        """Who may begin when that one has ended."""
        line = self._of(ended)
        if line is None:
            return None
        if not line.waiting:
            del self._lines[_key(ended)]
            return None
        line.first = line.waiting.popleft()
        return line.first

    def close(self, first: LaneCall) -> Iterable[LaneCall]:
        """Nobody waits here for that one any more; gives those who did."""
        line = self._of(first)
        if line is None:
            return ()
        del self._lines[_key(first)]
        return line.waiting

    def first_at(self, target: Target) -> LaneCall | None:
        line = self._lines.get((target.service, target.key))
        return None if line is None else line.first

    def _of(self, first: LaneCall) -> Line | None:
        line = self._lines.get(_key(first)) if self._lines else None
        return line if line is not None and line.first is first else None


def _key(call: LaneCall) -> Key:
    target = call.plan.head.target
    return target.service, target.key
