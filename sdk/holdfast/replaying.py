"""Replays a handler against the journal of a real invocation: offline, and without side effects.

``holdfast invocations replay ID app.py`` fetches a journal and replays it. Steps are not run and other handlers are not
called: their results are in the journal. At its end the replay stops, and reports what the handler would do next.

The handler sees the same as in production: the same `Attempt` runs it, on frames from a file instead of a session.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import traceback
from bdb import BdbQuit
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Literal

from google.protobuf.message import Message

from holdfast._handler.attempt import Attempt
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.environment import AttemptEnvironment
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mismatch import describe
from holdfast._handler.journal.waiter import SignalWaiter, Waiter
from holdfast._handler.registration import ServiceBase
from holdfast._handler.steps.executor import StepExecutor
from holdfast._handler.steps.step import Step, StepDone, StepHolder
from holdfast._handler.threads import WorkerThreads
from holdfast.codec import MARK, Codec, CodecFailed
from holdfast.discovery import check_services, handlers_of
from holdfast.handler import HandlerDefinition
from holdfast.interceptor import Interceptor
from holdfast_proto import admin_pb2, protocol_pb2
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.framing import (
    FEATURES,
    HEADER,
    HEADER_BYTES,
    PROTOCOL_VERSION,
    MessageType,
    completion_of,
    is_command,
)
from holdfast_proto.identifiers import decode_invocation_id
from holdfast_proto.journal_commands import COMMAND_MESSAGES

RESULT_CHARACTERS_MAX = 80
_NO_CODEC = (
    "its journal was encoded by a codec, but the replay has none. Replay the program that passes the codec to serve(); "
    "FILE:ATTRIBUTE names services only"
)

End = Literal["ended", "waits", "goes on", "differs", "failed"]
Wrap = Callable[[Callable[..., Any]], Callable[..., Any]]


_READ = completion_of(MessageType.GET_LAZY_STATE)


class NotReplayable(Exception):
    """The recording does not match the services, or is incomplete. The message gives the reason."""


class HandlerGone(NotReplayable):
    """The service exists, but this handler does not: its invocations could not continue."""


@dataclass
class Line:
    """A command that the handler issued, its place in the code, and its result."""

    command: str
    where: str
    result: str = ""


@dataclass
class Replayed:
    """The outcome of a replay. ``end`` is "ended" or "waits" if the handler behaved as recorded, "goes on" if it
    continues past the end of the journal, "differs" if it diverged, and "failed" if it raised an error that would be
    retried.
    """

    target: str
    id: str
    end: End
    message: str
    lines: list[Line] = field(default_factory=list[Line])

    @property
    def as_recorded(self) -> bool:
        return self.end in ("ended", "waits", "goes on")


def replay(
    services: Iterable[ServiceBase],
    recording: admin_pb2.InvocationDetail,
    *,
    codec: Codec | None = None,
    interceptors: Iterable[Interceptor] = (),
    wrap: Wrap | None = None,
) -> Replayed:
    """Replay a recorded invocation on ``services``. Raises NotReplayable.

    It must not be called from a running event loop. ``codec`` and ``interceptors`` are as for `serve`. ``wrap`` may
    wrap the handler's function, for example in a debugger.
    """
    definition = _handler_of(services, interceptors, recording.invocation)
    if wrap is not None:
        definition = copy.copy(definition)
        definition.function = wrap(definition.function)
    return asyncio.run(_Replay(definition, recording, codec).run())


def _handler_of(
    services: Iterable[ServiceBase], interceptors: Iterable[Interceptor], invocation: admin_pb2.Invocation
) -> HandlerDefinition:
    handlers = handlers_of(check_services(services), interceptors)
    found = handlers.get((invocation.service, invocation.handler))
    if found is None:
        served = ", ".join(f"{service}/{handler}" for service, handler in handlers)
        problem = HandlerGone if any(service == invocation.service for service, _ in handlers) else NotReplayable
        raise problem(
            f"{invocation.id} ran {invocation.service}/{invocation.handler}, and the app serves only {served}"
        )
    return found


EMITTED = 2**63
"""An item count so high that the attempt treats every emitted item as already stored."""


class _Replay:
    """Runs one attempt on a recording, and acts as the attempt's output stream."""

    congested = False

    def __init__(
        self, definition: HandlerDefinition, recording: admin_pb2.InvocationDetail, codec: Codec | None
    ) -> None:
        self._definition = definition
        self._recording = recording
        self._codec = codec
        self._journal: _TracedJournal | None = None
        self._error: BaseException | None = None
        self._attempt: Attempt | None = None
        self._outcome: asyncio.Future[tuple[End, str]]

    async def run(self) -> Replayed:
        loop = asyncio.get_running_loop()
        self._outcome = loop.create_future()
        threads = WorkerThreads(loop, "holdfast-handler", 1)
        environment = AttemptEnvironment(
            loop,
            _NoSteps(loop, threads, self._would_run),
            threads,
            on_failure=lambda invocation, error, step: setattr(self, "_error", error),
            codec=self._codec,
            journal=self._make_journal,
        )
        logger = logging.getLogger("holdfast")
        disabled, logger.disabled = logger.disabled, True  # Its messages about attempts and nodes would mislead.
        try:
            loop.call_soon(self._start_attempt, environment)
            end, message = await self._outcome
        finally:
            if self._attempt is not None:
                self._attempt.abort()
            logger.disabled = disabled
            threads.close()
        invocation = self._recording.invocation
        key = f"/{invocation.key}" if invocation.key else ""
        lines = self._journal.lines if self._journal is not None else []
        return Replayed(f"{invocation.service}{key}/{invocation.handler}", invocation.id, end, message, lines)

    def _make_journal(self, invocation_id: str, command_bytes_max: int) -> Journal:
        self._journal = _TracedJournal(invocation_id, command_bytes_max)
        return self._journal

    def _start_attempt(self, environment: AttemptEnvironment) -> None:
        """Feed the recording to a new attempt. This runs as a callback, because a handler must not run in a task."""
        invocation, entries = self._recording.invocation, self._recording.journal
        opening = ep.Open(
            service=invocation.service,
            handler=invocation.handler,
            key=invocation.key,
            protocol_version=PROTOCOL_VERSION,
            attempt=invocation.attempt,
            invocation_id=invocation.id,
            features=FEATURES,
            step_reports=True,
            items=EMITTED,
            awakeables=invocation.awakeables,
        )
        raw_id = decode_invocation_id(invocation.id)
        start = protocol_pb2.StartMessage(
            id=raw_id,
            debug_id=invocation.id,
            known_entries=len(entries),
            partial_state=True,  # The journal contains every value that was read.
            key=invocation.key,
            random_seed=invocation.random_seed or random_seed(raw_id),
        )
        try:
            if self._codec is None and any(MARK in entry.raw for entry in entries):
                raise CodecFailed(_NO_CODEC)
            self._attempt = attempt = Attempt(self._definition, opening, self, environment)
            attempt.receive(MessageType.START, start.SerializeToString())
            if dropped := next(filter(_value_was_dropped, entries), None):
                what = f"entry {dropped.index} read a large state value, which is not retained after completion"
                self._finish("failed", f"{what}: replay an invocation that is still running")
                return
            if incomplete := next(filter(_lacks_list_items, entries), None):
                what = f"entry {incomplete.index} refers to items of a list that the recording does not have"
                self._finish("failed", f"{what}: once removed, they are kept only until the invocation completes")
                return
            for entry in entries:
                if entry.list_items:
                    items = ep.ListItems(completion_id=entry.completion_id, values=entry.list_items)
                    attempt.receive(MessageType.LIST_ITEMS, items.SerializeToString())
                attempt.receive(entry.type, entry.raw)
            attempt.half_close()  # This makes the attempt suspend when it has to wait.
            attempt.advance()
        except CodecFailed as error:
            self._finish("failed", str(error))
        except Exception as error:  # noqa: BLE001 - it is re-raised by `run`
            self._outcome.set_exception(error)

    # ---------------------------------------------------------------- the attempt's output

    def send(self, frames: list[bytes]) -> None:
        self._stop_at_new_command(frames)
        for frame in frames:
            code, _, _ = HEADER.unpack_from(frame)
            if code in (MessageType.STEP_LIMIT, MessageType.STEP_START) and self._attempt is not None:
                # The same frame grants the request, so that the step is reported as the next thing to run.
                asyncio.get_running_loop().call_soon(self._attempt.receive, code, frame[HEADER_BYTES:])

    def end(self, frames: list[bytes], last: bytes) -> None:
        assert self._journal is not None, "an attempt has a journal from the beginning"
        self._journal.note_signals()
        self._stop_at_new_command(frames)
        if self._outcome.done():
            return
        code, _, _ = HEADER.unpack_from(last)
        if code == MessageType.END:
            self._finish("ended", "it ends as recorded")
        elif code == MessageType.CHECKPOINT:
            self._finish("ended", "it continues from a checkpoint, with an empty journal")
        elif code == MessageType.SUSPENSION:
            open_lines = [line for line in self._lines if not line.result]
            waits_for = "; ".join(f"{line.command}, in {line.where}" for line in open_lines)
            self._finish("waits", f"it waits for {waits_for or 'a signal'}")
        else:
            self._failed()

    def _stop_at_new_command(self, frames: list[bytes]) -> None:
        """End the replay if the frames contain a new command, which lies beyond the end of the journal."""
        for frame in frames:
            code, _, _ = HEADER.unpack_from(frame)
            if is_command(code) and code != MessageType.RUN and not self._outcome.done():
                assert self._journal is not None, "an attempt has a journal from the beginning"
                line = self._journal.first_new
                assert line is not None, "a command that is sent was issued"
                self._finish("goes on", f"the journal ends here; next comes {line.command}, in {line.where}")

    def _would_run(self, step: Step) -> None:
        self._finish("goes on", f'the journal ends here; next it runs "{step.name}", in {self._lines[-1].where}')

    def _failed(self) -> None:
        assert self._error is not None, "a failed attempt reports its error"
        if self._journal is not None and self._error is self._journal.failure:
            self._finish("differs", str(self._error))
        elif isinstance(self._error, BdbQuit):
            self._finish("goes on", "the debugger was left here")
        else:
            self._finish("failed", "".join(traceback.format_exception(self._error)).rstrip())

    def _finish(self, end: End, message: str) -> None:
        if not self._outcome.done():
            self._outcome.set_result((end, message))

    @property
    def _lines(self) -> list[Line]:
        assert self._journal is not None, "an attempt has a journal from the beginning"
        return self._journal.lines


def _value_was_dropped(entry: admin_pb2.JournalEntry) -> bool:
    if entry.type == MessageType.GET_EAGER_STATE:
        return protocol_pb2.GetEagerStateCommandMessage.FromString(entry.raw).dropped_bytes > 0
    return entry.type == _READ and protocol_pb2.Notification.FromString(entry.raw).dropped_bytes > 0


def _lacks_list_items(entry: admin_pb2.JournalEntry) -> bool:
    if entry.type != MessageType.READ_LIST_COMPLETION:
        return False
    found = protocol_pb2.Notification.FromString(entry.raw).list_range
    return len(entry.list_items) != found.end - found.first


class _TracedJournal(Journal):
    """A journal that notes each command, the line of code that issued it, and its result."""

    __slots__ = ("_awaited_signals", "_delivered_signals", "_results", "first_new", "lines")

    def __init__(self, invocation_id: str, command_bytes_max: int) -> None:
        super().__init__(invocation_id, command_bytes_max)
        self.lines: list[Line] = []
        self.first_new: Line | None = None
        """The first command that is not recorded."""
        self._results: dict[int, protocol_pb2.Notification] = {}
        self._awaited_signals: list[tuple[Line, SignalWaiter]] = []
        self._delivered_signals: dict[int, protocol_pb2.Notification] = {}

    def receive(self, code: int, body: bytes) -> protocol_pb2.Notification:
        notification = super().receive(code, body)
        if notification.HasField("completion_id"):
            self._results[notification.completion_id] = notification
        elif notification.HasField("signal_id"):
            self._delivered_signals[notification.signal_id] = notification
        return notification

    def awakeable(self, waiter: Waiter, index: int | None = None) -> int:
        index = super().awakeable(waiter, index)
        found = self._delivered_signals.get(index)
        self.lines.append(Line("awakeable", caller(), "" if found is None else _text(found)))
        return index

    def signal(self, name: str, waiter: SignalWaiter) -> None:
        super().signal(name, waiter)
        line = Line(f'signal "{name}"', caller())
        self.lines.append(line)
        self._awaited_signals.append((line, waiter))

    def patched(self, change: str) -> bool:
        issued = len(self.lines)
        answer = super().patched(change)
        if len(self.lines) == issued:  # A new patch was already listed by `command`.
            self.lines.append(Line(f'patched "{change}"', caller(), "yes" if answer else "no"))
        return answer

    def note_signals(self) -> None:
        """Mark the awaited signals that have arrived. Unlike other results, a signal belongs to no line until it is
        delivered.
        """
        for line, waiter in self._awaited_signals:
            line.result = "" if waiter.is_pending else "came"

    def command(
        self, code: int, message: Message | bytes, place: bytes | None = None, depth: int = 1, mark: bytes = b""
    ) -> bytes | None:
        is_output = code == MessageType.OUTPUT  # The handler's code does not issue this command itself.
        body = message if isinstance(message, bytes) else message.SerializeToString()
        line = Line(describe(code, body), "" if is_output else caller())
        self.lines.append(line)
        recorded = super().command(code, message, mark=mark)
        if recorded is not None:
            line.result = self._result(COMMAND_MESSAGES[code].FromString(recorded))
        elif self.first_new is None:
            self.first_new = line
        return recorded

    def _result(self, recorded: Any) -> str:
        """Describe a command's recorded result: empty if it is pending, "done" if the command has no result."""
        number: int = getattr(recorded, "result_completion_id", 0)
        if not number:
            return _text(recorded)
        found = self._results.get(number)
        return "" if found is None else _text(found)


class _NoSteps(StepExecutor):
    """A step executor that reports each step instead of running it."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, threads: WorkerThreads, on_step: Callable[[Step], None]
    ) -> None:
        super().__init__(loop, threads)
        self._on_step = on_step

    def start(self, step: Step, holder: StepHolder, done: StepDone = Step.finish) -> None:
        self._on_step(step)


def random_seed(raw_id: bytes) -> int:
    """Return the seed that nodes derive from an invocation id: the XOR of its three 64-bit words."""
    words = [int.from_bytes(raw_id[at : at + 8], "big") for at in (0, 8, 16)]
    return words[0] ^ words[1] ^ words[2]


def _text(message: Any) -> str:
    fields: dict[str, Any] = {descriptor.name: value for descriptor, value in message.ListFields()}
    failure, value = fields.get("failure"), fields.get("value")
    if failure is not None:
        text = f"failed with {failure.code}: {failure.message}"
    elif isinstance(value, protocol_pb2.Value):
        text = value.content.decode(errors="replace") or "done"
    else:
        text = "done"
    return text if len(text) <= RESULT_CHARACTERS_MAX else f"{text[:RESULT_CHARACTERS_MAX]}..."
