"""Continues an attempt in a further request, for Holdfast's SDK in request-response mode.

Such an app receives nothing after its request, so it suspends whenever it waits. That does not work for a step under a
limit: a permit, and the position in its queue, belong to the attempt. The app therefore ends only its response::

    app                                  invoker
    StepLimit, HalfClose ──────────────▶ the attempt is parked: it stays open without a request
    replays, and runs the step ◀──────── a new request: the journal so far, and a StepLimit for each granted permit

A notification, a due retry or the answer to a StepStart continues a parked attempt too. To the log and the tables this
is one ordinary attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Protocol

from holdfast_partition_processor.invoker.attempt.attempt import OPEN, Attempt
from holdfast_partition_processor.invoker.attempt.attempt_opening import Opener
from holdfast_partition_processor.invoker.attempt.attempt_stream import RequestResponse
from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.invoker.attempt.request_hold import RequestHold
from holdfast_partition_processor.model.invocation import Invocation


class Budget(Protocol):
    """The operations of `queue.send_budget.SendBudget` that a further request needs."""

    def shortage(self, route: str, row: Invocation) -> str: ...
    def later(self, route: str, row: Invocation, send: Callable[[], None]) -> None: ...
    def charge(self, attempt: Attempt, size: int) -> None: ...


class Continuations:
    """Parks and continues the attempts of one partition. ``close_retries`` forgets an attempt's failed steps."""

    def __init__(
        self,
        host: InvokerHost,
        opener: Opener,
        sends: Budget,
        hold: RequestHold,
        close_retries: Callable[[Attempt], None],
    ) -> None:
        self._host = host
        self._opener = opener
        self._sends = sends
        self._hold = hold
        self._close_retries = close_retries

    def park(self, attempt: Attempt) -> None:
        """Finish the request of an attempt whose app waits for permits."""
        assert isinstance(attempt.stream, RequestResponse)
        attempt.stream.park()
        self.check(attempt)

    def check(self, attempt: Attempt) -> None:
        """Continue the attempt if it is ready. That is deferred, so that the tables are not ahead of the actions."""
        if _is_ready(attempt) and not attempt.shortage:
            asyncio.get_running_loop().call_soon(self._continue, attempt)

    def _continue(self, attempt: Attempt) -> None:
        attempt.await_room("")
        if not _is_ready(attempt):
            return
        stream = attempt.stream
        assert isinstance(stream, RequestResponse)
        # The next leader would count an at-most-once step that was allowed to start as begun.
        if self._hold.is_on and not stream.allowed_starts():
            self._hold.add(attempt, self._continue)
            return
        row = self._host.read_invocation(attempt.invocation.id)
        assert row is not None, "an invocation with an open attempt exists"
        assert attempt.resolved is not None
        if shortage := self._sends.shortage(address := attempt.resolved.deployment.address, row):
            attempt.await_room(shortage)
            self._sends.later(address, row, partial(self._continue, attempt))
            return
        journal = self._host.read_journal(row.id, row.journal_length)
        assert journal is not None, "the row and the journal are read together"
        self._close_retries(attempt)  # The app reports the steps that still back off again, as in a new attempt.
        attempt.restart_from(row)
        stream.start_request(attempt)
        state = self._opener.read_state(attempt, journal)
        frames = self._opener.frames(attempt, journal, state)
        stream.send_request(frames)
        self._sends.charge(attempt, len(frames))


def _is_ready(attempt: Attempt) -> bool:
    """Return whether a parked attempt has input, and all that its app has sent is in the journal."""
    stream = attempt.stream
    if not (isinstance(stream, RequestResponse) and stream.is_parked and stream.has_unsent):
        return False
    return attempt.phase is OPEN and attempt.held is None and attempt.stored_bytes == attempt.submitted_bytes
