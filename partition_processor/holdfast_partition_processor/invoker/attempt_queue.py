"""The invoker's queue of attempts that wait for a *slot*, one of the places for attempts that may run at once.

An attempt that expires or comes under other limits before it is sent is withdrawn.

A free slot goes to the waiting service that holds the fewest, so slow handlers can't crowd out fast ones. Within a
service, invocations that have already run go first. The others follow by priority and fairness key, because attempts
whose steps wait for permits hold their slots, and the order of the limit's queue would otherwise be lost here. Within
one priority and key, the calls of handlers and schedules go before new work from clients.

An *attempt* is one run of a handler, and a *permit* is the right to run under a limit. An invocation's ``flow`` has its
limits, expiry, priority and *fairness key*, such as a tenant's name; the keys are served round robin.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from itertools import islice

from holdfast_partition_processor.invoker.attempt import QUEUED, WAITING, Attempt
from holdfast_partition_processor.invoker.fair_queue import Backlog, FairQueue
from holdfast_partition_processor.invoker.host import InvokerHost
from holdfast_partition_processor.machine.invocation.lifecycle import EXPIRED
from holdfast_partition_processor.machine.invocation.stopping import deadline_failure
from holdfast_partition_processor.model.command import AttemptFailed, FromInvoker, GiveUp, InvokedBy, WithdrawAttempt
from holdfast_partition_processor.model.flow import PRIORITY_DEFAULT, PRIORITY_RESUMED
from holdfast_partition_processor.model.invocation import Invocation

WITHDRAWN_AT_ONCE = 1_024
"""Most attempts withdrawn in one loop iteration because they have expired or come under a new limit."""


class AttemptQueue:
    """Starts queued attempts when slots become free.

    ``attempts`` has all unfinished attempts, and ``slots_held`` the number of slots of each service. ``has_slot``
    returns whether a service may start an attempt. ``withdraw`` abandons an attempt and submits a command.
    """

    def __init__(
        self,
        host: InvokerHost,
        attempts: Mapping[bytes, Attempt],
        slots_held: Mapping[str, int],
        has_slot: Callable[[str], bool],
        start: Callable[[Attempt], None],
        withdraw: Callable[[Attempt, str, FromInvoker], None],
    ) -> None:
        self.waiting = dict[str, FairQueue[Attempt]]()
        """The attempts in phase QUEUED, by service in round-robin order. No queue is empty. Attempts that were
        abandoned meanwhile are skipped when they are next."""
        self.backlogs = defaultdict[str, Backlog](Backlog)
        """By service, the queued attempts that are new work from clients."""
        self.may_expire = False
        """Whether any attempt of this term has had an expiry or a deadline. Until then `expire_unsent` has no work."""
        self._slots_held = slots_held
        self._host = host
        self._attempts = attempts
        self._has_slot = has_slot
        self._start = start
        self._withdraw = withdraw
        self._is_advancing = False

    def add(self, attempt: Attempt) -> None:
        row = attempt.invocation
        service, position, is_new = row.target.service, _position(row), _is_new_work(row)
        if service not in self.waiting:
            self.waiting[service] = FairQueue()
        self.waiting[service].add(attempt, *position, preferred=not is_new)
        if is_new:
            self.backlogs[service].add(*position)

    def remove_from_backlog(self, attempt: Attempt) -> None:
        """Stop counting a queued attempt, because it starts or is abandoned."""
        row = attempt.invocation
        if _is_new_work(row):
            self.backlogs[row.target.service].remove(*_position(row))

    def advance(self) -> None:
        """Start as many attempts as there are slots. One that fails immediately calls this again, which does not
        recurse.
        """
        if self._is_advancing:
            return
        self._is_advancing = True
        withdrawn = 0
        try:
            while self.waiting and self._has_slot(service := min(self.waiting, key=self._slots_held.__getitem__)):
                queue = self.waiting.pop(service)
                attempt = queue.take()
                if queue:
                    self.waiting[service] = queue
                if self._attempts.get(attempt.invocation.id) is not attempt:
                    continue
                if not (self.expire(attempt) or self._requeue(attempt)):
                    self.remove_from_backlog(attempt)
                    self._start(attempt)
                elif (withdrawn := withdrawn + 1) == WITHDRAWN_AT_ONCE:
                    asyncio.get_running_loop().call_soon(self.advance)
                    break
        finally:
            self._is_advancing = False

    def expire(self, attempt: Attempt) -> bool:
        """End the invocation of an attempt that was not sent yet if it is too late to start, and return whether it is.

        The expiry timer can't do that, since only the invoker knows whether a running attempt was sent."""
        row = attempt.invocation
        if row.may_expire and self._host.now_ms() >= row.expiry_ms:
            failure = EXPIRED
        elif 0 < row.deadline_at_ms <= self._host.now_ms() and not row.has_reached_app:
            failure = deadline_failure(row)
        else:
            return False
        failed = AttemptFailed(row.id, row.attempt, failure, GiveUp(), incarnation=row.incarnation, reached=False)
        self._withdraw(attempt, "the invocation has expired", failed)
        return True

    def expire_unsent(self) -> None:
        """End the expired invocations whose attempts have not been sent yet, a bounded number at a time."""
        if not self.may_expire:
            return
        unsent = (each for each in list(self._attempts.values()) if each.phase in (QUEUED, WAITING))
        if list(islice(filter(self.expire, unsent), WITHDRAWN_AT_ONCE)):
            self.advance()

    def _requeue(self, attempt: Attempt) -> bool:
        """Withdraw a queued attempt if it has come under other limits while it waited, and return whether it has."""
        row = attempt.invocation
        if not self._host.has_other_limits(row):
            return False
        self._withdraw(attempt, "its limits have changed", WithdrawAttempt(row.id, row.attempt, row.incarnation))
        return True


def _position(row: Invocation) -> tuple[int, str]:
    """Return the priority and the fairness key by which an invocation is queued."""
    priority, key = (PRIORITY_DEFAULT, "") if row.flow is None else (row.flow.priority, row.flow.key)
    return PRIORITY_RESUMED if row.has_reached_app else priority, key


def _is_new_work(row: Invocation) -> bool:
    """Return whether this is the first attempt of an invocation that neither a handler nor a schedule has started."""
    return row.attempt <= 1 and row.commands <= 1 and row.by not in (InvokedBy.SERVICE, InvokedBy.SCHEDULE)
