"""Exchanges frames with the apps of the attempts that are in the phase OPEN.

What an app sends is validated here, and goes to the `recorder`. What the log has stored or decided goes to the app.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from holdfast_partition_processor.endpoints.http.stream import TOO_LARGE
from holdfast_partition_processor.invoker.attempt import attempt_failure
from holdfast_partition_processor.invoker.attempt.attempt import OPEN, RETURNING, WAITING, Attempt
from holdfast_partition_processor.invoker.attempt.attempt_failure import THROTTLED, Failed, FrameRefused
from holdfast_partition_processor.invoker.attempt.attempt_opening import Opener
from holdfast_partition_processor.invoker.attempt.attempt_stream import AttemptStream, InSession
from holdfast_partition_processor.invoker.attempt.continuations import Continuations
from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.invoker.attempt.inactivity import InactivityMonitor
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.attempt.request_hold import RequestHold
from holdfast_partition_processor.invoker.failures import crash_blame, refusals
from holdfast_partition_processor.invoker.failures.failure_policy import FailurePolicy
from holdfast_partition_processor.invoker.failures.step_retries import OpenRetries, StepRetries
from holdfast_partition_processor.invoker.hand_backs import HandBacks
from holdfast_partition_processor.invoker.queue.send_budget import SendBudget
from holdfast_partition_processor.invoker.recorder import Recorder
from holdfast_partition_processor.invoker.roster import Roster
from holdfast_partition_processor.invoker.submissions import Submissions
from holdfast_partition_processor.invoker.takeover.left_thread_watch import LeftThreadWatches
from holdfast_partition_processor.invoker.takeover.takeover import Takeover
from holdfast_partition_processor.invoker.takeover.thread_watch import DetachedStops, ThreadWatches
from holdfast_partition_processor.model.action import StepAdmitted, StepStartDecided
from holdfast_partition_processor.model.command import Failure, FindQueuedCall
from holdfast_partition_processor.model.invocation import OWN_PROTOCOL
from holdfast_partition_processor.model.telemetry.counts import AttemptCounts, FailureClass
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.endings import CRASH_CODES
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.notation.text import one_line
from holdfast_proto.sessions.session import UNCOUNTED_BYTES_MAX, FrameTooLarge

_HALF_CLOSE = encode_frame(MessageType.HALF_CLOSE, b"")
_PAUSE = encode_frame(MessageType.HALF_CLOSE, ep.HalfClose(pauses=True).SerializeToString())
_BARRIER = encode_frame(MessageType.BARRIER, b"")
_END_FRAME, _OUTPUT_STORED = encode_frame(MessageType.END, b""), encode_frame(MessageType.OUTPUT_STORED, b"")
REASON_CHARACTERS_MAX = 200
THROTTLED_MS_MIN, THROTTLED_MS_MAX = 250, 10_000
"""The pause after a platform has throttled an app. If it asks for a longer one, the invocation backs off instead."""


class Exchange:
    """The open attempts of one invoker. It is the `RetryOwner` of their failed steps."""

    def __init__(
        self,
        *,
        host: InvokerHost,
        options: InvokerOptions,
        counts: AttemptCounts,
        sends: SendBudget,
        opener: Opener,
        policy: FailurePolicy,
        retries: OpenRetries,
        roster: Roster,
        submissions: Submissions,
        recorder: Recorder,
        hand_backs: HandBacks,
        takeover: Takeover,
        stops: DetachedStops,
        threads: ThreadWatches,
        left_threads: LeftThreadWatches,
        hold: RequestHold,
        on_tick: Callable[[], None],
    ) -> None:
        self.unreachable: set[str] = set()
        """The services whose endpoint was lost and has sent nothing since."""
        self._host = host
        self._options = options
        self._counts = counts
        self._sends = sends
        self._opener = opener
        self._policy = policy
        self._retries = retries
        self._roster = roster
        self._submissions = submissions
        self._recorder = recorder
        self._hand_backs = hand_backs
        self._takeover = takeover
        self._stops = stops
        self._threads = threads
        self._left_threads = left_threads
        self._loop = asyncio.get_running_loop()
        self._continuations = Continuations(host, opener, sends, hold, retries.close)
        self.inactivity = InactivityMonitor(
            attempts=roster.active,
            tick_seconds=options.tick_seconds,
            half_close=self.half_close,
            fail=lambda attempt, failed: recorder.fail(attempt, FailureClass.SILENCE, failed),
            find_queued_call=self._find_queued_call,
            on_tick=on_tick,
        )

    def close(self) -> None:
        self.inactivity.close()

    def _find_queued_call(self, attempt: Attempt) -> None:
        row = attempt.invocation
        self._submissions.put(FindQueuedCall(row.id, row.id, row.attempt))

    # ------------------------------------------------------------ to the app

    def send(self, attempt: Attempt, frames: bytes, has_items: bool = False) -> None:
        """Send frames on the attempt's stream. If one is too large for the endpoint, pause the invocation."""
        assert attempt.reader is not None
        if attempt.reader.reads_lists and not has_items:
            self._opener.list_items.send(attempt, frames, partial(self.send, has_items=True))
            return
        assert attempt.stream is not None
        try:
            attempt.stream.wire.send(frames)
        except FrameTooLarge as error:
            advice = "resume the invocation on an app that accepts that"
            problem = Failure(413, f"the journal can't be sent to the endpoint: {error}; {advice}")
            self._recorder.fail(attempt, FailureClass.PROTOCOL, attempt_failure.from_large_request(problem))
            return
        if len(frames) > UNCOUNTED_BYTES_MAX:
            self._sends.charge(attempt, len(frames))

    def _deliver(self, attempt: Attempt, frames: bytes) -> None:
        """Send what the attempt's stream has returned. If that is nothing, a further request may be due."""
        if frames:
            self.send(attempt, frames)
        else:
            self._continuations.check(attempt)

    def half_close(self, attempt: Attempt) -> None:
        """Ask the endpoint to suspend as soon as it must wait."""
        if attempt.phase is not OPEN or attempt.half_closed:
            return
        attempt.half_close(self.inactivity.now_ms)
        self.send(attempt, _PAUSE if attempt.must_suspend else _HALF_CLOSE)

    def require_suspension(self, attempt: Attempt, wanted: bool) -> None:
        """Have the attempt suspend at its next wait, or withdraw that request. It need not be open yet."""
        has_changed = attempt.must_suspend != wanted
        attempt.require_suspension(wanted)
        if has_changed and attempt.phase is OPEN and attempt.half_closed:
            self.send(attempt, _PAUSE if wanted else _HALF_CLOSE)
        elif wanted:
            self.half_close(attempt)
        self._retries.advance(attempt)

    def notify(self, attempt: Attempt, notifications: bytes) -> None:
        """Send new entries of its journal to an open attempt that still has its stream."""
        # Notifications are sent after the half-close too: a running step keeps the attempt from suspending, and a
        # cancellation must reach it. They must not postpone the abort timeout, though.
        attempt.record_activity(None if attempt.half_closed else self.inactivity.now_ms)
        assert attempt.reader is not None
        assert attempt.stream is not None
        if frames := attempt.reader.forward(attempt.stream.notifications(notifications)):
            self.send(attempt, frames)
        else:
            self._continuations.check(attempt)

    def grant(self, attempt: Attempt, stream: AttemptStream, action: StepAdmitted) -> None:
        """Let a step start under its limits, unless the stream that has asked for that has ended meanwhile."""
        if attempt.phase is OPEN and attempt.stream is stream:
            attempt.record_activity(None)
            self._deliver(attempt, stream.grant_permit(action.step, action.valid_ms, action.delay_ms))

    def answer_start(self, attempt: Attempt, action: StepStartDecided) -> None:
        assert attempt.stream is not None
        attempt.record_activity(None)
        self._deliver(attempt, attempt.stream.answer_start(action))

    def acknowledge(self, attempt: Attempt, size: int) -> None:
        """Tell the app that frames of this size are stored, and continue whatever has waited for that."""
        stream, acks = attempt.stream, attempt.record_stored(size, self.inactivity.now_ms)
        if attempt.has_taken_offer and attempt.stored_bytes == attempt.submitted_bytes:
            self._confirm_output(attempt)
            return
        if stream is None:
            if attempt.phase is RETURNING:
                self._loop.call_soon(self._hand_backs.queue_again, attempt)
            return
        if self._retries and (retries := self._retries.get(attempt)) is not None:
            stream.wire.consumed(retries.credit_for(size))
            if acks:  # They go ahead of a retry, which would keep an app that waits at a barrier from suspending.
                self.send(attempt, acks)
                acks = b""
            retries.advance()
        else:
            stream.wire.consumed(size)
        if stream.is_parked:
            self._continuations.check(attempt)
        if acks and attempt.stream is not None:
            self.send(attempt, acks)

    def _confirm_output(self, attempt: Attempt) -> None:
        """Let the app drop the result and the slot of a job whose offered output has been applied."""
        row, resolved = attempt.invocation, attempt.resolved
        assert resolved is not None
        if not (attempt.sent_end and self._stops.is_over(row)):
            return  # The output was refused, which ends the attempt in another way.
        if (stream := attempt.detach_stream()) is None:
            self._stops.ended(resolved.deployment.address, row)
        else:
            assert isinstance(stream, InSession), "no other stream takes offers"
            stream.wire.finish(b"", _OUTPUT_STORED)
            if stream.session is not None:
                self._stops.confirmed(resolved.deployment.address, row, stream.session)
                self._takeover.ask_app(resolved.deployment)  # An earlier leader's confirmations may have been lost.
        attempt.confirm_offer()
        self._roster.finish(attempt)

    # ------------------------------------------------------------ from the app

    def on_received(self, attempt: Attempt, data: bytes) -> None:
        """Validate and propose the frames of one flush, and fail the attempt if they report an error."""
        if attempt.phase is not OPEN:
            return  # The last command waits for the log; the credit is returned when the log accepts it.
        reader = attempt.reader
        assert reader is not None
        if self.unreachable:
            self.unreachable.discard(attempt.invocation.target.service)
        try:
            received = reader.read(data)
            retries = self._retries.get(attempt)
            if retries is None and received.has_step_report:
                retries = self._retries[attempt] = StepRetries(self, self._policy, attempt)
            if retries is not None:
                retries.read(received)
        except FrameRefused as refused:
            self._recorder.fail_refused(attempt, refused.failed, refusals.frame_types(data))
            return
        is_alive = received.stored or not attempt.must_suspend  # Heartbeats must not delay a pause forever.
        attempt.record_activity(self.inactivity.now_ms if is_alive else None)
        if received.has_heartbeat:
            now_ms = self._counts.of(attempt.invocation.target).heartbeat_ms = self._host.now_ms()
            reader.date_heartbeat(now_ms)
        if received.control_bytes and attempt.stream is not None:
            attempt.stream.wire.consumed(received.control_bytes)
            if received.granted:
                attempt.stream.wire.granted(received.granted)
        if received.stored or received.logged:
            received.size += len(data) - received.control_bytes
            if received.running_threads or received.has_left_thread:
                process = None if attempt.stream is None else attempt.stream.process  # Storing may end the stream.
                self._left_threads.remember(process)
                self._recorder.store(attempt, received)
                for step in received.running_threads:
                    self._threads.watch(process, attempt.invocation, step)
            else:
                self._recorder.store(attempt, received)
            if attempt.phase is not OPEN:
                return  # That was the attempt's last command, or leadership is lost.
        if received.has_barrier:
            if attempt.held is not None:
                self._recorder.release_run(attempt)
                if attempt.phase is not OPEN:
                    return
            received.answers += attempt.acknowledge_when_stored(_BARRIER)
        if received.answers and attempt.stream is not None:
            self.send(attempt, received.answers)
        if received.fetch is not None and not received.ended:
            self._send_page(attempt, received.fetch)
        if received.parks and reader.invalid_limit is None:
            self._continuations.park(attempt)
        if received.error is not None:
            failed = attempt_failure.from_error(received.error, over_http=attempt.protocol != OWN_PROTOCOL)
            self._recorder.fail(attempt, FailureClass.HANDLER, failed)
        elif received.reset is not None:
            self._recorder.fail(attempt, FailureClass.ENDPOINT, attempt_failure.from_reset(received.reset))
        elif received.hand_back is not None and (received.hand_back.all_state or received.hand_back.state_names):
            self._hand_backs.restart_with_state(attempt, received.hand_back)
        elif received.hand_back is not None:
            reason = one_line(received.hand_back.reason, REASON_CHARACTERS_MAX) or "it is full"
            self._hand_backs.take_back(attempt, reason)
        elif reader.invalid_limit is not None and (received.parks or not reader.stream.defers_input):
            self._recorder.fail(attempt, FailureClass.HANDLER, attempt_failure.from_invalid_limit(reader.invalid_limit))
        elif retries is not None:
            retries.advance()
        elif received.offer is not None:
            self._consider_offer(attempt, received.offer)

    def _consider_offer(self, attempt: Attempt, output: bytes) -> None:
        """Submit a task's output right behind its step's result, unless the app would first hear of something else.

        These are the commands that it would send after the acknowledgement, so the log is the same either way."""
        if not (attempt.must_suspend or self._submissions.blocked) and self._host.is_undisturbed(attempt.invocation.id):
            attempt.take_offer()
            self.on_received(attempt, encode_frame(MessageType.OUTPUT, output) + _END_FRAME)

    def _send_page(self, attempt: Attempt, request: ep.FetchState) -> None:
        """Answer FetchState, unless that costs too much. The app does not wait for it, and reads lazily without it."""
        if attempt.phase is not OPEN or attempt.stream is None or self._opener.state_reads.is_exhausted:
            return
        if attempt.page_bytes < self._options.journal_bytes_max:  # That also bounds the results of lazy reads.
            page = self._opener.selector.page(attempt.invocation.target, request)
            attempt.count_page(len(page))
            self.send(attempt, page)

    def on_lost(
        self, attempt: Attempt, code: int, message: str, delay_ms: int | None, together: bool, declined: bool
    ) -> None:
        """Fail the attempt, because its session or connection failed, could not be opened, or violated flow control."""
        session, stream = attempt.session, attempt.detach_stream()
        if attempt.phase not in (WAITING, OPEN):
            return
        if declined and code == THROTTLED and attempt.is_untouched and (delay_ms or 0) <= THROTTLED_MS_MAX:
            reason = f"it is throttled: {one_line(message, REASON_CHARACTERS_MAX)}"
            self._hand_backs.take_back(attempt, reason, max(delay_ms or 0, THROTTLED_MS_MIN) / 1000)
            return
        failure, was_open = Failure(code, message), attempt.phase is OPEN
        if declined:
            failed = attempt_failure.from_decline(failure, delay_ms)
            if was_open and stream is not None and not failed.may_hide_crash:
                self._recorder.withdraw_starts(attempt, stream.allowed_starts())
                if attempt.phase is not OPEN:
                    return  # Storing the command has ended the attempt.
        elif code == TOO_LARGE:
            failed = attempt_failure.from_large_request(failure)
        else:
            self.unreachable.add(attempt.invocation.target.service)
            failed = Failed(
                failure,
                delay_ms=delay_ms,
                reached=was_open,
                together=was_open and together,
                detached=session is not None,
            )
            is_crash = stream is not None and stream.isolates_suspects and code in CRASH_CODES
            if is_crash and attempt.reader is not None:
                failed = crash_blame.as_crash(failed, attempt.reader)
        self._recorder.fail(attempt, FailureClass.CONNECTION, failed, lost=session)

    # ------------------------------------------------------------ RetryOwner

    def fail_in_step(self, attempt: Attempt, failed: Failed) -> None:
        self._recorder.fail_in_step(attempt, failed)

    def continue_parked(self, attempt: Attempt) -> None:
        assert attempt.stream is not None
        self._deliver(attempt, attempt.stream.notifications(b""))
