"""Answers a node's CheckJournal: whether this code can continue an invocation that another version has begun.

The journal must replay. Nobody looks at the result before the invocation moves, so a replay is also refused if it hides
a change of meaning: the handler no longer waits for the same signals, would repeat a step that may run at most once, or
predates a patch that the invocation has taken.

The same replay checks a result that an operator wants to give to a step; see `given_result`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from holdfast._calls.wire import utf8_safe
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.attempt.phases.loading import Loading
from holdfast._handler.diagnostics.failure import summarize_error
from holdfast._handler.diagnostics.location import raise_location
from holdfast._handler.features.sagas.commits import OVERTAKEN_MARKER
from holdfast._handler.journal.completions import Completions
from holdfast._handler.journal.errors import ProtocolError
from holdfast._handler.journal.readings import READINGS_MARKER
from holdfast._handler.journal.rules import CANCELLED_SAGA_RULES
from holdfast._handler.journal.waiter import Waiter
from holdfast._handler.replay.given_result import GivenResult
from holdfast._handler.replay.replay import End, Replay, TracedJournal
from holdfast.codec import MARK, CodecFailed, decode, encode
from holdfast.errors import InvalidValue, JournalMismatch
from holdfast.handler import HandlerDefinition
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, SIGNAL_CANCEL, MessageType
from holdfast_proto.journal.journal_commands import RANDOM_MARKER

DIFFERENCE_CHARACTERS_MAX = 1_000
_SDK_MARKERS = (RANDOM_MARKER, OVERTAKEN_MARKER, READINGS_MARKER, "(undo ", "(threads of ", "(validator of ")
"""How the names of the patch markers begin that the SDK records for itself."""


class JournalCheck:
    """One check. ``answer`` is called once, unless the check is aborted before."""

    def __init__(
        self,
        definition: HandlerDefinition,
        request: ep.CheckJournal,
        environment: AttemptEnvironment,
        answer: Callable[[ep.JournalChecked], None],
    ) -> None:
        self._request = request
        self._codec = environment.codec
        self._has_codec = environment.codec is not None
        self._answer: Callable[[ep.JournalChecked], None] | None = answer
        self._given = GivenResult(request.given_step) if request.given_step else None
        self._journal = _CheckedJournal(request.open.invocation_id, FRAME_BYTES_MAX, self._given)
        self._replay = Replay(definition, request.open, environment, self._journal)
        self._replay.outcome.add_done_callback(self._conclude)
        self._last_signal = ""  # The name of the signal with which the journal ends, if it does.

    def receive(self, code: int, body: bytes) -> None:
        """Take the start message or an entry of the journal. Raises DecodeError."""
        replay = self._replay
        if replay.outcome.done():
            return
        try:
            if not self._has_codec and MARK in body:
                raise CodecFailed("its journal was encoded by a codec, and this version has none")
            if code == MessageType.RUN_COMPLETION and self._is_repeated_result(body):
                return
            replay.attempt.receive(code, body)
        except (CodecFailed, ProtocolError) as error:
            replay.finish("differs", str(error))
            return
        if type(replay.attempt.phase) is not Loading:
            self._last_signal = pb.Notification.FromString(body).signal_name if code == MessageType.SIGNAL else ""
            replay.run()

    def _is_repeated_result(self, body: bytes) -> bool:
        """Encode the given step's result. If it is that step's second, answer whether both are equal instead."""
        given, codec = self._given, self._codec
        if given is None or codec is None or (result := pb.Notification.FromString(body)).completion_id != given.step:
            return False
        if not given.encoded:
            given.encoded = encode(codec, decode(codec, result.value.content))
            return False
        if (answer := self._answer) is not None:
            found = ep.JournalChecked.GivenResult(is_recorded=decode(codec, given.encoded) == result.value.content)
            self.abort()
            answer(ep.JournalChecked(given_result=found))
        return True

    def abort(self) -> None:
        if self._answer is not None:
            self._answer = None
            self._replay.outcome.remove_done_callback(self._conclude)
            self._replay.close()

    def _conclude(self, outcome: asyncio.Future[tuple[End, str]]) -> None:
        if (answer := self._answer) is None:
            return
        difference = self._difference(*outcome.result())
        command = self._mismatched_command() if difference else 0
        self.abort()
        text = " ".join(difference.replace(f" of {self._request.open.invocation_id}", "").split())
        text = utf8_safe(text[:DIFFERENCE_CHARACTERS_MAX])
        checked = ep.JournalChecked(fits=not difference, difference=text, mismatched_command=command)
        if checked.fits and self._given is not None and self._given.was_read:
            checked.given_result.doubt = utf8_safe(self._given.doubt[:DIFFERENCE_CHARACTERS_MAX])
            checked.given_result.next_command = utf8_safe(self._given.next_command[:DIFFERENCE_CHARACTERS_MAX])
            checked.given_result.has_codec = self._has_codec
            checked.given_result.encoded = self._given.encoded
        answer(checked)

    def _mismatched_command(self) -> int:
        """Return the number of the command that differs, or 0 if none does."""
        failure = self._journal.failure
        return failure.command_index if isinstance(failure, JournalMismatch) and failure.command_type else 0

    def _difference(self, end: End, message: str) -> str:
        """Return why this code can't continue the invocation; empty if it can."""
        if self._given is not None and self._given.misfit:
            return self._given.misfit
        if end == "differs":
            if (mismatch := self._journal.mismatch) is None:
                return message  # The journal could not be read.
            return "\n".join(mismatch.difference if self._has_codec else mismatch.difference + mismatch.values)
        if end == "failed":
            message = self._failure_summary()  # The replay's traceback may quote values.
            if not self._has_failed_as_before():
                return message
        if self._given is not None:
            return ""  # The invocation stays on this code.
        # Later code that does not ask has kept only the new path. Earlier code has only the old one.
        if self._request.is_rollback and (changes := self._journal.ignored_patches()):
            return f'it has taken the new path of ctx.patched("{changes[0]}"), which this earlier code does not have'
        if self._journal.has_unrecorded_draws:
            return (
                "it has used ctx.uuid() or ctx.random, and began under an SDK that recorded too little to tell whether "
                "this code gets the same values"
            )
        steps = self._replay.attempt.steps
        for step in () if steps is None else list(steps.executing):
            has_asked = step.completion_id in self._request.started_steps
            if has_asked and not step.policy.at_most_once and self._journal.was_at_most_once(step.command_index):
                return f'step "{step.name}" has begun with at_most_once, and this code would run it again'
        return self._other_wait(end, message)

    def _has_failed_as_before(self) -> bool:
        """Return whether the handler's error was raised past the journal's end, where the old code failed too."""
        has_failed_there = self._request.has_failed and not self._request.is_suspended
        return has_failed_there and not self._journal.commands_left and not isinstance(self._replay.error, InvalidValue)

    def _failure_summary(self) -> str:
        error = self._replay.error
        assert error is not None, "a failed replay has an error"
        summary = type(error).__name__ if self._has_codec else summarize_error(error)
        place = raise_location(error)
        return f"the replay fails with {summary}" + ("" if place in summary else f", in {place}")

    def _other_wait(self, end: End, message: str) -> str:
        """Describe how the handler has stopped waiting for a signal or an awakeable, which no command records."""
        request, journal = self._request, self._journal
        if not request.is_suspended:
            if end == "waits" and journal.suspended_on.waiting_named_signals and self._last_signal in journal.unread:
                return f'it has received signal "{self._last_signal}", but with this code {message}'
            lost = set(request.asked_signals) - journal.signal_names(pending_only=False)
            if journal.has_asked_for_updates:
                lost.discard(UPDATE_SIGNAL)
            if lost and not journal.goes_on_with_marker:
                return f'it waits for signal "{min(lost)}", which this code does not wait for there: {message}'
            return ""
        if journal.newly_set_aside:  # Its earlier code has read it, or else it would not have suspended here.
            return f'it has read the message "{journal.newly_set_aside}", which does not fit the type in this code'
        if journal.goes_on_with_marker:
            return ""  # The code says how it treats the invocations that have come this far.
        awaited = journal.suspended_on if journal.closed else journal.suspension()  # A step may be due meanwhile.
        names = set(request.waiting_named_signals).difference(awaited.waiting_named_signals)
        awakeables = set(request.waiting_signals).difference(awaited.waiting_signals, [SIGNAL_CANCEL])
        if not (names or awakeables):
            return ""
        what = f'signal "{min(names)}"' if names else "an awakeable"
        return f"it waits for {what}, which this code does not wait for there: {message}"


class _CheckedCompletions(Completions, kw_only=True):
    """Lets a step's given result be read as soon as the step has its waiter."""

    given: GivenResult
    results: dict[int, pb.Notification]

    def wait(self, completion_id: int, waiter: Waiter) -> None:
        super().wait(completion_id, waiter)
        if completion_id == self.given.step:
            self.given.read(waiter, self.results[completion_id])


class _CheckedJournal(TracedJournal):
    """Notes what the handler waits for at the end, and keeps the handler's log lines out of the worker's log."""

    __slots__ = ("_asked", "_given", "_had_asked_for_updates", "suspended_on", "unread")

    def __init__(self, invocation_id: str, command_bytes_max: int, given: GivenResult | None) -> None:
        super().__init__(invocation_id, command_bytes_max)
        self._given = given
        if given is not None:
            self.completions = _CheckedCompletions(given=given, results=self._results)
        self.suspended_on = pb.SuspensionMessage()
        self.unread: set[str] = set()
        self._asked: set[str] = set()
        self._had_asked_for_updates = False

    @property
    def has_asked_for_updates(self) -> bool:
        return self._had_asked_for_updates if self.signals is None else self.signals.has_asked_for_updates

    def close(self) -> None:
        self._had_asked_for_updates = self.has_asked_for_updates  # Closing drops the signals.
        super().close()

    def patched(self, change: str) -> bool:
        self._asked.add(change)
        return super().patched(change)

    def command(
        self,
        code: int,
        message: Message | bytes,
        place: bytes | None = None,
        depth: int = 1,
        mark: bytes = b"",
        draws: bytes = b"",
        value: Any = None,
    ) -> bytes | None:
        recorded = super().command(code, message, place, depth, mark, draws, value)
        if self._given is not None:
            if recorded is None:
                self._given.note_new(code, message, self.lines[-1], is_undo=self.is_issuing_undo)
            else:
                self._given.note_recorded(is_undo=self.is_issuing_undo)
        return recorded

    def was_at_most_once(self, index: int) -> bool:
        """Tell why the step with this command has asked to start. Under earlier rules there is no other reason."""
        return self.rules < CANCELLED_SAGA_RULES or pb.IssuedAt.FromString(self._recorded[index - 1][1]).at_most_once

    def ignored_patches(self) -> list[str]:
        """Return the recorded changes that the handler has passed without asking for them."""
        return [name for name in self.markers.decided if name not in self._asked and not name.startswith(_SDK_MARKERS)]

    @property
    def replaying(self) -> bool:
        return True

    def suspension(self) -> pb.SuspensionMessage:
        self.suspended_on, self.unread = super().suspension(), set(self.unread_signals())
        return self.suspended_on
