"""Sends an attempt on its new stream, which takes it from the phase WAITING to OPEN, or finds that it must not be sent.

Much may have happened while the attempt waited for the stream. So this is where it is checked last: whether it is
overdue or paused, whether its app and the node have room for it, and whether its grants still hold.
"""

from __future__ import annotations

import asyncio
from functools import partial

from holdfast_partition_processor.invoker.attempt.attempt import ABORTED, Attempt
from holdfast_partition_processor.invoker.attempt.attempt_opening import Opener, frame_body
from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.invoker.attempt.pipeline import Pipelines
from holdfast_partition_processor.invoker.attempt.request_hold import RequestHold
from holdfast_partition_processor.invoker.connector import Connector
from holdfast_partition_processor.invoker.exchange import Exchange
from holdfast_partition_processor.invoker.followers import Followers
from holdfast_partition_processor.invoker.hand_backs import HandBacks
from holdfast_partition_processor.invoker.queue.app_capacity import AppCapacity, gate_key
from holdfast_partition_processor.invoker.queue.attempt_queue import AttemptQueue
from holdfast_partition_processor.invoker.queue.renewals import Renewals
from holdfast_partition_processor.invoker.queue.slots import Slots
from holdfast_partition_processor.invoker.roster import Roster
from holdfast_partition_processor.invoker.takeover.takeover import Takeover
from holdfast_partition_processor.invoker.takeover.thread_watch import DetachedStops
from holdfast_partition_processor.model.command import Deployment, HandlerType
from holdfast_partition_processor.model.invocation import OWN_PROTOCOL
from holdfast_partition_processor.model.telemetry.trace import Spans
from holdfast_proto.sessions.session import UNCOUNTED_BYTES_MAX

_EXCLUSIVE = HandlerType.EXCLUSIVE


class Dispatcher:
    """Decides on the new streams of one invoker's attempts."""

    def __init__(
        self,
        *,
        host: InvokerHost,
        spans: Spans | None,
        capacity: AppCapacity,
        slots: Slots,
        opener: Opener,
        roster: Roster,
        queue: AttemptQueue,
        renewals: Renewals,
        takeover: Takeover,
        stops: DetachedStops,
        connector: Connector,
        hand_backs: HandBacks,
        exchange: Exchange,
        pipelines: Pipelines,
        followers: Followers,
        hold: RequestHold,
    ) -> None:
        self._host = host
        self._spans = spans
        self._capacity = capacity
        self._slots = slots
        self._opener = opener
        self._roster = roster
        self._queue = queue
        self._renewals = renewals
        self._takeover = takeover
        self._stops = stops
        self._connector = connector
        self._hand_backs = hand_backs
        self._exchange = exchange
        self._pipelines = pipelines
        self._followers = followers
        self._hold = hold
        self._sends = capacity.sends
        self._loop = asyncio.get_running_loop()

    def on_opened(self, attempt: Attempt) -> None:
        """Send Open, Start and the journal on the attempt's new stream."""
        invocation, resolved = attempt.invocation, attempt.resolved
        assert resolved is not None
        if invocation.flow is not None:
            if self._queue.needs_search(attempt):
                self._connector.ask_for_steps(attempt, resolved.deployment, "it is overdue")
                return
            if self._queue.expire(attempt):
                self._loop.call_soon(self._queue.advance)
                return
        is_paused = attempt.must_suspend or (attempt.is_inherited and self._host.is_stopped(invocation))
        if is_paused and self._hold_back(attempt, resolved.deployment):
            return
        if self._hold.is_on and resolved.deployment.is_request_response:
            self._hold.add(attempt, self._open_with_room)
            attempt.take_stream().wire.reset(ABORTED, attempt.shortage)
            return
        if reason := _needs_invitation(attempt):
            self._hand_backs.take_back(attempt, reason)
            return
        if invocation.journal_bytes > UNCOUNTED_BYTES_MAX and self._returns_to_closed_gate(attempt):
            return
        if self._sends.held_bytes and (reason := self._sends.shortage(attempt.route, invocation)):
            self._await_room(attempt, resolved.deployment, reason)
            return
        if invocation.extras is not None and self._renewals.is_due(attempt) and not attempt.steps_found:
            self._renew_with_stream(attempt, resolved.deployment)
            return
        opener = self._opener
        if opener.state_reads.is_exhausted and opener.has_large_state(invocation, resolved.settings):
            # The stream is released, because streams must be opened in the order of their ids.
            stream = attempt.take_stream()
            opener.state_reads.later(partial(self._connector.open, attempt))
            stream.wire.reset(ABORTED, "its state is read later")
            return
        journal = attempt.journal
        if journal is None:
            journal = self._host.read_journal(invocation.id, attempt.known_entries)
            if journal is None:
                # The invocation was completed and purged by the entry whose actions are being carried out. The action
                # that aborts this attempt is among them.
                self._roster.abandon(attempt, ABORTED, "the invocation is over")
                return
        earlier_output = frame_body(journal, invocation.output_index) if invocation.output_index else None
        exchange = self._exchange
        attempt.open(exchange.inactivity.now_ms, journal, earlier_output, self._spans, self._host.committed_format())
        exchange.send(attempt, opener.frames(attempt, journal, opener.read_state(attempt, journal)))
        if (session := attempt.session) is not None:
            if attempt.follows_loss or attempt.is_cleared:
                self._stops.resumed(resolved.deployment, invocation, session, self._takeover.denials_of(attempt))
            else:
                self._stops.continued(invocation.id, session)
        if attempt.must_suspend or resolved.settings.inactivity_timeout_ms == 0:
            exchange.half_close(attempt)
        # A pipeline keeps its slot for many calls, which is unfair while other attempts wait for one.
        target = invocation.target
        if target.type is _EXCLUSIVE and not self._slots.competes(target.service, self._queue.waiting):
            self._pipelines.open(attempt, self._followers)

    def _hold_back(self, attempt: Attempt, deployment: Deployment) -> bool:
        """Take the new stream from a paused attempt, so that it begins no step. Return False if it has to be sent
        nevertheless, to adopt steps whose results would be lost."""
        row, session = attempt.invocation, attempt.session
        if attempt.steps_found:
            return False
        if attempt.follows_loss and session is None and row.has_reached_app and attempt.protocol == OWN_PROTOCOL:
            return False  # An app can't be asked for steps over HTTP.
        if attempt.follows_loss and session is not None:
            if attempt.steps_found is None:
                self._connector.ask_for_steps(attempt, deployment, "it is paused")
                return True
            self._stops.resumed(deployment, row, session)  # For the processes that have not answered.
        self._roster.withdraw_paused(attempt)
        self._loop.call_soon(self._queue.advance)
        return True

    def _returns_to_closed_gate(self, attempt: Attempt) -> bool:
        """Hand back an attempt whose app has become full while it waited for a connection, and return whether it has.

        Otherwise a whole backlog of large journals would be sent in vain, ahead of other handlers' calls."""
        gate = None if attempt.follows_loss or attempt.is_invited else self._capacity.find(gate_key(attempt))
        if gate is None or gate.closed_at <= attempt.started_at:
            return False
        self._hand_backs.take_back(attempt, gate.reason, pause_seconds=gate.probe_at - self._loop.time())
        return True

    def _await_room(self, attempt: Attempt, deployment: Deployment, reason: str) -> None:
        """Take the new stream from an attempt that `send_budget` does not admit.

        It returns to its queue unless a process may have its steps, because another process could invite it there."""
        session = attempt.session
        if not attempt.follows_loss:
            self._hand_backs.take_back(attempt, reason)
        elif session is not None and attempt.steps_found is None:
            self._connector.ask_for_steps(attempt, deployment, reason)
        elif session is not None and not attempt.was_begun:
            self._stops.resumed(deployment, attempt.invocation, session)  # For the processes that have not answered.
            self._hand_backs.take_back(attempt, reason)
        else:
            route, stream = attempt.route, attempt.take_stream()
            attempt.await_room(reason)
            self._sends.later(route, attempt.invocation, partial(self._open_with_room, attempt))
            stream.wire.reset(ABORTED, reason)

    def _open_with_room(self, attempt: Attempt) -> None:
        attempt.await_room("")
        self._connector.open(attempt)

    def _renew_with_stream(self, attempt: Attempt, deployment: Deployment) -> None:
        """Take the new stream from an attempt whose grants are too old, unless it turns out to be running already."""
        if attempt.follows_loss and attempt.steps_found is None and attempt.session is not None:
            self._connector.ask_for_steps(attempt, deployment, "it has waited long")
            return
        stream = attempt.take_stream()
        self._renewals.ask(attempt, None)
        stream.wire.reset(ABORTED, "it has waited long")


def _needs_invitation(attempt: Attempt) -> str:
    """Return why the process of its new stream must invite it, or nothing. A frozen one could not hand it back."""
    session = None if attempt.stream is None else attempt.stream.session
    if session is None or attempt.is_invited or attempt.follows_loss:
        return ""
    if session.is_stalled:
        return "its process does not respond"
    if 0 < session.peer.concurrency < len(session.streams):
        return "all of its concurrency is in use"
    return "it has no free capacity" if session.peer_is_full and not session.peer_is_draining else ""
