"""The order in which the invoker starts one service's queued attempts, and the position that a new one would get.

The order is that of a limit's queue: by priority, and round robin between the fairness keys of one priority. A fairness
key, such as a tenant's name, groups the calls that share one place in each round.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Generic, TypeVar

from holdfast_partition_processor.model.flow import LOW_PRIORITY_INTERVAL

T = TypeVar("T")


class FairQueue(Generic[T]):
    """Orders items by priority and fairness key. Among those that share both, preferred items are served first.

    Lower priorities, and items that are not preferred, get one in `LOW_PRIORITY_INTERVAL` places, so that none starves.
    """

    __slots__ = ("_lanes", "_taken")

    def __init__(self) -> None:
        self._lanes: dict[int, OrderedDict[str, _Lane[T]]] = {}  # By priority and fairness key. No lane is empty.
        self._taken = 0

    def __bool__(self) -> bool:
        return bool(self._lanes)

    def add(self, item: T, priority: int, key: str, *, preferred: bool = False) -> None:
        by_key = self._lanes.get(priority) or self._lanes.setdefault(priority, OrderedDict())
        lane = by_key.get(key) or by_key.setdefault(key, _Lane())
        (lane.preferred if preferred else lane.others).append(item)

    def take(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        self._taken += 1
        priority, *lower = sorted(self._lanes)
        if lower and self._taken % LOW_PRIORITY_INTERVAL == 0:
            priority = lower[self._taken // LOW_PRIORITY_INTERVAL % len(lower)]
        by_key = self._lanes[priority]
        key, lane = by_key.popitem(last=False)
        item = lane.take()
        if lane.preferred or lane.others:
            by_key[key] = lane
        elif not by_key:
            del self._lanes[priority]
        return item


class _Lane(Generic[T]):
    """The items of one priority and fairness key."""

    __slots__ = ("_taken", "others", "preferred")

    def __init__(self) -> None:
        self.preferred: deque[T] = deque()
        self.others: deque[T] = deque()
        self._taken = 0

    def take(self) -> T:
        self._taken += 1
        if self.others and (not self.preferred or self._taken % LOW_PRIORITY_INTERVAL == 0):
            return self.others.popleft()
        return self.preferred.popleft()


class Backlog:
    """Counts waiting items by priority and fairness key, to estimate the position of a new one in a `FairQueue`."""

    __slots__ = ("_by_key", "_by_priority")

    def __init__(self) -> None:
        self._by_priority: dict[int, int] = {}
        self._by_key: dict[int, dict[str, int]] = {}  # By priority and fairness key. No count is 0.

    def __len__(self) -> int:
        return sum(self._by_priority.values())

    def add(self, priority: int, key: str) -> None:
        self._by_priority[priority] = self._by_priority.get(priority, 0) + 1
        by_key = self._by_key.setdefault(priority, {})
        by_key[key] = by_key.get(key, 0) + 1

    def remove(self, priority: int, key: str) -> None:
        self._by_priority[priority] -= 1
        by_key = self._by_key[priority]
        by_key[key] -= 1
        if not by_key[key]:
            del by_key[key]

    def ahead_of(self, priority: int, key: str) -> int:
        """Estimate how many of the items a `FairQueue` would serve before a new one with this priority and key.

        Those are all items of higher priorities, and one item of each key for every round that the new item waits.
        """
        ahead = sum(count for other, count in self._by_priority.items() if other < priority)
        if by_key := self._by_key.get(priority):
            ahead += min(self._by_priority[priority], (by_key.get(key, 0) + 1) * len(by_key))
        return ahead
