"""The frames that an attempt sends, in the order in which the node must get them.

Commands that affect only this invocation are held briefly for the result of a step that starts with them, so that both
share one entry of the node's log; see `HeldCommands`.

Sending never ends the attempt, so a caller of `send_frames` can go on without a check. If the codec raises, that frame
and the later ones are dropped, and the codec's error replaces the attempt's last frame.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from threading import Lock
from typing import Protocol

import msgspec

from holdfast._handler.attempt.emitter import Emitter
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.payloads import AttemptPayloads
from holdfast._handler.capacity.capacity import Claimant
from holdfast._handler.diagnostics.failure import error_message
from holdfast._handler.journal.journal import Journal
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.results.result_format import Oversized
from holdfast.codec import CodecFailed
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame

END = encode_frame(MessageType.END, b"")
PARKED = encode_frame(MessageType.HALF_CLOSE, b"")
CREATION_LOCK = Lock()
"""Guards the creation of an attempt's emitter and progress sender, which steps in several threads may need at once."""


class AttemptSink(Protocol):
    """The destination of an attempt's frames: a session's stream, an HTTP response, or an offline replay."""

    @property
    def congested(self) -> bool:
        """Whether so much output is queued that the handler must not advance."""
        ...

    def send(self, frames: list[bytes]) -> None: ...

    def end(self, frames: list[bytes], last: bytes) -> None:
        """Send ``frames`` and then ``last``, which needs no flow-control credit. No frames may follow."""
        ...


class Sender(Claimant, Protocol):
    """What `Outgoing` needs from its attempt."""

    @property
    def is_traceless(self) -> bool: ...

    def codec_failed(self, error: CodecFailed) -> None:
        """Stop the attempt, and report the error."""
        ...


class Outgoing(msgspec.Struct, eq=False):
    """The way from one attempt to its node. Only `create_emitter` may be called from another thread."""

    _attempt: Sender | None  # None once it has ended
    sink: AttemptSink
    _environment: AttemptEnvironment
    _invocation: Invocation
    _journal: Journal
    _payloads: AttemptPayloads | None
    _held: list[bytes] = []  # commands that wait for the result of a step
    _deferred: list[bytes] | None = None  # later commands, which wait for the end of steps; see `left_steps`
    has_sent: bool = False
    """Whether the node has received anything to store."""
    emitter: Emitter | None = None
    """None until the first item, and once the steps are cut off."""
    codec_failure: pb.ErrorMessage | None = None

    # ---------------------------------------------------------------- commands

    def send_frames(self, frames: list[bytes]) -> None:
        """Send frames for the node to store, behind the log lines and the held commands."""
        attempt, capacity = self._attempt, self._environment.capacity
        if attempt is None:
            return
        if not self.has_sent:
            self.has_sent = True
        if capacity is not None and capacity.is_watching:
            capacity.changed(attempt)
        if self._held:
            frames = self._take_held() + frames
        if self._invocation.logged:
            frames = [self.take_log_lines(), *frames]
        if self._payloads is not None:
            if self.codec_failure is not None:
                return  # The journal would have a gap.
            try:
                frames = self._payloads.encode(frames)
            except CodecFailed as error:
                self.codec_failure = error_message(error)
                attempt.codec_failed(error)
                return
        self.sink.send(frames)

    def send_commands(self) -> None:
        """Send the journal's new commands, unless earlier ones are deferred."""
        if self._deferred is not None:
            self._deferred += self._journal.take_outgoing()
        elif self._journal.out:
            self.send_frames(self._journal.take_outgoing())

    def defer_commands(self, first: bytes) -> None:
        """Send the journal's new commands before this frame. It and all later ones wait for `send_deferred`."""
        frames = self._journal.take_outgoing()
        if self._deferred is not None:
            self._deferred += frames
            return
        index = next(index for index, frame in enumerate(frames) if frame is first)
        self._deferred = frames[index:]
        if index:
            self.send_frames(frames[:index])

    def send_deferred(self) -> None:
        frames, self._deferred = self._deferred, None
        if frames:
            self.send_frames(frames)

    def send_cleanup(self, frames: list[bytes]) -> None:
        """Like `send_frames`, for frames without values that are sent even after the codec has failed."""
        if self.codec_failure is None:
            self.send_frames(frames)
        elif self._attempt is not None:
            self.sink.send(frames)

    def send_notice(self, frames: list[bytes]) -> None:
        """Send frames that have no values, and that leave the held commands waiting."""
        if self._attempt is not None and self.codec_failure is None:
            self.sink.send(frames)

    def send_awaited(self, report: list[bytes], *, has_names: bool) -> None:
        """Report the awaited signals. The node places a wait for a named one after the last command that it has got."""
        if self._deferred is not None:
            self._deferred += report
        elif has_names and self._held:
            self.send_frames(report)
        else:
            self.send_notice(report)

    def hold_commands(self) -> None:
        """Hold the journal's new commands, none of which is urgent."""
        if not self._held:
            self._environment.held.add(self, self._invocation.has_traceparent)
        self._held.extend(self._journal.take_outgoing())

    def send_held(self) -> None:
        """Send the held commands, if there are any. While the attempt may still leave without a trace, they stay."""
        attempt, capacity = self._attempt, self._environment.capacity
        if attempt is None or not self._held:
            return
        if capacity is not None and capacity.is_waiting(attempt) and attempt.is_traceless and attempt.is_returnable:
            self._environment.held.add(self, self._invocation.has_traceparent)
        else:
            self.send_frames([])

    def _take_held(self) -> list[bytes]:
        held, self._held = self._held, []
        self._environment.held.discard(self)
        return held

    def take_log_lines(self) -> bytes:
        """Return the frame with the pending log lines."""
        return encode_frame(MessageType.LOG, self._invocation.take_lines())

    # ---------------------------------------------------------------- stream items

    def create_emitter(self) -> Emitter:
        """Return `emitter`, which is created if necessary."""
        with CREATION_LOCK:
            if self.emitter is None:
                attempt, environment = self._attempt, self._environment
                assert attempt is not None, "the attempt is running"
                opening = attempt.opening
                self.emitter = Emitter(self, environment.loop, environment.thread, opening.items, opening.step_items)
                self.emitter.kept_ms = attempt.definition.stream_kept_ms
            return self.emitter

    def retract_items(self, step: Step) -> None:
        """Retract the items that earlier executions of the step have emitted."""
        attempt, emitter = self._attempt, self.emitter
        if attempt is not None and (attempt.opening.step_items if emitter is None else emitter.has_step_items):
            self.create_emitter().add(step.completion_id, None)

    def close_emitter(self) -> None:
        if self.emitter is not None:
            self.emitter.close()
            self.emitter = None

    def advance(self) -> None:
        """Resume a handler that has waited for its items to leave, or for its turn."""
        if self._attempt is not None:
            self._attempt.advance()

    # ---------------------------------------------------------------- steps

    def send_report(self, report: ep.StepReport) -> None:
        if self.emitter is not None:
            self.emitter.flush()
        self.send_frames([encode_frame(MessageType.STEP_REPORT, report.SerializeToString())])

    def encode_ahead(self, frame: bytes) -> None:
        """Apply the codec, if there is one, to a frame that is about to be proposed. Raises CodecFailed."""
        bytes_max = self._journal.size_limit.bytes_max
        if self._payloads is not None and (size := self._payloads.encode_ahead(frame, bytes_max)) > bytes_max:
            raise Oversized(size, bytes_max)

    def report_unbegun(self, dropped: Iterable[Step]) -> None:
        """Report those that can't have acted, so that a reset needs no force. None of them may begin in this run."""
        numbers = sorted(step.completion_id for step in dropped if step.is_known_idle)
        if reports := [ep.StepLimit(step=number, unused=True).SerializeToString() for number in numbers]:
            self.send_cleanup([encode_frame(MessageType.STEP_LIMIT, report) for report in reports])

    def report_leftovers(self, step: Step) -> None:
        """Report what the step has left running, so that this retains its permits and holds back the next run."""
        if reports := self.take_leftover_reports(step.completion_id):
            self.send_cleanup(reports)

    def take_leftover_reports(self, step: int = 0, *, is_last: bool = False) -> list[bytes]:
        """Step 0 stands for all steps. An attempt follows the invocation's last frames only if they are lost."""
        abandoned, invocation_id = self._environment.steps.abandoned, self._invocation.id
        if invocation_id not in abandoned:
            return []
        steps = abandoned.unreported(invocation_id, step)
        if not is_last:
            abandoned.note_reported(invocation_id, steps)
        return thread_reports(steps)

    # ---------------------------------------------------------------- the end

    def take_unsent(self) -> list[bytes]:
        """Take the commands and the items that have yet to be sent."""
        frames = self._journal.take_outgoing()
        if self._deferred is not None:
            frames, self._deferred = self._deferred + frames, None
        if self.emitter is not None:
            frames += self.emitter.take()
        if self._held:
            frames = self._take_held() + frames
        return frames if self.codec_failure is None else []

    def discard_unsent(self) -> None:
        """Drop all that an attempt without items has done, so that the node never learns of it."""
        self.take_unsent()
        if self._invocation.logged:
            self._invocation.take_lines()

    def close(self) -> None:
        """Send nothing more. The attempt gives its last frames to the `sink` itself."""
        self._attempt = None
        if self._held:
            self._take_held()


def error_frame(failure: pb.ErrorMessage) -> bytes:
    return encode_frame(MessageType.ERROR, failure.SerializeToString())


def thread_reports(steps: Mapping[int, bool]) -> list[bytes]:
    """Return the frames that report the steps' threads as still running. The values are `has_outlasted_wait`."""
    reports = (ep.StepLimit(step=step, thread_runs=True, has_outlasted_wait=steps[step]) for step in sorted(steps))
    return [encode_frame(MessageType.STEP_LIMIT, report.SerializeToString()) for report in reports]
