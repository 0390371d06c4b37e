"""The manual's rules for when calls start, as one queue in one process. It shares no code with the product."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from tests.simulation.starts.scenario import Call, Rules, Scenario

TICK_SECONDS = 0.01


class ReferenceQueue:
    """Which call goes next."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self._future = deque(sorted(calls, key=lambda call: call.at))
        self._waiting: list[Call] = []  # The oldest is first.
        self._turns: dict[tuple[int, str], None] = {}  # The fairness keys of each priority; the first is next.
        self._taken = 0

    def take(self, now: float) -> Call | None:
        while self._future and self._future[0].at <= now:
            self._waiting.append(call := self._future.popleft())
            self._turns.setdefault((call.priority, call.tenant))
        if not self._waiting:
            return None
        # Priority: the highest goes first, but one start in ten goes to a lower one.
        self._taken += 1
        priority, *lower = sorted({priority for priority, _ in self._turns})
        if lower and self._taken % 10 == 0:
            priority = lower[self._taken // 10 % len(lower)]
        # Fairness: the keys of one priority take turns.
        turn = next(each for each in self._turns if each[0] == priority)
        del self._turns[turn]
        # Age: the oldest call of a key goes first.
        call, *later = (each for each in self._waiting if (each.priority, each.tenant) == turn)
        if later:
            self._turns[turn] = None
        self._waiting.remove(call)
        return call


def starts_allowed(rules: Rules, seconds: float) -> float:
    """Rate: return how many calls may start within so many seconds."""
    in_periods = rules.rate * (seconds // rules.period + 1)
    return min(in_periods, rules.burst + seconds * rules.rate / rules.period) if rules.burst else in_periods


def may_start(rules: Rules, now: float, earlier: Sequence[float], running: int) -> bool:
    """Only calls that have started count against a limit or a rate. Calls that wait use up nothing."""
    if rules.limit and running >= rules.limit:
        return False
    return not rules.rate or all(
        count <= starts_allowed(rules, now - at) for count, at in enumerate(reversed(earlier), start=2)
    )


def start_times(scenario: Scenario) -> Iterator[float]:
    """A call starts as soon as a worker has room and the rules allow it."""
    queue, now, starts, ends = ReferenceQueue(scenario.calls), 0.0, list[float](), list[float]()
    while len(starts) < len(scenario.calls):
        ends = [end for end in ends if end > now]
        has_room = len(ends) < scenario.places_at(now)
        if has_room and may_start(scenario.rules, now, starts, len(ends)) and (call := queue.take(now)):
            starts.append(now)
            ends.append(now + call.seconds)
            yield now
        else:
            now += TICK_SECONDS
