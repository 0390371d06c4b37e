"""Implements ``ctx.promise``.

The run sets a mistyped value aside, which opens the promise again, and then repeats its read. Other handlers don't,
since a mistake in their own type would take the value from the run. They wait for code that can read it.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import msgspec

from holdfast._calls import wire
from holdfast._calls.wire import (
    PROMISE_NAME_BYTES_MAX,
    validate_name,
)
from holdfast._handler.attempt.core import Operations
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.messages import MessageReader, declared
from holdfast._handler.attempt.received import stable
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import write_value
from holdfast._handler.journal.rules import SET_ASIDE_RULES
from holdfast._handler.runners.runner import Runner
from holdfast._values.unset_fields import with_unset_noted
from holdfast.context import (
    Future,
    Promise,
)
from holdfast.errors import TerminalError
from holdfast.serde import Serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.values.readings import PROMISE


class DurablePromise(Promise[Any], Operations):
    """The `Promise` that `WorkflowContext.promise` returns."""

    def __init__(
        self, name: str, serde: Serde[Any], invocation: Invocation, journal: Journal, runner: Runner, *, is_run: bool
    ) -> None:
        self._name = validate_name(name, "the name of a promise", PROMISE_NAME_BYTES_MAX)
        self._what = f"promise {self._name!r}"
        self._serde = serde
        self._invocation = invocation
        self._journal = journal
        self._runner = runner
        self._sets_aside = is_run and journal.rules >= SET_ASIDE_RULES

    def __await__(self) -> Generator[Any, Any, Any]:
        return self.wait().__await__()

    def wait(self) -> Future[Any]:
        self._journal.check_work()
        reader = self._new_reader()
        decode = reader.decode if self._sets_aside else wire.value_decoder(self._stable_serde(), self._what)
        future = self._runner.answer_future(decode)
        future.reader = reader
        _Read(self._name, self._journal, future, reader, self._sets_aside, is_peek=False).issue()
        return future

    def peek(self) -> Future[Any]:
        self._journal.check()
        reader = self._new_reader()
        decode = reader.decode if self._sets_aside else wire.optional_decoder(self._stable_serde(), self._what, None)
        future = self._runner.future(decode)
        _Read(self._name, self._journal, future, reader, self._sets_aside, is_peek=True).issue()
        return future

    def _new_reader(self) -> MessageReader:
        source, name = PROMISE + self._name, self._name
        return MessageReader(self._invocation, self._journal, self._serde, source=source, what=self._what, name=name)

    def _stable_serde(self) -> Serde[Any]:
        return stable(self._journal, PROMISE + self._name, "", self._serde)

    def resolve(self, value: Any) -> Future[None]:
        number = self._next_completion_id()
        content = write_value(self._journal, self._serde, value, self._what)
        if getattr(self._serde, "reads_models", False):
            content = with_unset_noted(content, value)
        command = pb.CompletePromiseCommandMessage(
            key=self._name, completion_value=declared(content, value, self._serde), result_completion_id=number
        )
        return self._issue(MessageType.COMPLETE_PROMISE, command, number, wire.decode_none, value)

    def reject(self, message: str, *, code: int = 500) -> Future[None]:
        number = self._next_completion_id()
        failure = wire.to_failure(TerminalError(message, code=code))
        command = pb.CompletePromiseCommandMessage(
            key=self._name, completion_failure=failure, result_completion_id=number
        )
        return self._issue(MessageType.COMPLETE_PROMISE, command, number, wire.decode_none)

    def _next_completion_id(self) -> int:
        self._journal.check()
        return self._journal.completion_id()

    def _issue(
        self, code: MessageType, command: Any, number: int, decode: wire.Decode[Any], value: Any = None
    ) -> Future[Any]:
        self._journal.command(code, command, value=value)
        future = self._runner.future(decode)
        self._journal.completions.wait(number, future)
        return future


class _Read(msgspec.Struct, eq=False):
    """The `Waiter` for the results of one ``wait`` or ``peek``."""

    name: str
    journal: Journal
    future: Any
    reader: MessageReader
    sets_aside: bool
    is_peek: bool

    def issue(self) -> None:
        journal, number = self.journal, self.journal.completion_id()
        code = MessageType.PEEK_PROMISE if self.is_peek else MessageType.GET_PROMISE
        kind = pb.PeekPromiseCommandMessage if self.is_peek else pb.GetPromiseCommandMessage
        journal.command(code, kind(key=self.name, result_completion_id=number))
        journal.completions.wait(number, self)
        if not self.is_peek:
            journal.create_signals().watch_promise(number, self.future, self.name if self.sets_aside else None)

    @property
    def awaited(self) -> bool:
        return bool(self.future.awaited)

    def complete(self, notification: pb.Notification) -> None:
        if self.journal.signals is not None:
            self.journal.signals.end_promise_wait(notification.completion_id)
        if not notification.HasField("value") or self.future.done() or self._accepts(notification):
            self.future.complete(notification)

    def _accepts(self, notification: pb.Notification) -> bool:
        if self.sets_aside:
            return self.reader.accepts(notification, 0, self.issue)
        return not self.reader.waits_for_other_code(notification)

    def fail(self, error: BaseException) -> None:
        self.future.fail(error)
