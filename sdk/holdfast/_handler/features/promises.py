"""Implements ``ctx.promise``."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from holdfast._calls import wire
from holdfast._calls.wire import (
    PROMISE_NAME_BYTES_MAX,
    validate_name,
)
from holdfast._handler.attempt.core import Operations
from holdfast._handler.attempt.received import stable
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.runner import Runner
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

    def __init__(self, name: str, serde: Serde[Any], journal: Journal, runner: Runner) -> None:
        self._name = validate_name(name, "the name of a promise", PROMISE_NAME_BYTES_MAX)
        self._serde = serde
        self._reader = stable(journal, PROMISE + self._name, "", serde)
        self._journal = journal
        self._runner = runner

    def __await__(self) -> Generator[Any, Any, Any]:
        return self.wait().__await__()

    def wait(self) -> Future[Any]:
        self._journal.check_work()
        number = self._next_completion_id()
        command = pb.GetPromiseCommandMessage(key=self._name, result_completion_id=number)
        decode = wire.value_decoder(self._reader, f"promise {self._name!r}")
        self._journal.command(MessageType.GET_PROMISE, command)
        future = self._runner.answer_future(decode)
        self._journal.completions.wait(number, future)
        self._journal.create_signals().watch_promise(number, future)
        return future

    def peek(self) -> Future[Any]:
        number = self._next_completion_id()
        command = pb.PeekPromiseCommandMessage(key=self._name, result_completion_id=number)
        decode = wire.optional_decoder(self._reader, f"promise {self._name!r}", None)
        return self._issue(MessageType.PEEK_PROMISE, command, number, decode)

    def resolve(self, value: Any) -> Future[None]:
        number = self._next_completion_id()
        content = wire.write_value(self._serde, value, f"promise {self._name!r}")
        command = pb.CompletePromiseCommandMessage(
            key=self._name, completion_value=pb.Value(content=content), result_completion_id=number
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
