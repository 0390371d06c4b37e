"""The background work of a partition's leader for the concurrency and rate limits that the partition owns.

**Changed rules.** When the catalog has changed, and when leadership starts, the catalog's rules are copied into the
partition's log. The limits in use are then compared with the rules, a page at a time, so that a queue does not wait for
the next call or release to notice the change.

**Retained permits.** When leadership starts, permits that were retained for threads are released: the sessions on which
the previous leader watched those threads are gone.

**Starvation.** A limit's queue is strictly ordered by priority, so a low priority could wait forever. For every
`LOW_PRIORITY_INTERVAL` waiters served, one of a lower priority is promoted: it leaves the queue and re-enters at the
head. If it got its permit meanwhile, it briefly holds two and returns one. A waiter that counts for a rate re-enters at
the highest waiting priority instead, under its own fairness key, because at the head it would delay invocations that
only resume. A step with a weight can also starve at the head of the queue, while lighter steps of a higher priority
pass it without waiting and keep the rate in use. So at each interval such a step moves to the first priority.

A *waiter* is an invocation or step that is queued for a permit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from holdfast_log.types import NotLeader
from holdfast_partition_processor.catalog.flow_rules import FlowRules
from holdfast_partition_processor.catalog.rule_book import RuleBook
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.limits.retained_permits import all_releases
from holdfast_partition_processor.machine.limits.rules import read_rules, with_current_rule
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import LimitServed
from holdfast_partition_processor.model.command import ChangeLimit, LeaveLimit, TakeLimit, UpdateLimitRules
from holdfast_partition_processor.model.limits.flow import (
    LOW_PRIORITY_INTERVAL,
    NO_LIMIT,
    PRIORITY_FIRST,
    PRIORITY_RESUMED,
    LimitState,
    Use,
    Waiter,
)

LIMITS_PER_PAGE = 100
PROMOTED_KEY = "\0less urgent"
"""The fairness key under which promoted waiters share the highest priority, like one more tenant."""
LIMITS_MAX = 10_000
"""Most limits whose served waiters are counted. All counts are cleared when there are more."""


class LimitMaintenance:
    """Proposes rule updates, permit releases and promotions of waiters, for one term of a partition's leader."""

    def __init__(self, processor: PartitionProcessor, flows: Callable[[], FlowRules]) -> None:
        self._processor = processor
        self._storage = processor.storage
        self._flows = flows
        self._book: RuleBook | None = None  # The rules in the tables, as last read.
        self._proposed_version = 0
        self._scan: asyncio.Handle | None = None
        self._served: dict[bytes, int] = {}  # By limit, the waiters served since the last promotion.

    def start(self) -> None:
        for release in all_releases(self._storage):
            self._processor.submit(release)
        self.catalog_changed()

    def catalog_changed(self) -> None:
        """Propose the catalog's rules at once, so that they precede the calls that arrive after the change."""
        self.close()
        self._propose_rules()
        self._start_scan()

    def close(self) -> None:
        if self._scan is not None:
            self._scan.cancel()

    def _propose_rules(self) -> None:
        rules = self._flows().book.rules
        self._book = stored = read_rules(self._storage, self._book)
        if rules.version <= max(self._proposed_version, 0 if stored is None else stored.version):
            return
        self._proposed_version = rules.version
        try:
            self._processor.submit(UpdateLimitRules(rules), self._start_scan)
        except NotLeader:
            return  # The next leader proposes the rules when it starts.

    def _start_scan(self) -> None:
        if self._scan is not None:
            self._scan.cancel()
        self._scan = asyncio.get_running_loop().call_soon(self._scan_page, b"")

    def served(self, action: LimitServed) -> None:
        """Count the waiters that a limit has served, and promote one of a lower priority at each interval."""
        limit, count = action.limit, self._served.pop(action.limit, 0) + action.count
        if count >= LOW_PRIORITY_INTERVAL:
            self._promote(limit, count // LOW_PRIORITY_INTERVAL)
        if len(self._served) >= LIMITS_MAX:
            self._served.clear()
        self._served[limit] = count % LOW_PRIORITY_INTERVAL

    def _promote(self, limit: bytes, count: int) -> None:
        """Promote up to ``count`` waiters of the lower priority whose first waiter has waited longest."""
        firsts: list[tuple[int, int]] = []  # For each priority, since when its first waiter has waited.
        priority = PRIORITY_FIRST
        while found := list(self._storage.scan(t.LIMIT_QUEUE, limit, bytes((priority,)), limit=1)):
            # `place` is the waiter's key in the queue. Its first byte is the priority; lower numbers are served first.
            ((place, waiter),) = found
            firsts.append((waiter.since_ms, place[0]))
            priority = place[0] + 1
        state = self._storage.get(t.LIMITS, b"", limit)
        if not firsts or state is None:
            return
        use = Use(state.name, NO_LIMIT, state.limit)  # Nothing is declared, so no step seems to declare it.
        if firsts[0][1] > PRIORITY_FIRST:
            ((_, head),) = self._storage.scan(t.LIMIT_QUEUE, limit, bytes((firsts[0][1],)), limit=1)
            if head.weight and state.limit.has_rate:
                self._requeue(limit, head, use, PRIORITY_FIRST, PROMOTED_KEY)
        if len(firsts) < 2:
            return
        _, priority = min(firsts[1:])
        for place, waiter in list(self._storage.scan(t.LIMIT_QUEUE, limit, bytes((priority,)), count)):
            if place[0] == priority:
                to, key = (
                    (firsts[0][1], PROMOTED_KEY) if waiter.counts and state.limit.has_rate else (PRIORITY_RESUMED, "")
                )
                self._requeue(limit, waiter, use, to, key)

    def _requeue(self, limit: bytes, waiter: Waiter, use: Use, priority: int, key: str) -> None:
        again = TakeLimit(
            id=limit,
            requester=waiter.id,
            use=use,
            priority=priority,
            key=key,
            counts=waiter.counts,
            step=waiter.step,
            weight=waiter.weight,
            hold=waiter.hold,
        )
        with suppress(NotLeader):  # The waiter stays where it is, and the next leader promotes it.
            self._processor.submit_pair(LeaveLimit(limit, waiter.id, waiter.step), again)

    def _scan_page(self, start: bytes) -> None:
        self._scan = None
        if not self._processor.is_leading:
            return
        self._book = read_rules(self._storage, self._book)
        rows = list(self._storage.scan(t.LIMITS, b"", start, LIMITS_PER_PAGE))
        for limit, state in rows:
            if (change := self._change(limit, state)) is not None:
                self._processor.submit(change)
        if len(rows) == LIMITS_PER_PAGE:
            self._scan = asyncio.get_running_loop().call_soon(self._scan_page, rows[-1][0] + b"\x00")

    def _change(self, limit: bytes, state: LimitState) -> ChangeLimit | None:
        """Return the command that brings a limit's row up to date, or None if it is up to date."""
        if self._book is not None:
            current = with_current_rule(self._book, self._storage, limit, state)
            return None if current is state else ChangeLimit(limit, current.version, current.rule, current.declared)
        # Without rules in the tables, a step may have declared the numbers that the catalog does not know.
        book = self._flows().book
        use = book.use(state.name, NO_LIMIT if book.is_own_name(state.name) else state.declared)
        if (use.declared, use.rule) == (state.declared, state.rule):
            return None
        return ChangeLimit(limit, book.version, use.rule, use.declared)
