"""Implements ``ctx.ask``: a typed question from a handler to its caller.

A question is an awakeable, a future that outside code completes by its id, together with two durable records:

* a `QuestionItem` on the invocation's stream, with the text, the id and the schema of the answer;
* the attribute `OPEN_ATTRIBUTE`, which lists the questions whose answer the handler still wants.

Both are stored by the node, so a reader sees an open question while no app runs the handler. The text is an item
because attributes are short, and a codec does not encode them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import msgspec

from holdfast._calls import wire
from holdfast._handler.attempt.emitter import HANDLER, Emitter, serialize_item
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.messages import AWAKEABLE, MessageReader
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.runner import AnswerFuture, DurableFuture, Runner
from holdfast._handler.runners.thread_runner import BlockingAnswerFuture, ThreadRunner
from holdfast._values.json import JSON
from holdfast.errors import TerminalError, Unanswered, UsageError
from holdfast.serde import Serde, has_exact_names, schema_of, type_name
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.questions import ASKED_ATTRIBUTE, OPEN_ATTRIBUTE, Question, QuestionItem
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import encode_awakeable_id

OPEN_QUESTIONS_MAX = 90
"""So many indexes of ten digits fit into an attribute."""
SHOWN_CHARACTERS_MAX = 80
DECLINED, TIMED_OUT = 403, 408


class Questions:
    """The questions of one attempt. A replay asks and closes them in the recorded order."""

    def __init__(self, invocation: Invocation, journal: Journal, runner: Runner, clock: HandlerClock) -> None:
        self._invocation = invocation
        self._journal = journal
        self._runner = runner
        self._clock = clock
        self._open: list[int] = []

    def ask(
        self, message: str, serde: Serde[Any], timeout_ms: int | None, emitter: Emitter, drawn_index: int | None
    ) -> DurableFuture[Any]:
        """Open a question and return the future of its answer. Raises UsageError, TerminalError."""
        if not isinstance(message, str) or not message:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise UsageError(f"a question must be a string that is not empty, got {message!r}, in {caller()}")
        if serde.content_type != JSON:
            raise UsageError(
                f"the answer to a question must be JSON, which {type_name(serde)} is not, in {caller()}: use bool for "
                "a confirmation"
            )
        if len(self._open) == OPEN_QUESTIONS_MAX:
            raise TerminalError(f"{OPEN_QUESTIONS_MAX} questions are open, which is the limit", code=400)

        def unanswered(reason: str, code: int) -> Unanswered:
            return Unanswered(f"the question {message[:SHOWN_CHARACTERS_MAX]!r} was not answered: {reason}", code=code)

        reader = MessageReader(self._invocation, self._journal, serde, source=AWAKEABLE, what="the answer")
        future = self._future(reader.decode, lambda: self._close(index))
        future.reader = reader
        future.decode_failure = lambda failure: unanswered(failure.message, DECLINED)
        index = self._journal.awakeable(future, drawn_index)
        future.awakeable_id = encode_awakeable_id(self._invocation.raw_id, index)
        expires_at_ms = None
        if timeout_ms is not None:
            error = unanswered(f"it timed out after {timeout_ms / 1000:g} s", TIMED_OUT)
            expires_at_ms = self._clock.sleep(timeout_ms, _Timeout(future, error, self._invocation))
        # An item's keys are sorted, but a form shows the fields in the schema's order. So the schema is encoded apart.
        schema: Any = msgspec.Raw(msgspec.json.encode(schema_of(serde)))
        question = Question(future.awakeable_id, message, schema, expires_at_ms, has_exact_names(serde))
        try:
            item = serialize_item(QuestionItem(question), None, self._invocation.payloads, self._journal.rules)
        except TerminalError:
            future.cancel()  # Its timeout would be logged as an error that nobody has retrieved.
            raise
        emitter.add(HANDLER, item)
        self._open.append(index)
        self._record(index)
        return future

    def _future(self, decode: wire.Decode[Any], on_done: Callable[[], None]) -> AnswerFuture[Any]:
        """Return a future that calls ``on_done`` on the handler's side, where commands may be issued."""
        if isinstance(self._runner, ThreadRunner):
            return _BlockingAnswer(decode, self._runner, on_done)  # type: ignore[abstract]  # see `context.Future`
        future = self._runner.answer_future(decode)
        cast("Any", future).add_done_callback(lambda _: on_done())  # pyright: ignore[reportUnknownLambdaType]
        return future

    def _close(self, index: int) -> None:
        if index in self._open and not self._journal.closed and self._journal.failure is None:
            self._open.remove(index)
            self._record(None)

    def _record(self, asked: int | None) -> None:
        attributes = {OPEN_ATTRIBUTE: " ".join(map(str, self._open)) or None, ASKED_ATTRIBUTE: asked}
        message = pb.SetAttributesCommandMessage(attributes=wire.to_attributes(attributes))
        self._journal.command(MessageType.SET_ATTRIBUTES, message)


class _Timeout:
    """The `Waiter` of a question's timer, which fails the answer."""

    def __init__(self, answer: DurableFuture[Any], error: Unanswered, invocation: Invocation) -> None:
        self._answer = answer
        self._error = error
        self._invocation = invocation

    @property
    def awaited(self) -> bool:
        return self._answer.awaited

    def complete(self, notification: pb.Notification) -> None:
        if not self._answer.done():
            self._invocation.error_origins.setbacks += 1
        self._answer.fail(self._error)

    def fail(self, error: BaseException) -> None:
        self._answer.fail(error)


class _BlockingAnswer(BlockingAnswerFuture[Any]):
    """The answer in a ``def`` handler, whose futures have no callbacks."""

    def __init__(self, decode: wire.Decode[Any], runner: ThreadRunner, on_done: Callable[[], None]) -> None:
        super().__init__(decode, runner)
        self._on_done = on_done

    def result(self) -> Any:
        try:
            return super().result()
        finally:
            if self.done():
                self._on_done()

    def cancel(self, msg: Any = None) -> bool:
        cancelled = super().cancel(msg)
        self._on_done()
        return cancelled
