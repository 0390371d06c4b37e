"""Starts the attempts of lanes whose app has left, within the node's `move_budget`.

Each of them has to fail once, which releases its permits and stores it. If the app returns first, the lane stays here
until it is empty or has to wait again, because sending all its attempts at once would stall the node too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.invoker.queue.absence import Absence
from holdfast_partition_processor.invoker.queue.lanes import Lane, LaneOrder
from holdfast_partition_processor.invoker.queue.move_budget import Done, MoveBudget

PROBE_SECONDS = 0.05
"""While it is unknown whether an app is up, a lane starts one attempt at this interval. All that are started in that
time wait for the same connection, and then fail or are sent together."""


class PacedLanes:
    """The paced lanes of one partition. ``start_next`` makes a lane shorter, or removes it from `lanes`."""

    def __init__(self, absence: Absence, budget: MoveBudget, start_next: Callable[[Lane], None]) -> None:
        self.lanes: dict[Lane, None] = {}
        self._absence = absence
        self._budget = budget
        self._start_next = start_next
        self._order = LaneOrder()
        self._done: Done | None = None  # Set while the latest attempts are failing.
        self._probe_timer: asyncio.TimerHandle | None = None

    def is_app_up(self, lane: Lane) -> bool | None:
        return self._absence.destination(lane.first.invocation, follows_loss=lane.key.follows_loss).is_up

    def has_service(self, service: str) -> bool:
        return any(lane.key.service == service for lane in self.lanes)

    def add(self, lane: Lane) -> None:
        self.lanes[lane] = None
        self._budget.request(self._move)

    def spilled(self) -> None:
        """Note that the log has stored a call. The attempts of a round fail together, so they share its entry."""
        done, self._done = self._done, None
        if done is not None:
            done()

    def _move(self, allowance: int, done: Done) -> None:
        is_up = {lane: self.is_app_up(lane) for lane in self.lanes}
        will_fail = False
        for _ in range(allowance):
            if not (known := [lane for lane in self.lanes if is_up.get(lane) is not None]):
                break
            lane = self._order.choose(known)
            will_fail |= not is_up[lane]
            self._start_next(lane)
        else:
            self._budget.request(self._move)
        if None in is_up.values() and self._probe_timer is None:
            self._probe_timer = asyncio.get_running_loop().call_later(PROBE_SECONDS, self._probe)
        if will_fail:
            self._done = done
        else:
            done()

    def _probe(self) -> None:
        self._probe_timer = None
        for lane in list(self.lanes):
            if lane in self.lanes and self.is_app_up(lane) is None:
                self._start_next(lane)
        self._budget.request(self._move)
