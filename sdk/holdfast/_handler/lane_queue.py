"""Calls of the lane whose handlers are about to run: those of each handler stand in a line of their own.

Who has used up a moment lets the others go first. So a quick call waits for one that computes, not for all that came
before it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast._handler.lane_call import LaneCall, LaneHandler


class LaneQueue:
    """See the module."""

    __slots__ = ("lines",)

    def __init__(self) -> None:
        self.lines: dict[LaneHandler, deque[LaneCall]] = {}
        """The first one's turn it is. None is empty, but while `take` runs; so this is true when somebody waits."""

    def append(self, call: LaneCall) -> None:
        line = self.lines.get(call.handler)
        if line is None:
            line = self.lines[call.handler] = deque()
        line.append(call)

    def take(self) -> Iterator[LaneCall]:
        """Each call when its turn comes, those that come meanwhile among them."""
        while self.lines:
            handler, line = next(iter(self.lines.items()))
            while line:
                yield line.popleft()
            self._drop_empty(handler)

    def _drop_empty(self, handler: LaneHandler) -> None:
        if not self.lines.get(handler, True):
            del self.lines[handler]

    def let_others_go_first(self, handler: LaneHandler) -> None:
        line = self.lines.pop(handler, None)
        if line:
            self.lines[handler] = line

    def remove(self, call: LaneCall) -> None:
        self.lines[call.handler].remove(call)
        self._drop_empty(call.handler)

    def clear(self) -> None:
        for line in self.lines.values():
            line.clear()
        self.lines.clear()

    def __iter__(self) -> Iterator[LaneCall]:
        for line in self.lines.values():
            yield from line

    def __len__(self) -> int:
        return sum(map(len, self.lines.values()))
