"""The interface through which the journal delivers notifications to futures and timers.

A *notification* is a journal entry from the node: the result of a command, or a *signal*, which is a value sent to the
running invocation.
"""

from __future__ import annotations

from typing import Protocol

from holdfast_proto import protocol_pb2 as pb


class Waiter(Protocol):
    """The recipient of one notification."""

    @property
    def awaited(self) -> bool:
        """Whether the handler would continue if the notification arrived now."""
        ...

    def complete(self, notification: pb.Notification) -> None: ...

    def fail(self, error: BaseException) -> None: ...


class SignalWaiter(Waiter, Protocol):
    """The recipient of one named signal."""

    noticed: bool
    """Whether the handler has awaited or inspected the signal since it arrived."""

    def done(self) -> bool:
        """Return whether it accepts no signal any more, for example after a timeout."""
        ...
