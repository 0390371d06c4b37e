"""Buffers the items that a handler and its steps emit, and sends them to the node.

::

    ctx.emit, emit ─▶ pending ── immediately, then every 10 ms ─▶ Items frames ─▶ the node, which numbers them
                        └── full: the handler is paused, and steps wait ──┘

A handler emits the same items in each attempt, so those that the node already has are skipped. A step may emit
different items when it runs again, so the node is first asked to retract the step's earlier ones.

*Items* are values, such as a model's tokens, that clients read from the invocation's stream while it runs.
"""

from __future__ import annotations

import asyncio
from threading import Condition, Lock, get_ident
from typing import Any, Protocol

from holdfast._calls import wire
from holdfast._handler.attempt.payloads import AttemptPayloads
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.journal.size import too_large, worded_for
from holdfast._values.mode import Mode, in_mode
from holdfast._values.reading import with_loss
from holdfast.errors import TerminalError
from holdfast.serde import Serde, loss_in_own_fields, serde_of_report
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import SIZE_ADVICE, MessageType, encode_frame

FLUSH_INTERVAL_SECONDS = 0.01
"""Shortest time between two flushes, which caps a fast token stream at 100 frames a second."""
PENDING_BYTES_MAX = 256 * 1024
"""Emitting waits while more than this is pending."""
FRAME_BYTES = 1024 * 1024
"""Size after which further items go into a new frame."""
ITEM_BYTES_MAX = 1024 * 1024
ITEM_OVERHEAD_BYTES = 32
HANDLER = 0
"""The step number of items that the handler itself emits."""


class EmitterOwner(Protocol):
    """The interface that an `Emitter` needs from its attempt."""

    def advance(self) -> None:
        """Call `Emitter.flush` and resume the handler, unless the output is congested."""
        ...

    def send_frames(self, frames: list[bytes]) -> None: ...


class Emitter:
    """The item buffer of one attempt. Any thread may add items; everything else runs on the process's event loop."""

    def __init__(
        self,
        owner: EmitterOwner,
        loop: asyncio.AbstractEventLoop,
        thread: int,
        known: int = 0,
        has_step_items: bool = False,
    ) -> None:
        """``thread`` is the id of the loop's thread; ``known`` is how many of the handler's items the node has."""
        self.owner = owner
        self.kept_ms = 0
        """How long the stream is retained after the invocation ends; 0 selects the node's default."""
        self.has_step_items = has_step_items
        """Whether any step has emitted, in which case a step that runs again must send a retraction."""
        self._known = known
        self._loop = loop
        self.thread = thread
        self._emitted = 0  # by the handler itself, in this attempt
        self._pending: list[tuple[int, bytes | None]] = []  # step and value; None retracts the step's items
        self._bytes = 0
        self._flushed_at = 0.0
        self._scheduled = False
        self._closed = False
        self._lock = Lock()  # guards the above
        self._changed = Condition(self._lock)
        self._waiting: list[asyncio.Future[None]] = []

    @property
    def is_full(self) -> bool:
        return self._bytes > PENDING_BYTES_MAX

    def add(self, step: int, value: bytes | None) -> None:
        with self._lock:
            if self._closed:
                return
            if step == HANDLER:
                self._emitted += 1
                if self._emitted <= self._known:
                    return
            else:
                self.has_step_items = True
            self._pending.append((step, value))
            self._bytes += len(value or b"") + ITEM_OVERHEAD_BYTES
            scheduled, self._scheduled = self._scheduled, True
        if scheduled:
            return
        if get_ident() == self.thread:
            self._schedule()
        else:
            self._loop.call_soon_threadsafe(self._schedule)

    def wait_in_thread(self) -> None:
        """Block the calling thread until the buffer is no longer full."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed or not self.is_full)

    async def wait(self) -> None:
        """Wait on the process's event loop until the buffer is no longer full."""
        while self.is_full and not self._closed:
            drained = self._loop.create_future()
            self._waiting.append(drained)
            await drained

    # ---------------------------------------------------------------- on the process's event loop

    def _schedule(self) -> None:
        seconds = self._flushed_at + FLUSH_INTERVAL_SECONDS - self._loop.time()
        if seconds <= 0 or self.is_full:
            self._loop.call_soon(self._due)
        else:
            self._loop.call_later(seconds, self._due)

    def _due(self) -> None:
        self._scheduled = False
        if self._pending:
            self.owner.advance()

    def flush(self) -> None:
        """Send the pending items."""
        if not self._pending:
            return
        self.owner.send_frames(self.take())

    def take(self) -> list[bytes]:
        """Remove the pending items, return them as frames, and wake the waiting producers."""
        with self._lock:
            pending, size, self._pending, self._bytes = self._pending, self._bytes, [], 0
            first = self._emitted - sum([step == HANDLER for step, _ in pending])
            self._changed.notify_all()
        self._flushed_at = self._loop.time()
        waiting, self._waiting = self._waiting, []
        for drained in waiting:
            if not drained.done():
                drained.set_result(None)
        values = [value for _, value in pending if value is not None]
        if len(values) == len(pending) and size <= FRAME_BYTES and len({step for step, _ in pending}) == 1:
            step, _ = pending[0]  # the common case: one step, one frame
            message = ep.Items(step=step, kept_ms=self.kept_ms, first=0 if step else first, values=values)
            return [encode_frame(MessageType.ITEMS, message.SerializeToString())]
        frames: list[bytes] = []
        message, size = ep.Items(), 0
        for step, value in pending:
            if message.values and (step != message.step or size > FRAME_BYTES or value is None):
                frames.append(encode_frame(MessageType.ITEMS, message.SerializeToString()))
                message, size = ep.Items(), 0
            if not message.values:
                message.step, message.kept_ms = step, self.kept_ms
                if step == HANDLER:
                    message.first = first
            if value is None:
                message.again = True
                frames.append(encode_frame(MessageType.ITEMS, message.SerializeToString()))
                message = ep.Items()
                continue
            message.values.append(value)
            size += len(value)
            first += step == HANDLER
        if message.values:
            frames.append(encode_frame(MessageType.ITEMS, message.SerializeToString()))
        return frames

    def close(self) -> None:
        """Wake the waiting producers and drop all further items, because the attempt has ended."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        for drained in self._waiting:
            if not drained.done():
                drained.set_result(None)


def serialize_item(
    item: Any, serde: Serde[Any] | None, payloads: AttemptPayloads | None, rules: int = CURRENT_RULES
) -> bytes:
    """Serialize an item. Raises TerminalError if that fails or the item is too large."""
    chosen = serde if serde is not None else serde_of_report(item)
    with in_mode(Mode.unchecked):  # Readers of a stream mostly take its JSON as it is.
        content = wire.write_value(chosen, item, "an emitted item")
    if serde is None and (loss := loss_in_own_fields(item)):
        content = with_loss(content, None, f"an emitted item would not arrive unchanged: {loss}")
    if len(content) > ITEM_BYTES_MAX:
        message = f"an emitted item has {len(content):,} bytes, the limit is {ITEM_BYTES_MAX:,}"
        message += f": store it elsewhere, and emit a reference; {SIZE_ADVICE}"
        raise TerminalError(worded_for(message, rules), code=413)
    if payloads is not None and payloads.item_exceeds(content, ITEM_BYTES_MAX):
        raise too_large("an emitted item", len(content), ITEM_BYTES_MAX, rules)
    return content
