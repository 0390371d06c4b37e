"""Implements ``ctx.publish``, ``ctx.wait_for`` and ``ctx.cancel_on``.

A wait takes an event on the node, but the handler may never read it: the future is cancelled, or dropped after
``asyncio.wait``. The wait is then withdrawn, which gives the event back::

                  result arrives           read
    issued ──▶ OPEN ─────────▶ ANSWERED ─────────▶ CLOSED
                ▲ │               │                  ▲
         read   │ ▼               ▼     cancelled    │
                WITHDRAWN ◀── a later wait for the same key, or a checkpoint

If the event is set aside when it is read, a new wait takes over the future and the rest of the timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from enum import Enum, auto
from functools import partial
from typing import Any

import msgspec

from holdfast._calls import wire
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.messages import MessageReader, declared
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.features.batches import Batch
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import stop_for_loss
from holdfast._handler.journal.rules import UNLIMITED_WAITS_RULES
from holdfast._handler.journal.size import size_code, worded_for
from holdfast._handler.journal.waiter import SignalWaiter
from holdfast._handler.runners.loop import current_task_path
from holdfast._handler.runners.runner import DurableFuture, Runner, SignalFuture
from holdfast._handler.runners.thread_runner import BlockingSignalFuture, ThreadRunner
from holdfast._values.changes import LossyValue
from holdfast.errors import EventTimeout, InvalidValue, TerminalError, UsageError
from holdfast.event import KeyedEvent, Published
from holdfast.retry_policy import When, finite_or_none, point_ms, wait_ms
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.notation.quantity import format_duration

EARLIER_OWN_WAITS_MAX = 100
"""Before `UNLIMITED_WAITS_RULES`, nodes can take back the events of only so many waits of an invocation for one key."""


class Events:
    """The events of one attempt."""

    def __init__(self, invocation: Invocation, journal: Journal, runner: Runner, batch: Batch | None) -> None:
        self._batch = batch
        self._invocation = invocation
        self._journal = journal
        self._runner = runner
        self._unread: dict[tuple[str, str], list[_Wait]] = {}  # The waits that are OPEN or ANSWERED, by event and key.

    def publish(
        self, event: KeyedEvent[Any], value: Any, idempotency_key: str | None, headers: list[pb.Header] | None
    ) -> DurableFuture[Published]:
        try:
            content = event.encode(value)
        except InvalidValue as error:
            if not isinstance(loss := error.__cause__, LossyValue):
                code = size_code(self._journal.rules) if isinstance(loss, events.BadEvent) else 400
                raise TerminalError(worded_for(str(error), self._journal.rules), code=code) from error
            content = stop_for_loss(self._journal, f"the value of the event {event}", loss, lambda: event.encode(value))
        if idempotency_key is not None:
            if not wire.require_str(idempotency_key, "the idempotency key"):
                raise TerminalError("an idempotency key must not be empty", code=400)
            wire.validate_name(idempotency_key, "the idempotency key", wire.IDEMPOTENCY_KEY_BYTES_MAX)
        if self._batch is not None:
            self._batch.check_work(idempotency_key, content)
        message = pb.PublishEventCommandMessage(
            event=event.event.name,
            key=event.key,
            value=declared(content, value, event.event.serde),
            headers=headers,
            idempotency_key=idempotency_key,
            retention_ms=event.event.retention_ms,
            task=current_task_path() or 0,
            result_completion_id=self._journal.completion_id(),
            declaration=event.event.declaration,
        )
        self._journal.command(MessageType.PUBLISH_EVENT, message, value=value)
        future = self._runner.future(_decode_receipt)
        self._journal.completions.wait(message.result_completion_id, future)
        return future

    def cancel_on(self, event: KeyedEvent[Any], since: datetime | None) -> DurableFuture[None]:
        message = _command(event, None, since)
        message.cancels, message.result_completion_id = True, self._journal.completion_id()
        self._journal.command(MessageType.AWAIT_EVENT, message)
        future = self._runner.future(partial(_check_watched, event) if since is None else wire.decode_none)
        self._journal.completions.wait(message.result_completion_id, future)
        return future

    def wait_for(self, event: KeyedEvent[Any], timeout: When | None, since: datetime | None) -> DurableFuture[Any]:
        message = _command(event, timeout, since)
        unread = self._unread.setdefault((event.event.name, event.key), [])
        are_together = not unread or unread[0].issued_at == self._journal.delivered
        for earlier in () if are_together else list(unread):
            if earlier.issued_at != self._journal.delivered and not earlier.future.awaited:
                earlier.withdraw()
        if len(unread) >= EARLIER_OWN_WAITS_MAX and self._journal.rules < UNLIMITED_WAITS_RULES:
            problem = f"{EARLIER_OWN_WAITS_MAX} waits for the event {event} are open, which is the limit"
            raise TerminalError(problem, code=events.TOO_MANY)
        source, what = f"event {message.event} {message.key}", f"the event {event}"
        reader = MessageReader(
            self._invocation, self._journal, event.event.serde, source=source, what=what, name=message.event
        )
        future: SignalFuture[Any]
        if isinstance(self._runner, ThreadRunner):
            future = _BlockingWait(reader.decode, self._runner)  # type: ignore[abstract]  # see `context.Future`
        else:
            future = self._runner.signal_future(reader.decode)
        future.decode_failure = _decode_failure
        _Wait(self._journal, message, future, reader, unread).issue()
        return future

    def withdraw_all(self) -> None:
        """Give back the events that the handler has not read, so that it gets them after its checkpoint."""
        for unread in self._unread.values():
            for wait in list(unread):
                wait.withdraw()


class _Phase(Enum):
    OPEN = auto()
    ANSWERED = auto()
    WITHDRAWN = auto()
    CLOSED = auto()


class _Wait:
    """One AwaitEvent command. It is the `Waiter` for its result, and the `SignalSource` of its future."""

    def __init__(
        self,
        journal: Journal,
        message: pb.AwaitEventCommandMessage,
        future: SignalFuture[Any],
        reader: MessageReader,
        unread: list[_Wait],
    ) -> None:
        self._journal = journal
        self._message = message
        self._reader = reader
        self._unread = unread
        self._number = journal.completion_id()
        self._phase = _Phase.OPEN
        self._result = pb.Notification()  # Valid while ANSWERED.
        self.future = future
        self.issued_at = journal.delivered
        """Waits that are issued with no notification in between belong together, and don't withdraw each other."""

    def issue(self) -> None:
        self._message.result_completion_id = self._number
        self._journal.command(MessageType.AWAIT_EVENT, self._message)
        self._journal.completions.wait(self._number, self)
        self.future.source, self.future.on_cancel = self, self._cancel
        self._unread.append(self)

    def withdraw(self) -> None:
        """A wait that has failed has nothing to give back, and keeps its result."""
        if self not in self._unread:
            return
        self._unread.remove(self)
        if not self._result.HasField("failure"):
            self._phase = _Phase.WITHDRAWN
            if self._may_issue:
                event, key = self._message.event, self._message.key
                command = pb.WithdrawEventWaitCommandMessage(event=event, key=key, wait=self._number)
                self._journal.command(MessageType.WITHDRAW_EVENT_WAIT, command)

    @property
    def _may_issue(self) -> bool:
        return not self._journal.closed and self._journal.failure is None

    def _cancel(self) -> None:
        self.withdraw()
        self._close()

    def _close(self) -> None:
        self._phase, self._result = _Phase.CLOSED, pb.Notification()
        self.future.source = self.future.on_cancel = None
        if self in self._unread:
            self._unread.remove(self)

    # ---------------------------------------------------------------- as a waiter of the journal

    @property
    def awaited(self) -> bool:
        return self._phase is _Phase.OPEN and self.future.awaited

    def complete(self, notification: pb.Notification) -> None:
        if self._phase is _Phase.OPEN:
            self._phase, self._result = _Phase.ANSWERED, notification
            if self.future.awaited:
                self.match()

    def fail(self, error: BaseException) -> None:
        self.future.fail(error)

    # ---------------------------------------------------------------- as the source of its future

    def take(self, waiter: SignalWaiter) -> None:
        if self._phase is _Phase.WITHDRAWN and self._may_issue:
            self._phase = _Phase.CLOSED
            self._wait_again()
        self.match()

    def expect(self, waiter: SignalWaiter) -> bool:
        if self._phase is _Phase.WITHDRAWN:
            self.take(waiter)
        return self._phase is _Phase.ANSWERED

    def match(self) -> None:
        if self._phase is _Phase.ANSWERED and self.future.is_pending:
            result = self._result
            self._close()
            if self._reader.accepts(result, 0, self._continue):
                self.future.complete(result)

    def _continue(self) -> None:
        self._message.continues = self._message.continues or self._number
        self._wait_again()

    def _wait_again(self) -> None:
        _Wait(self._journal, self._message, self.future, self._reader, self._unread).issue()


class _BlockingWait(BlockingSignalFuture[Any]):
    """The future in a ``def`` handler. The invocation's cancellation fails it from outside the handler's thread."""

    def result(self) -> Any:
        try:
            return super().result()
        finally:
            withdraw: Callable[[], None] | None = self.on_cancel
            if withdraw is not None and not self.is_pending:
                withdraw()


def _command(event: KeyedEvent[Any], timeout: When | None, since: datetime | None) -> pb.AwaitEventCommandMessage:
    """Raises UsageError."""
    message = pb.AwaitEventCommandMessage(event=event.event.name, key=event.key)
    try:
        if isinstance(timeout, datetime):
            message.until_ms = max(point_ms(timeout), 1)
        elif (timeout := finite_or_none(timeout)) is not None:
            message.timeout_ms = wait_ms(timeout, "timeout")
        if since is not None:
            if not isinstance(since, datetime):  # pyright: ignore[reportUnnecessaryIsInstance]
                raise TypeError(f"since must be a datetime, such as ctx.now(), got {since!r}")
            message.since_ms = max(point_ms(since), 0)
    except (ValueError, TypeError) as error:
        raise UsageError(f"{error}, in {caller()}") from error
    return message


def _check_watched(event: KeyedEvent[Any], confirmation: pb.Notification) -> None:
    """Raise UsageError if an event that should have cancelled the invocation may have expired before ``cancel_on``."""
    unwatched_ms, retention_ms = int(confirmation.value.content), event.event.retention_ms
    if unwatched_ms > retention_ms:
        age, retention = format_duration(unwatched_ms), format_duration(retention_ms)
        raise UsageError(
            f"ctx.cancel_on can't tell whether {event} was published: the invocation is {age} old, and the event is "
            f"kept for {retention}. Sleep after cancel_on instead of delaying the call, give the Event a longer "
            "retention, or pass since= to accept that"
        )


def _decode_failure(failure: pb.Failure) -> Exception:
    if failure.code == events.TIMED_OUT:
        return EventTimeout(failure.message, code=failure.code)
    return wire.from_failure(failure)


def _decode_receipt(notification: pb.Notification) -> Published:
    receipt = msgspec.json.decode(notification.value.content, type=events.Receipt)
    return Published(receipt.handlers, receipt.waiters, receipt.previously_accepted, receipt.failed)
