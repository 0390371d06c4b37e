"""The signals of one attempt: awakeables, which have an index, and signals with a name.

A signal may arrive before or after the handler asks for it, so each side waits here for the other.

A *signal* is a value sent to a running invocation. An *awakeable* is a future that outside code completes once, by its
id; a name can receive many signals. A *checkpoint* restarts the handler with an empty journal, so it must record which
signals were consumed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import lru_cache

from holdfast._handler.journal.waiter import SignalWaiter, Waiter
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType, encode_frame

SignalIds = tuple[tuple[int, ...], tuple[str, ...]]
"""The indexes of awakeables, and the names of signals."""


class Signals:
    """Matches incoming signals with the handler's waiters, and buffers whichever comes first."""

    __slots__ = ("_awakeables", "_early_awakeables", "_early_named", "_named", "_taken")

    def __init__(self) -> None:
        self._awakeables: dict[int, Waiter] = {}
        self._early_awakeables: dict[int, pb.Notification] = {}
        self._named: dict[str, deque[SignalWaiter]] = {}
        self._early_named: dict[str, deque[pb.Notification]] = {}
        self._taken: dict[str, list[SignalWaiter]] = {}  # The waiters that received a signal, by name, in order.

    def deliver(self, signal: pb.Notification) -> None:
        """Deliver a signal to the first waiter that is still pending, or buffer it."""
        if signal.HasField("signal_id"):
            awakeable = self._awakeables.pop(signal.signal_id, None)
            if awakeable is None:
                self._early_awakeables.setdefault(signal.signal_id, signal)
            else:
                awakeable.complete(signal)
            return
        waiters = self._named.get(signal.signal_name)
        while waiters:
            waiter = waiters.popleft()
            if not waiter.done():
                self._hand_over(signal, waiter)
                return
        self._early_named.setdefault(signal.signal_name, deque()).append(signal)

    def wait_for_awakeable(self, index: int, waiter: Waiter) -> None:
        early = self._early_awakeables.pop(index, None)
        if early is None:
            self._awakeables[index] = waiter
        else:
            waiter.complete(early)

    def wait_for_name(self, name: str, waiter: SignalWaiter) -> None:
        early = self._early_named.get(name)
        if early:
            self._hand_over(early.popleft(), waiter)
        else:
            self._named.setdefault(name, deque()).append(waiter)

    def _hand_over(self, signal: pb.Notification, waiter: SignalWaiter) -> None:
        self._taken.setdefault(signal.signal_name, []).append(waiter)
        waiter.noticed = waiter.awaited
        waiter.complete(signal)

    def awaited(self) -> Iterator[Waiter]:
        for waiter in self._awakeables.values():
            if waiter.awaited:
                yield waiter
        for waiters in self._named.values():
            yield from (waiter for waiter in waiters if waiter.awaited)

    def awaited_ids(self) -> SignalIds:
        indexes = [index for index, waiter in self._awakeables.items() if waiter.awaited] if self._awakeables else ()
        if not self._named:
            return tuple(indexes), ()
        names = [name for name, waiters in self._named.items() if any(waiter.awaited for waiter in waiters)]
        return tuple(indexes), tuple(names)

    def record_taken(self, checkpoint: ep.Checkpoint) -> None:
        """Add to a checkpoint which named signals the handler has awaited or inspected since they arrived."""
        for name, waiters in self._taken.items():
            taken = max((position + 1 for position, waiter in enumerate(waiters) if waiter.noticed), default=0)
            checkpoint.signals[name] = taken
            for position in range(taken):
                if not waiters[position].noticed:
                    checkpoint.unread_signals.add(name=name, position=position)


@lru_cache(maxsize=64)
def awaiting_frame(ids: SignalIds) -> bytes:
    """Encode the frame that shows operators which signals a handler awaits, which the journal does not record."""
    future = pb.Future(waiting_signals=ids[0], waiting_named_signals=ids[1])
    return encode_frame(MessageType.AWAITING_ON, pb.AwaitingOnMessage(awaiting_on=future).SerializeToString())
