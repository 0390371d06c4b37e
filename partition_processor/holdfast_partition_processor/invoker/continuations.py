"""Continues an attempt in a further request, for Holdfast's SDK in request-response mode.

Such an app receives nothing after its request, so it suspends whenever it waits. That does not work for a step under a
limit: a permit, and the position in its queue, belong to the attempt. The app therefore ends only its response::

    app                                  invoker
    StepLimit, HalfClose ──────────────▶ the attempt is parked: it stays open without a request
    replays, and runs the step ◀──────── a new request: the journal so far, and a StepLimit for each granted permit

A notification, a due retry or the answer to a StepStart continues a parked attempt too. To the log and the tables this
is one ordinary attempt.

An *attempt* is one run of a handler, and a *permit* is the right to run under a concurrency or rate limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.endpoints.http.stream import HttpStream
from holdfast_partition_processor.invoker.attempt import OPEN, Attempt
from holdfast_partition_processor.invoker.attempt_opening import Opener
from holdfast_partition_processor.invoker.host import InvokerHost
from holdfast_partition_processor.model.action import StepStartDecided
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.framing import MessageType, encode_frame


class Continuations:
    """Parks and continues the attempts of one partition. ``close_retries`` forgets an attempt's failed steps."""

    def __init__(self, host: InvokerHost, opener: Opener, close_retries: Callable[[Attempt], None]) -> None:
        self._host = host
        self._opener = opener
        self._close_retries = close_retries

    def park(self, attempt: Attempt) -> None:
        """Finish the request of an attempt whose app waits for permits."""
        assert attempt.request_response is not None
        assert attempt.stream is not None
        attempt.request_response.is_parked = True
        attempt.stream.close()
        self.check(attempt)

    def notify(self, attempt: Attempt) -> None:
        """Record that the attempt has input which its current request does not contain."""
        assert attempt.request_response is not None
        attempt.request_response.has_unsent = True
        self.check(attempt)

    def answer_start(self, attempt: Attempt, action: StepStartDecided) -> None:
        """Put the answer to a StepStart into the next request. It has no token: each request's app chooses another."""
        assert attempt.request_response is not None
        if attempt.request_response.start_tokens.get(action.step) == action.token:
            answer = ep.StepStart(step=action.step, refused=action.is_refused).SerializeToString()
            attempt.request_response.start_answers[action.step] = encode_frame(MessageType.STEP_START, answer)
            self.notify(attempt)

    def check(self, attempt: Attempt) -> None:
        """Continue the attempt if it is ready. That is deferred, so that the tables are not ahead of the actions."""
        if _is_ready(attempt):
            asyncio.get_running_loop().call_soon(self._continue, attempt)

    def _continue(self, attempt: Attempt) -> None:
        if not _is_ready(attempt):
            return
        request_response, previous, resolved = attempt.request_response, attempt.stream, attempt.resolved
        assert request_response is not None
        assert isinstance(previous, HttpStream)
        assert resolved is not None
        row = self._host.read_invocation(attempt.invocation.id)
        assert row is not None, "an invocation with an open attempt exists"
        journal = self._host.read_journal(row.id, row.journal_length)
        assert journal is not None, "the row and the journal are read together"
        request_response.is_parked = request_response.has_unsent = False
        self._close_retries(attempt)  # The app reports the steps that still back off again, as in a new attempt.
        attempt.invocation, attempt.known_entries = row, row.journal_length
        attempt.submitted_bytes = attempt.stored_bytes = attempt.non_journal_bytes = 0
        attempt.stream = stream = previous.successor(attempt)
        state = self._opener.read_state(row.target, resolved.settings)
        granted = [ep.StepLimit(step=step) for step, is_granted in request_response.permits.items() if is_granted]
        grants = b"".join(encode_frame(MessageType.STEP_LIMIT, each.SerializeToString()) for each in granted)
        starts = b"".join(request_response.start_answers.values())
        stream.is_repeatable = not starts
        stream.send(self._opener.frames(attempt, journal, state) + grants + starts)
        stream.connect()


def _is_ready(attempt: Attempt) -> bool:
    """Return whether a parked attempt has input, and all that its app has sent is in the journal."""
    request_response = attempt.request_response
    if request_response is None or not (request_response.is_parked and request_response.has_unsent):
        return False
    return attempt.phase is OPEN and attempt.held is None and attempt.stored_bytes == attempt.submitted_bytes
