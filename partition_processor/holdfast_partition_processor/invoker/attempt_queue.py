"""The attempts that wait for a slot. One that expires or comes under other limits before it is sent is withdrawn."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from itertools import islice

from holdfast_partition_processor.invoker.attempt import QUEUED, WAITING, Attempt
from holdfast_partition_processor.invoker.crowding import Line
from holdfast_partition_processor.invoker.host import InvokerHost
from holdfast_partition_processor.machine.invocation.lifecycle import EXPIRED
from holdfast_partition_processor.model.command import AttemptFailed, FromInvoker, GiveUp, WithdrawAttempt

WITHDRAWN_AT_ONCE = 1_024
"""Most attempts withdrawn in one turn of the event loop, because they have expired or come under a new limit."""


class AttemptQueue:
    """``attempts`` are all that are not over. ``withdraw`` abandons an attempt for a reason, and submits a command."""

    def __init__(
        self,
        host: InvokerHost,
        attempts: Mapping[bytes, Attempt],
        has_slot: Callable[[], bool],
        begin: Callable[[Attempt], None],
        withdraw: Callable[[Attempt, str, FromInvoker], None],
    ) -> None:
        self.line = Line()
        """Attempts in phase QUEUED, or over meanwhile."""
        self._host = host
        self._attempts = attempts
        self._has_slot = has_slot
        self._begin = begin
        self._withdraw = withdraw
        self._is_advancing = False

    def advance(self) -> None:
        """Begin as many attempts as there are slots for. One that fails at once calls this again, without recursion."""
        if self._is_advancing:
            return
        self._is_advancing = True
        withdrawn = 0
        try:
            while self.line and self._has_slot():
                attempt = self.line.take()
                if self._attempts.get(attempt.invocation.id) is not attempt:
                    continue
                if not (self.expire(attempt) or self._requeue(attempt)):
                    self._begin(attempt)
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
