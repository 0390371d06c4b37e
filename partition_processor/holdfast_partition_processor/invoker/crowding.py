"""Room for attempts that wait for a place, while all places are taken.

Callers keep their places while they wait for what they called. When those are in line behind them, nobody would get on
until the callers' inactivity timeouts. So while there is a line, attempts that only wait are asked to leave, the
oldest first and no more than there are in line; they are replayed when they have what they wait for.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Mapping

from holdfast_log.runtime.scheduler import Timer
from holdfast_partition_processor.invoker.attempt import Attempt, Phase
from holdfast_partition_processor.model.flow import LOW_PRIORITY_INTERVAL, PRIORITY_DEFAULT

LOOK_SECONDS = 0.05
"""An attempt that had no news between two looks is taken to wait."""


class Crowding:
    """``placed``: the attempts that have a place. ``in_line`` counts those without one, ``is_full`` says whether
    that is for want of places, and ``ask_to_leave`` half-closes one that has a place."""

    def __init__(
        self,
        placed: Mapping[bytes, Attempt],
        in_line: Callable[[], int],
        is_full: Callable[[], bool],
        ask_to_leave: Callable[[Attempt], None],
        later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._placed = placed
        self._in_line = in_line
        self._is_full = is_full
        self._ask_to_leave = ask_to_leave
        self._later = later
        self._timer: Timer | None = None
        self._seen: dict[bytes, tuple[int, int, int]] = {}  # at the last look: attempt, its news, what is stored of it

    def grew(self) -> None:
        """One more is in line."""
        if self._timer is None:
            self._timer = self._later(LOOK_SECONDS, self._look)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _look(self) -> None:
        self._timer = None
        in_line = self._in_line()
        if not in_line:
            self._seen = {}
            return
        self.grew()
        if self._is_full():
            self._make_room(in_line)

    def _make_room(self, wanted: int) -> None:
        seen, self._seen = self._seen, {}
        for attempt in list(self._placed.values()):
            if wanted and _may_wait(attempt):
                state = (attempt.invocation.attempt, attempt.news, attempt.stored_bytes)
                if seen.get(attempt.invocation.id) == state:
                    self._ask_to_leave(attempt)
                    wanted -= 1
                else:
                    self._seen[attempt.invocation.id] = state


def _may_wait(attempt: Attempt) -> bool:
    """It is at its endpoint, we owe it nothing, and none of its steps is under way."""
    return (
        attempt.phase is Phase.OPEN
        and not attempt.half_closed
        and attempt.stored_bytes == attempt.submitted_bytes
        and not attempt.has_open_step
    )


class Line:
    """Attempts that wait for a place. Services take turns, so the backlog of one holds up no other.

    Within a service the order is that of a limit's queue. Attempts whose steps wait for permits keep their places, so
    priority and fairness would otherwise end where this line begins."""

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        self._lines: dict[str, _ServiceLine] = {}  # by service, whose turn is next first; none is empty

    def __bool__(self) -> bool:
        return bool(self._lines)

    def add(self, attempt: Attempt) -> None:
        service = attempt.invocation.target.service
        if service not in self._lines:
            self._lines[service] = _ServiceLine()
        self._lines[service].add(attempt)

    def take(self) -> Attempt:
        """There is one."""
        service = next(iter(self._lines))
        line = self._lines.pop(service)
        attempt = line.take()
        if line.queues:
            self._lines[service] = line
        return attempt

    def clear(self) -> None:
        self._lines.clear()


class _ServiceLine:
    """Orders attempts by priority, and round robin between fairness keys. Lower priorities get a share."""

    __slots__ = ("_taken", "queues")

    def __init__(self) -> None:
        self.queues: dict[int, OrderedDict[str, deque[Attempt]]] = {}  # by priority and key; none is empty
        self._taken = 0

    def add(self, attempt: Attempt) -> None:
        flow = attempt.invocation.flow
        priority, key = (PRIORITY_DEFAULT, "") if flow is None else (flow.priority, flow.key)
        self.queues.setdefault(priority, OrderedDict()).setdefault(key, deque()).append(attempt)

    def take(self) -> Attempt:
        self._taken += 1
        priority, *lower = sorted(self.queues)
        if lower and self._taken % LOW_PRIORITY_INTERVAL == 0:
            priority = lower[self._taken // LOW_PRIORITY_INTERVAL % len(lower)]
        by_key = self.queues[priority]
        key, queue = by_key.popitem(last=False)
        attempt = queue.popleft()
        if queue:
            by_key[key] = queue
        elif not by_key:
            del self.queues[priority]
        return attempt
