"""The attempts that wait for a slot. One that expires or comes under other limits before it is sent is withdrawn."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from itertools import islice

from holdfast_partition_processor.invoker.attempt import QUEUED, WAITING, Attempt
from holdfast_partition_processor.invoker.host import InvokerHost
from holdfast_partition_processor.machine.invocation.lifecycle import EXPIRED
from holdfast_partition_processor.model.command import AttemptFailed, FromInvoker, GiveUp, WithdrawAttempt
from holdfast_partition_processor.model.flow import LOW_PRIORITY_INTERVAL, PRIORITY_DEFAULT

WITHDRAWN_AT_ONCE = 1_024
"""Most attempts withdrawn in one loop iteration because they have expired or come under a new limit."""


class AttemptQueue:
    """Starts queued attempts when slots become free.

    ``attempts`` has all unfinished attempts. ``withdraw`` abandons an attempt for a reason, and submits a command.
    """

    def __init__(
        self,
        host: InvokerHost,
        attempts: Mapping[bytes, Attempt],
        has_slot: Callable[[], bool],
        start: Callable[[Attempt], None],
        withdraw: Callable[[Attempt, str, FromInvoker], None],
    ) -> None:
        self.waiting = FairQueue()
        """The attempts in phase QUEUED. Those that were abandoned meanwhile are skipped when they are next."""
        self._host = host
        self._attempts = attempts
        self._has_slot = has_slot
        self._start = start
        self._withdraw = withdraw
        self._is_advancing = False

    def advance(self) -> None:
        """Start as many attempts as there are slots. One that fails immediately calls this again, which does not
        recurse.
        """
        if self._is_advancing:
            return
        self._is_advancing = True
        withdrawn = 0
        try:
            while self.waiting and self._has_slot():
                attempt = self.waiting.take()
                if self._attempts.get(attempt.invocation.id) is not attempt:
                    continue
                if not (self.expire(attempt) or self._requeue(attempt)):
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
        if not row.may_expire or self._host.now_ms() < row.expiry_ms:
            return False
        failed = AttemptFailed(row.id, row.attempt, EXPIRED, GiveUp(), incarnation=row.incarnation, reached=False)
        self._withdraw(attempt, "the invocation has expired", failed)
        return True

    def expire_unsent(self) -> None:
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


class FairQueue:
    """Attempts that wait for a slot. Services are served round robin, so the backlog of one delays no other.

    Within a service, the order is that of a limit's queue. Attempts whose steps wait for permits hold their slots, so
    priority and fairness would otherwise be lost in this queue.
    """

    __slots__ = ("_services",)

    def __init__(self) -> None:
        self._services: dict[str, _ServiceQueue] = {}  # By service, in round-robin order. None is empty.

    def __bool__(self) -> bool:
        return bool(self._services)

    def add(self, attempt: Attempt) -> None:
        service = attempt.invocation.target.service
        if service not in self._services:
            self._services[service] = _ServiceQueue()
        self._services[service].add(attempt)

    def take(self) -> Attempt:
        """Remove and return the next attempt. The queue must not be empty."""
        service = next(iter(self._services))
        waiting = self._services.pop(service)
        attempt = waiting.take()
        if waiting.queues:
            self._services[service] = waiting
        return attempt

    def clear(self) -> None:
        self._services.clear()


class _ServiceQueue:
    """Orders attempts by priority, and round robin between fairness keys. Lower priorities get a share."""

    __slots__ = ("_taken", "queues")

    def __init__(self) -> None:
        self.queues: dict[int, OrderedDict[str, deque[Attempt]]] = {}  # By priority and key. None is empty.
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
