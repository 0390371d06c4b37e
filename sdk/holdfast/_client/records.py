"""Buffers the records of a producer (`client.ingest`) and streams them to a node until they are durable.

::

    send ─▶ unsent ─▶ sent ─▶ durable, and removed from the buffer
               ▲        │
               └────────┘ the stream broke: they are resent to whichever node responds

Nodes drop duplicates, so resending is always safe.

A *record* is one call of a handler whose result is not awaited. The producer numbers its records with increasing
*offsets*, by which nodes recognise duplicates. Its *digests* let them refuse other content at an offset that they know.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from hashlib import blake2b

from holdfast._client.connection import Connection
from holdfast._sdk_logger import SdkLogger
from holdfast.ingress_errors import CallTimeout, IngressError, Unavailable
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features.refusals import Reason

logger = SdkLogger()

WINDOW_RECORDS_MAX = 8_192
WINDOW_BYTES_MAX = 32 * 1024 * 1024
"""Maximum size of the unacknowledged records; above it, senders wait. The window is twice what a node processes at once
for one stream, so the node never runs dry.
"""
BATCH_RECORDS_MAX = 512
BATCH_BYTES_MAX = 1024 * 1024
"""Maximum size of the records in one message. A larger record is sent alone."""
RESTORED = 412
"""The code with which a cluster refuses a producer whose records it acknowledged before a restore or a recovery."""


def digests_of(record: pb.IngestRecord, content: bytes, previous: pb.RecordDigests) -> pb.RecordDigests:
    """Return the digests of a record that follows the one with ``previous``. They are stored, so they must not change.

    ``content`` is the body with sorted dicts and sets, and before any codec, whose keys may be rotated. Headers don't
    count, since they may hold a trace's id.
    """
    target = record.target
    digest = _hash(f"{target.service}/{target.handler}/{len(target.key)}/{target.key}".encode() + content)
    span, running = _hash(b"%d %d" % (previous.span, record.offset)), _hash(b"%d %d" % (previous.running, digest))
    return pb.RecordDigests(digest=digest, span=span, running=running)


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest())


class Window:
    """The unacknowledged records with their sizes, in ascending order of offset."""

    def __init__(self, history: str = "") -> None:
        self.history = history  # That of the cluster when it acknowledged records; see `pb.IngestBatch`.
        self.durable = -1  # All records up to this offset are durable.
        self._sent: deque[tuple[int, pb.IngestRecord]] = deque()  # Sent on the current stream.
        self._unsent: deque[tuple[int, pb.IngestRecord]] = deque()
        self._resent_through = -1  # The highest offset that was in flight when a stream was lost.
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._sent) + len(self._unsent)

    @property
    def is_full(self) -> bool:
        return len(self) >= WINDOW_RECORDS_MAX or self.bytes >= WINDOW_BYTES_MAX

    @property
    def first(self) -> pb.IngestRecord | None:
        """The oldest unacknowledged record, if any."""
        oldest = self._sent or self._unsent
        return oldest[0][1] if oldest else None

    @property
    def has_batch(self) -> bool:
        """Whether the unsent records fill a whole batch."""
        return len(self._unsent) >= BATCH_RECORDS_MAX

    def add(self, record: pb.IngestRecord) -> None:
        size = record.ByteSize()
        self._unsent.append((size, record))
        self.bytes += size

    def next_batch(self) -> list[pb.IngestRecord]:
        """Return the records for the next message, and mark them as sent."""
        batch: list[pb.IngestRecord] = []
        bytes_left = BATCH_BYTES_MAX
        while self._unsent and len(batch) < BATCH_RECORDS_MAX and (not batch or self._unsent[0][0] <= bytes_left):
            size, record = self._unsent.popleft()
            self._sent.append((size, record))
            batch.append(record)
            bytes_left -= size
        return batch

    def acknowledged(self, offset: int, history: str) -> None:
        """Remove the sent records up to ``offset``, which are durable."""
        self.history = history
        while self._sent and self._sent[0][1].offset <= offset:
            size, record = self._sent.popleft()
            self.bytes -= size
            self.durable = record.offset

    def is_resent(self, offset: int) -> bool:
        """Return whether the cluster may have got this record from a stream that was lost."""
        return offset <= self._resent_through

    def rewind(self) -> None:
        """Mark all records as unsent, because the stream was lost."""
        if self._sent:
            self._resent_through = max(self._resent_through, self._sent[-1][1].offset)
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()

    def replace_first(self, record: pb.IngestRecord | None) -> None:
        """Replace the oldest record after its refusal has ended the stream. None removes it."""
        self.rewind()
        self.bytes -= self._unsent.popleft()[0]
        if record is not None:
            size = record.ByteSize()
            self._unsent.appendleft((size, record))
            self.bytes += size


class RecordStream:
    """Sends a producer's records in a background task. The task ends early if a record is refused or no
    node responds."""

    def __init__(self, connection: Connection, producer: str, seconds_max: float | None) -> None:
        self._connection = connection
        self._producer = producer
        self._seconds_max = seconds_max
        self._window = Window()
        self.last_dropped = -1
        self.failed_keys: dict[int, str] = {}
        self._last_compared = -1  # See `pb.IngestAck`.
        self._digests = pb.RecordDigests()  # Those of the last added record.
        self._last = -1  # The offset of the last added record.
        self._send_lock = asyncio.Lock()  # Concurrent senders proceed in order of arrival.
        self._wake = asyncio.Event()  # Set when there are records to send, or the producer is finishing.
        self._changed = asyncio.Event()  # Set when the window may have free space.
        self._finishing = False
        self._has_sent_last_check = False
        self._task: asyncio.Task[None] | None = None

    @property
    def durable(self) -> int:
        """The offset up to which all records are durable; -1 before the first acknowledgement."""
        return self._window.durable

    def start(self) -> None:
        if self._task is not None:
            raise RuntimeError("a producer can be used only once; call client.ingest(...) for another")
        self._task = asyncio.get_running_loop().create_task(self._send(), name="holdfast producer")
        self._task.add_done_callback(lambda _: self._changed.set())

    async def add(self, record: pb.IngestRecord, content: bytes) -> None:
        """Add a record, waiting while the window is full. ``content`` is for `digests_of`. Raises IngressError,
        CallTimeout, ValueError."""
        async with self._send_lock:
            if self._window.has_batch:
                await asyncio.sleep(0)  # A sender that never waits would starve the event loop.
            if self._window.is_full:
                await self._wait_for_space()
            self._check_open()
            if record.offset <= self._last:
                raise ValueError(f"offset {record.offset} comes after {self._last}; offsets must increase")
            digests = digests_of(record, content, self._digests)
            record.digests.CopyFrom(digests)
            self._window.add(self._connection.prepared(record))
            self._last, self._digests = record.offset, digests
            self._wake.set()

    async def finish(self) -> None:
        """Wait until all records are durable. Raises IngressError, CallTimeout."""
        assert self._task is not None, "the stream was started"
        self._finishing = True
        self._wake.set()
        done, _ = await asyncio.wait([self._task], timeout=self._seconds_max)
        if not done:
            raise self._timeout_error()
        if self._task.cancelled():
            raise RuntimeError(f"the client was closed; {self._unacknowledged_advice()}")
        self._task.result()
        if self._window:
            raise Unavailable(f"the node ended the stream; {self._unacknowledged_advice()}")
        if self.last_dropped == self._last > self._last_compared:
            logger.warning(
                "the cluster dropped the last records of producer %r, up to offset %d, as repeats, and could not "
                "compare their content. That is right if you are resending a part of a sequence; a new one needs a new "
                "name",
                self._producer,
                self.last_dropped,
            )

    async def close(self) -> None:
        """Stop sending. Unacknowledged records may or may not become durable."""
        assert self._task is not None, "the stream was started"
        self._finishing = True
        self._task.cancel()
        await asyncio.wait([self._task])
        if not self._task.cancelled():
            self._task.exception()  # Mark it as retrieved: a sender has seen it, or another error ended the block.
        if self.failed_keys:
            logger.warning(
                "producer %r has started nothing for %d of its records, because their keys name work that has failed, "
                "or was cancelled or killed, such as offset %d and %s. producer.failed_keys lists them; reset that "
                "work, or send it with rerun_failed=True",
                self._producer,
                len(self.failed_keys),
                *min(self.failed_keys.items()),
            )

    # ------------------------------------------------------------ internals

    async def _send(self) -> None:
        try:
            await self._connection.ingest(self._batches, self._acknowledged, self._dropped)
        except IngressError as error:
            if error.reason == Reason.OTHER_RECORD:
                error.resume_after, error.offset = error.offset, None
            if error.code != RESTORED:
                raise
            advice = "send all records again with a new client.ingest(...), which drops those that the cluster has"
            self._window.durable = -1
            logger.error("%s; %s", error.message, advice)  # A program that only watches `durable` gets no exception.
            raise IngressError(f"{error.message}; {advice}", RESTORED) from None

    async def _wait_for_space(self) -> None:
        try:
            async with asyncio.timeout(self._seconds_max):
                while self._window.is_full and self._task is not None and not self._task.done():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise self._timeout_error() from None

    def _check_open(self) -> None:
        """Raise the error that ended the stream, or RuntimeError if the producer is not open."""
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task.result()
        if self._task is None or self._task.done() or self._finishing:
            raise RuntimeError("a producer accepts records only inside its `with` block, while its client is open")

    def _timeout_error(self) -> CallTimeout:
        return CallTimeout(f"timed out after {self._seconds_max:g} s: {self._unacknowledged_advice()}")

    def _unacknowledged_advice(self) -> str:
        return (
            f"the records of producer {self._producer!r} after offset {self.durable} are not known to be durable; "
            "it is safe to send them again"
        )

    async def _batches(self) -> AsyncIterator[pb.IngestBatch]:
        """Yield the batches for one gRPC stream, starting with all unacknowledged records."""
        window, is_checked = self._window, not self._window.history
        window.rewind()
        while True:
            while records := window.next_batch():
                is_checked = True
                yield pb.IngestBatch(producer=self._producer, records=records, history=window.history)
            if self._finishing:
                # The stream that took the last records broke, perhaps for a restore. Ask only once, because a cluster
                # that is merely down still has them.
                if not (is_checked or self._has_sent_last_check):
                    self._has_sent_last_check = True
                    yield pb.IngestBatch(producer=self._producer, history=window.history)
                return
            self._wake.clear()
            await self._wake.wait()

    def _acknowledged(self, offset: int, history: str) -> None:
        self._window.acknowledged(offset, history)
        self._changed.set()

    def _dropped(self, ack: pb.IngestAck) -> None:
        self.failed_keys.update(sorted(ack.failed_keys.items()))
        if ack.HasField("last_dropped") and not self._window.is_resent(ack.last_dropped):
            self.last_dropped = max(self.last_dropped, ack.last_dropped)
        if ack.HasField("last_compared"):
            self._last_compared = max(self._last_compared, ack.last_compared)
