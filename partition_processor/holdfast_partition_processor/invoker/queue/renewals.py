"""Asks the rates again before an attempt is sent that has waited long since their grants; see `limits.reservations`.

The attempt keeps its *turn* meanwhile: its slot, and the invitation of its app. Otherwise other work would take the
place, and its new grant would grow old too::

    its turn comes ── RenewGrants ─┬─ renewed ──▶ it is sent
                                   └─ refused ──▶ it is withdrawn, like all attempts that are queued under that limit

Those others must not pass it, and their refunds usually let it start after all. So its turn lasts a little longer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.queue.grant_holders import GrantHolders, Invitation
from holdfast_partition_processor.invoker.queue.slots import Slots
from holdfast_partition_processor.model.action import RenewalDecided
from holdfast_partition_processor.model.command import RenewGrants
from holdfast_partition_processor.model.limits.flow import GRANT_VALID_MS
from holdfast_proto.sessions.session import Session

RENEWALS_MAX = 2
"""One when its turn comes, and one if it has then waited for a connection. A slow connection must not stop it."""
KEPT_ROUND_TRIPS, KEPT_SECONDS_MIN, KEPT_SECONDS_MAX = 3, 0.02, 1.0
"""How long a turn outlasts a refusal. A withdrawal, the refunds and a new grant each take one renewal's time."""


@dataclass(slots=True)
class _Turn:
    attempt: Attempt
    invitation: Invitation
    since: float
    refused_by: bytes = b""


class Renewals:
    """The renewals of one partition's leader. ``open`` continues with an attempt that has a slot, and ``withdraw``
    returns one to the queues of its limits."""

    def __init__(
        self,
        holders: GrantHolders,
        slots: Slots,
        now_ms: Callable[[], int],
        submit: Callable[[RenewGrants], None],
        open: Callable[[Attempt, Session | None], None],
        start: Callable[[Attempt, Session | None], None],
        withdraw: Callable[[Attempt], None],
        on_free_slot: Callable[[], None],
    ) -> None:
        self._holders = holders
        self._slots = slots
        self._now_ms = now_ms
        self._submit = submit
        self._open = open
        self._start = start
        self._withdraw = withdraw
        self._on_free_slot = on_free_slot
        self._loop = asyncio.get_running_loop()
        self._asking: dict[bytes, _Turn] = {}  # By invocation id, like `_kept`.
        self._kept: dict[bytes, _Turn] = {}  # At most one for each limit. Each has a slot, but no attempt any more.

    def is_due(self, attempt: Attempt) -> bool:
        """Return whether the attempt's grants are too old for it to be sent."""
        reservation = attempt.invocation.reservation
        if reservation is None or not reservation.granted_ms or attempt.renewals >= RENEWALS_MAX:
            return False
        return self._now_ms() - (attempt.granted_ms or reservation.granted_ms) > GRANT_VALID_MS

    def ask(self, attempt: Attempt, inviter: Session | None) -> None:
        """Begin the renewal for an attempt that has a slot and no stream."""
        row = attempt.invocation
        attempt.begin_renewal()
        turn = self._asking[row.id] = _Turn(attempt, Invitation(inviter, row.target.service), self._loop.time())
        self._holders.hold(turn.invitation)
        self._submit(RenewGrants(row.id, row.attempt, row.incarnation))

    def decided(self, action: RenewalDecided) -> None:
        turn = self._asking.get(action.id)
        if turn is None or turn.attempt.invocation.attempt != action.attempt:
            return
        if not action.refused_by:
            del self._asking[action.id]
            turn.attempt.date_grants(self._now_ms())
            self._open(turn.attempt, turn.invitation.open_session)
            self._holders.release(turn.invitation)
            return
        self._holders.hold(turn.invitation)  # Again, because the withdrawal calls `forget`.
        self._withdraw(turn.attempt)
        self._holders.withdraw_all(action.refused_by)
        if action.id in self._kept or any(each.refused_by == action.refused_by for each in self._kept.values()):
            self._holders.release(turn.invitation)
            self._loop.call_soon(self._on_free_slot)
        else:
            self._keep(turn, action.refused_by)

    def _keep(self, turn: _Turn, refused_by: bytes) -> None:
        turn.refused_by = refused_by
        self._kept[turn.attempt.invocation.id] = turn
        self._slots.take(turn.invitation.service)
        seconds = KEPT_SECONDS_MIN + KEPT_ROUND_TRIPS * (self._loop.time() - turn.since)
        self._loop.call_later(min(seconds, KEPT_SECONDS_MAX), partial(self._give_up, turn))

    def _give_up(self, turn: _Turn) -> None:
        if self._kept.get(turn.attempt.invocation.id) is turn:
            del self._kept[turn.attempt.invocation.id]
            self._slots.release(turn.invitation.service)
            self._holders.release(turn.invitation)
            self._on_free_slot()

    def has_turn(self, attempt: Attempt) -> bool:
        return attempt.invocation.id in self._kept

    def use_turn(self, attempt: Attempt) -> None:
        """Start the new attempt of an invocation whose turn was kept."""
        turn = self._kept.pop(attempt.invocation.id)
        self._slots.release(turn.invitation.service)
        self._start(attempt, turn.invitation.open_session)
        self._holders.release(turn.invitation)

    def forget(self, attempt: Attempt) -> bool:
        """Return whether an attempt that is abandoned was waiting for its renewal."""
        turn = self._asking.pop(attempt.invocation.id, None)
        if turn is not None:
            self._holders.release(turn.invitation)
        return turn is not None
