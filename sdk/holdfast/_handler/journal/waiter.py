"""The interface through which the journal delivers notifications to futures and timers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from holdfast_proto import protocol_pb2 as pb


class Waiter(Protocol):
    """The recipient of one notification."""

    @property
    def awaited(self) -> bool:
        """Whether the handler would continue if the notification arrived now."""
        ...

    def complete(self, notification: pb.Notification) -> None: ...

    def fail(self, error: BaseException) -> None: ...


class ExpectedType(NamedTuple):
    """The fields of an `ExpectedValue` that describe a type."""

    json_schema: str
    enforces: int


class Reader(Protocol):
    """Reads the messages that are offered to one future."""

    @property
    def expected(self) -> ExpectedType | None:
        """What a node may demand of a message for it; None if only the handler can tell."""
        ...

    def accepts(self, sent: pb.Notification, position: int) -> bool:
        """Return whether the future is to be completed with this message. Otherwise the message is used up.

        ``position`` is the number of earlier signals with its name or its index."""
        ...


class UpdateWaiter(Waiter, Protocol):
    """The recipient of a run's updates."""

    has_opened: bool
    """Whether the run has called ``ctx.handle_updates`` in this attempt."""

    @property
    def validates(self) -> bool:
        """Whether it may refuse an update that arrives now, even if it is not `awaited`."""
        ...


class AnswerWaiter(Waiter, Protocol):
    """The recipient of an awakeable's answer, or of a promise's result."""

    noticed: bool
    """Whether the handler has awaited or inspected it since it was completed."""
    reader: Reader

    def done(self) -> bool: ...

    def cancelled(self) -> bool: ...


class SignalWaiter(Waiter, Protocol):
    """The recipient of one named signal."""

    noticed: bool
    """Whether the handler has awaited or inspected the signal since it arrived."""
    reader: Reader
    source: SignalSource | None
    """Where it asks for its signal when the handler reads or awaits it; None if it does not have to ask."""

    @property
    def is_pending(self) -> bool:
        """Whether it still accepts a signal. Unlike ``done()``, asking for this does not count as reading."""
        ...


class SignalSource(Protocol):
    """The signals of one name, as one future sees them."""

    def take(self, waiter: SignalWaiter) -> None:
        """Complete the future now if a signal is available: the handler is reading it."""
        ...

    def expect(self, waiter: SignalWaiter) -> bool:
        """Complete the future with a signal that arrives while it is awaited. Return whether `match` has work to do."""
        ...

    def match(self) -> None:
        """Hand the available signals to the futures that are awaited, oldest first."""
        ...


class WatchedWaiter:
    """Stands in for the waiter of a step or a call, and reports its result even if its future was cancelled."""

    def __init__(self, waiter: Any, on_result: Callable[[pb.Failure | None], None], *, awaited: bool) -> None:
        self._waiter = waiter
        self._on_result = on_result
        self._is_always_awaited = awaited

    @property
    def awaited(self) -> bool:
        return self._is_always_awaited or self._waiter.awaited

    def complete(self, notification: pb.Notification) -> None:
        self._waiter.complete(notification)
        self._on_result(notification.failure if notification.HasField("failure") else None)

    def fail(self, error: BaseException) -> None:
        self._waiter.fail(error)

    def resolve(self, value: Any) -> None:
        self._waiter.resolve(value)
        self._on_result(None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._waiter, name)
