"""The part of `renewals` that a node's partitions share: who is queued under each rate, and which invitations wait."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.queue.move_budget import Done, MoveBudget
from holdfast_proto.sessions.session import Session

ANSWER_DELAY_SECONDS_MAX = 0.5
"""An app keeps the capacity that it has offered for this long, and invites no more of that service meanwhile."""

Withdraw = Callable[[Attempt, Done | None], None]
"""Returns an attempt to the queues of its limits, and calls its second argument when that is applied."""


class Invitation(NamedTuple):
    session: Session | None  # None for an attempt that was not invited.
    service: str

    @property
    def open_session(self) -> Session | None:
        """The session, if it still takes attempts."""
        session = self.session
        return session if session is not None and session.has_capacity and not session.peer_is_draining else None


class GrantHolders:
    def __init__(self, budget: MoveBudget) -> None:
        self._budget = budget
        self._queued: dict[bytes, dict[Attempt, Withdraw]] = {}  # By the id of a limit. None is empty.
        self._leaving: dict[Attempt, Withdraw] = {}  # Those that wait for the budget to be withdrawn.
        self._turns = Counter[Invitation]()  # No count is 0.
        self._answers: dict[Invitation, tuple[list[Callable[[], None]], asyncio.TimerHandle]] = {}

    # ------------------------------------------------------------ queued attempts

    def add(self, attempt: Attempt, withdraw: Withdraw) -> None:
        if not attempt.follows_loss:  # Otherwise it may be running.
            for limit in _limits_of(attempt):
                self._queued.setdefault(limit, {})[attempt] = withdraw

    def discard(self, attempt: Attempt) -> None:
        self._leaving.pop(attempt, None)
        for limit in _limits_of(attempt):
            if self._queued.get(limit, {}).pop(attempt, None) is not None and not self._queued[limit]:
                del self._queued[limit]

    def withdraw_all(self, limit: bytes) -> None:
        """Withdraw the attempts that are queued with a grant of this limit, the oldest first."""
        if queued := self._queued.pop(limit, None):
            self._leaving.update(sorted(queued.items(), key=lambda each: each[0].invocation.ready_ms))
            self._budget.request(self._withdraw_some)

    def _withdraw_some(self, allowance: int, done: Done) -> None:
        batch = list(islice(self._leaving.items(), allowance))
        for attempt, withdraw in batch:
            if attempt in self._leaving:  # Its invoker may have closed meanwhile.
                withdraw(attempt, done if attempt is batch[-1][0] else None)
        if not batch:
            done()
        if self._leaving:
            self._budget.request(self._withdraw_some)

    # ------------------------------------------------------------ invitations

    def hold(self, invitation: Invitation) -> None:
        """Delay the answer to an invitation until `release`, because an attempt that it counts is not sent yet."""
        self._turns[invitation] += 1

    def release(self, invitation: Invitation) -> None:
        self._turns[invitation] -= 1
        if not self._turns[invitation]:
            del self._turns[invitation]
            self._send_answers(invitation)

    def answer(self, invitation: Invitation, send: Callable[[], None]) -> None:
        """Call ``send`` once nothing holds the invitation. The answers for one service keep their order."""
        if invitation in self._answers:
            self._answers[invitation][0].append(send)
        elif invitation in self._turns:
            timer = asyncio.get_running_loop().call_later(ANSWER_DELAY_SECONDS_MAX, self._send_answers, invitation)
            self._answers[invitation] = [send], timer
        else:
            send()

    def _send_answers(self, invitation: Invitation) -> None:
        if invitation in self._answers:
            answers, timer = self._answers.pop(invitation)
            timer.cancel()
            for send in answers:
                send()


def _limits_of(attempt: Attempt) -> list[bytes]:
    reservation = attempt.invocation.reservation
    return [] if reservation is None else [grant.limit for grant in reservation.grants if grant.at_ms]
