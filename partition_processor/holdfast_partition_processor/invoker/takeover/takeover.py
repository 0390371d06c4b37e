"""Sorts the attempts that a new leader inherits into those that an app still runs, and those that only waited.

The log can't tell them apart, because a step begins before its command is stored. So they are *set aside* in the queue
until the `inventory` of their app is complete::

    set aside ─┬─ a process lists it ─────────────────▶ it starts there at once
               ├─ the inventory is complete ──────────▶ it is *cleared*, and waits like a new attempt
               └─ no process, or one without a list ──▶ it goes through `step_search`

Clearing is provisional, since a silent or late process may yet list the attempt. If it has started elsewhere by then,
that process is told to cancel its steps; see `DetachedStops`. An overdue call is searched for before it expires.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.invoker.attempt.attempt import QUEUED, Attempt, Inheritance
from holdfast_partition_processor.invoker.attempt.attempt_opening import handler_of
from holdfast_partition_processor.invoker.attempt.host import Sessions
from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from holdfast_partition_processor.invoker.queue.attempt_queue import AttemptQueue
from holdfast_partition_processor.invoker.takeover.inventory import Held, Inventory, Progress
from holdfast_partition_processor.invoker.takeover.step_search import POLL_SECONDS
from holdfast_partition_processor.invoker.versions.fallback import Fallback
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.features.workers import version_at
from holdfast_proto.sessions.session import Session

SORTED_AT_ONCE = 4_096
"""Most attempts of one app that are sorted in one loop iteration, because that delays everything else."""

_Inventories = tuple[Inventory, ...]


class Takeover:
    """The inherited attempts of one invoker. ``attempts`` has all unfinished ones, and ``start`` gives one a slot.
    ``on_queued`` is called when attempts have begun to wait for slots, and ``on_listed`` with each process's answer."""

    def __init__(
        self,
        sessions: Sessions,
        term: LeaderTerm,
        catalog: Callable[[], Catalog],
        fallback: Fallback,
        queue: AttemptQueue,
        attempts: Mapping[bytes, Attempt],
        start: Callable[[Attempt, Session | None], None],
        on_queued: Callable[[], None],
        on_listed: Callable[[Session, Held], None],
    ) -> None:
        self._sessions = sessions
        self._term = term
        self._catalog = catalog
        self._fallback = fallback
        self._queue = queue
        self._attempts = attempts
        self._start = start
        self._on_queued = on_queued
        self._on_listed = on_listed
        self._loop = asyncio.get_running_loop()
        self._inventories: dict[str, Inventory] = {}  # By deployment id.
        self._aside: dict[_Inventories, deque[Attempt]] = {}  # Some of them may have started or ended meanwhile.
        self._timer: asyncio.TimerHandle | None = None

    def ask_workers(self) -> None:
        """Ask the workers of all versions what they hold, even if no attempt is inherited.

        Apps with an address are left out, since that would dial every deployment that was ever registered."""
        for deployment in self._catalog().deployments.values():
            if version_at(deployment.address) is not None:
                self._inventory(deployment).ask_latecomers()

    def ask_app(self, deployment: Deployment) -> None:
        """Ask an app that is in use what it holds, unless `ask_workers` or an inherited attempt has led to that."""
        if deployment.id not in self._inventories:
            self._inventory(deployment).advance()

    def set_aside(self, attempt: Attempt) -> bool:
        """Queue an inherited attempt until it is sorted. Return False if it needs a search of its own instead."""
        row = attempt.invocation
        inventories = self._inventories_for(row)
        if row.may_have_detached_steps or row.detached_until_ms or _is_listed(row, inventories):
            return False
        if inventories not in self._aside:
            if _advance(inventories) in (Progress.NOBODY, Progress.IMPOSSIBLE):
                return False
            self._aside[inventories] = deque()
            self._loop.call_soon(self._sort)
            for inventory in inventories:
                inventory.ask_latecomers()
        self._aside[inventories].append(attempt)
        attempt.sort(Inheritance.SET_ASIDE)
        self._queue.add(attempt)
        return True

    def confirm_cleared(self, attempt: Attempt) -> bool:
        """Return whether a cleared attempt may start without a search. Processes may have come or gone meanwhile."""
        inventories = self._inventories_for(attempt.invocation)
        if _advance(inventories) is not Progress.COMPLETE or _is_listed(attempt.invocation, inventories):
            attempt.sort(Inheritance.NONE)
        return attempt.is_cleared

    def denials_of(self, attempt: Attempt) -> Callable[[Session], bool]:
        """Return a test of whether a process has said that it has no steps of an attempt that was just sent."""
        assert attempt.resolved is not None
        inventory = self._inventories.get(attempt.resolved.deployment.id) if attempt.is_cleared else None
        return partial(_denies, inventory, attempt.invocation)

    def reset(self) -> None:
        """Forget the answers, because the invoker drops its queue. They don't cover what this leader has sent."""
        if self._timer is not None:
            self._timer.cancel()
        inventories, self._inventories, self._aside, self._timer = self._inventories, {}, {}, None
        for inventory in inventories.values():
            inventory.close()

    def _inventories_for(self, row: Invocation) -> _Inventories:
        """Return those of the versions to which an earlier leader may have sent the attempt, or none if they can't
        all be asked."""
        try:
            deployments = [handler_of(row, self._catalog()).deployment]
        except CatalogError:
            return ()  # The attempt meets this error again when it starts.
        if (previous := self._fallback.previous_of(row)) is not None:
            deployments.append(previous.deployment)
        return () if any(each.http is not None for each in deployments) else tuple(map(self._inventory, deployments))

    def _inventory(self, deployment: Deployment) -> Inventory:
        if deployment.id not in self._inventories:
            on_answer = partial(self._answered, deployment.id)
            self._inventories[deployment.id] = Inventory(deployment, self._sessions, self._term, on_answer)
        return self._inventories[deployment.id]

    def _answered(self, deployment_id: str, session: Session, held: Held) -> None:
        """Start the listed attempts without waiting for free slots, since they run already."""
        self._on_listed(session, held)
        for invocation_id, created_ms in sorted(held):
            attempt = self._attempts.get(invocation_id)
            if attempt is None or attempt.phase is not QUEUED or attempt.inheritance is Inheritance.NONE:
                continue
            row = attempt.invocation
            if row.created_ms == created_ms and self._inventories.get(deployment_id) in self._inventories_for(row):
                self._queue.discard(attempt)
                attempt.sort(Inheritance.NONE)
                can_adopt = session.has_capacity and (session.drain_stays or not session.peer_is_draining)
                self._start(attempt, session if can_adopt else None)
        self._sort()

    def _sort(self) -> None:
        for inventories, attempts in list(self._aside.items()):
            if (progress := _advance(inventories)) is Progress.PENDING:
                continue
            for _ in range(min(len(attempts), SORTED_AT_ONCE)):
                if (attempt := attempts.popleft()).phase is QUEUED:
                    self._queue.discard(attempt)
                    # A search also settles a pause, which must not wait for the app to have room.
                    is_cleared = progress is Progress.COMPLETE and not attempt.must_suspend
                    attempt.sort(Inheritance.CLEARED if is_cleared else Inheritance.NONE)
                    self._queue.add(attempt)
            if not attempts:
                del self._aside[inventories]
            self._on_queued()
        if self._aside and self._timer is None:
            self._timer = self._loop.call_later(POLL_SECONDS, self._poll)
        self._queue.advance()

    def _poll(self) -> None:
        self._timer = None
        for inventory in self._inventories.values():
            inventory.count_time(POLL_SECONDS)
        self._sort()


def _advance(inventories: _Inventories) -> Progress:
    return max((each.advance() for each in inventories), default=Progress.IMPOSSIBLE)


def _is_listed(row: Invocation, inventories: _Inventories) -> bool:
    return any((row.id, row.created_ms) in each.held for each in inventories)


def _denies(inventory: Inventory | None, row: Invocation, session: Session) -> bool:
    return inventory is not None and inventory.has_answer_of(session) and not _is_listed(row, (inventory,))
