"""How far the cancel signals of one attempt have come. Each passes through these stages, in the journal's order::

    queued ──▶ postponed by the gate ──▶ queued again, at the head
       └─────▶ delivered, and requested ──▶ raised in the handler

`Journal.deliver_next` delivers a signal. The runner raises it once the ids of the handler's calls are known, so that
they can be cancelled too, and once those and its steps have ended. Signals that come until then are raised as one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from types import CodeType
from typing import Any, Protocol

import msgspec

from holdfast.errors import Cancelled
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL

OnHandler = Callable[[CodeType, int, BaseException], None]


class CancelGate(Protocol):
    """Delays the invocation's cancellation while work runs that must not be interrupted: the commit of a saga."""

    @property
    def postponed(self) -> Sequence[pb.Notification]:
        """The cancel signals that it holds. It returns them with `Journal.deliver_first`."""
        ...

    def postpones(self, signal: pb.Notification) -> bool:
        """Return whether it holds this cancel signal, which would otherwise be delivered now."""
        ...

    def annotate(self, error: Cancelled) -> Cancelled:
        """Add to the error of a cancellation what it has come too late for."""
        ...

    def cancellation_raised(self) -> None:
        """Note that the runner has raised a cancellation in the handler."""
        ...


class PendingStop(Protocol):
    """Keeps a delivered cancellation from the handler until its steps and calls have ended; see `step_stop`."""

    def takes(self, notification: pb.Notification | tuple[int, Any]) -> bool:
        """Return whether it keeps or consumes this notification, which would otherwise be delivered now."""
        ...

    def waking_ids(self, awaited: list[int]) -> list[int]:
        """Return the completion ids that end a suspension, given the awaited ones. A held one would end it at once."""
        ...

    @property
    def has_waited(self) -> bool:
        """Whether the steps and calls have ended, or the wait for them."""
        ...

    def take_spared(self) -> list[Any]:
        """Return the futures of the steps and calls that cleanup had begun. Only the first cancellation spares them."""
        ...

    def deliver_successes(self) -> list[Any]:
        """Complete and return the futures of the stopped work that has succeeded, and queue all else that is held."""
        ...

    def release(self) -> None:
        """End the wait, and queue all that is held."""
        ...

    def take_without_result(self) -> list[Any]:
        """Return the futures of stopped and refused work. The runner fails those that the cancellation leaves open."""
        ...

    @property
    def has_refused_call(self) -> bool:
        """Whether the handler has yet to learn that a call was not made. It must not succeed then."""
        ...

    @property
    def refuses(self) -> bool:
        """Whether the running code must begin no step and no call."""
        ...

    def refuse(self, decode: Any, *, is_call: bool = False) -> Any:
        """Return the future that takes the place of such work."""
        ...


class Cancellation(msgspec.Struct, eq=False):
    """The cancel signals of one attempt. Only its own methods change it."""

    _queue: deque[pb.Notification | tuple[int, Any]]
    """`Journal.notifications`, which this object only reads."""
    gate: CancelGate | None = None
    stop: PendingStop | None = None
    delivered: int = 0
    """The number of cancel signals delivered."""
    is_requested: bool = False
    """Whether the latest of them is not yet raised in the handler."""
    cleanup_from: int = 0
    """The first completion id that was allocated after the latest of them, or after the handler's end has stopped
    steps; otherwise 0."""
    merged: int = 0
    """The number of them that have only ended the wait of a `stop`."""
    late_successes: frozenset[int] = frozenset()
    """The completion ids of the results that the handler has got between the first signal and its error."""
    refused_references: set[bytes] | None = None
    """The digits of each ``ctx.uuid()`` that a refused step or call was passed, for the marks of their undos."""
    guard: Callable[[], None] | None = None
    """Once one has been raised, this raises again unless the running code is cleanup; see `cleanup_only`. Before that,
    `failed_gathers` and `late_results` may set it."""
    guards_writes: bool = False
    """Whether `guard` also applies to state and attributes, because the handler has ended."""
    on_handler: OnHandler | None = None
    """Set once one has been raised. Called before such an error enters the handler at an offset of some code."""
    has_refused_work: bool = False
    """Whether it has done so to code that had caught the cancellation. The handler must not succeed then."""
    _latest: pb.Notification | None = None

    def set_guard(self, guard: Callable[[], None], on_handler: OnHandler | None) -> None:
        self.guard, self.on_handler = guard, on_handler

    def guard_writes(self) -> None:
        self.guards_writes = True

    def check_write(self) -> None:
        if self.guards_writes:
            self.check_work()

    def check_work(self) -> None:
        """Call this before the handler begins work or a wait. Its own state and attributes are no work."""
        if self.guard is not None:
            self.guard()

    def note_refused_work(self) -> None:
        self.has_refused_work = True

    def note_refused(self, references: Sequence[bytes]) -> None:
        if self.refused_references is None:
            self.refused_references = set()
        self.refused_references.update(references)

    def set_gate(self, gate: CancelGate) -> None:
        assert self.gate is None, "an attempt has one gate"
        self.gate = gate

    def set_stop(self, stop: PendingStop) -> None:
        self.stop = stop

    def note_stopped_steps(self, next_completion_id: int) -> None:
        self.cleanup_from = next_completion_id

    def merge(self, signal: pb.Notification) -> None:
        """Count a cancel signal that is raised as one with the requested one."""
        self.delivered += 1
        self.merged += 1
        self._latest = signal

    def note_late_successes(self, completion_ids: frozenset[int]) -> None:
        self.late_successes = completion_ids

    def deliver(self, signal: pb.Notification, next_completion_id: int) -> bool:
        """Take a cancel signal whose turn has come. Return False if the gate postpones it."""
        if self.gate is not None and self.gate.postpones(signal):
            return False
        self.is_requested = True
        self.delivered += 1
        self.cleanup_from = next_completion_id
        self._latest = signal
        return True

    def take_request(self) -> None:
        """Note that the cancel signal that was delivered last is being raised in the handler."""
        assert self.is_requested, "a cancel signal was delivered"
        self.is_requested = False

    def close(self) -> None:
        """Drop the gate, the stop and the guard, which refer to the journal."""
        if self.gate is not None or self.delivered or self.guard is not None:  # Writing a struct's field is slow.
            self.gate = self.stop = self.guard = self.on_handler = None

    @property
    def received(self) -> int:
        """The number of cancel signals that are queued, postponed or delivered."""
        return self.delivered + len(self._undelivered())

    @property
    def raised(self) -> int:
        """The number of delivered cancel signals, without the one that is still requested."""
        return self.delivered - self.is_requested

    @property
    def is_pending(self) -> bool:
        """Whether a cancellation has arrived but has not been raised in the handler yet."""
        return self.is_requested or bool(self._undelivered())

    @property
    def has_cause(self) -> bool:
        """Whether the latest delivered cancellation has a cause, such as a deadline or the end of the retries."""
        return self._latest is not None and self._latest.HasField("failure")

    def error(self) -> Cancelled:
        """Return a new error for the latest cancel signal that was delivered, or else for the first pending one."""
        signal = self._latest or self._undelivered()[0]
        if not signal.HasField("failure"):
            return self.annotate(Cancelled())
        error = Cancelled(signal.failure.message, code=signal.failure.code)
        error.metadata = {item.key: item.value for item in signal.failure.metadata}
        return self.annotate(error)

    def annotate(self, error: Cancelled) -> Cancelled:
        """Let the gate add to the error what the cancellation has come too late for."""
        return error if self.gate is None else self.gate.annotate(error)

    def _undelivered(self) -> list[pb.Notification]:
        queued = list(self._queue)  # The event loop may append while a `def` handler runs.
        if self.gate is not None:
            queued[:0] = self.gate.postponed
        return [each for each in queued if not isinstance(each, tuple) and each.signal_id == SIGNAL_CANCEL]
