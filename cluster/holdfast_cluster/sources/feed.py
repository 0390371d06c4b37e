"""One numbered sequence on its way into the cluster, for as long as that takes.

::

    add ─▶ window ─▶ Ingest ─▶ durable: `position` moves on
              │          │
              │          └─ a record is refused ─▶ the source says what goes in its place: another, none, or the same,
              └─ nobody answers: again, and again      which waits until it is taken

What came before a record that waits is durable, nothing behind it is sent. A source that begins anew at `position`, or
at any place before it, under the same name, loses nothing and doubles nothing.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import takewhile
from typing import Protocol

from holdfast._client.records import Window
from holdfast.ingress_errors import IngressError, Unavailable
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.framing import FRAME_BYTES_MAX
from holdfast_proto.text import one_line

logger = logging.getLogger(__name__)

OPEN_RECORDS_MAX = 8_192
OPEN_BYTES_MAX = 8 * 1024 * 1024
"""Of one feed, not known to be durable. A process may have hundreds of feeds."""
PAUSE_SECONDS_MIN = 0.5
PAUSE_SECONDS_MAX = 15.0
"""Until a record that waits is tried again: the app that takes it may have been registered meanwhile."""
BAD_REQUEST, NOT_FOUND, TOO_LARGE = 400, 404, 413


class Connection(Protocol):
    """The part of `holdfast._client.connection.Connection` that is needed here."""

    async def ingest(
        self, batches: Callable[[], AsyncIterator[pb.IngestBatch]], acknowledged: Callable[[int], None]
    ) -> None: ...


Refused = Callable[[pb.IngestRecord, IngressError], pb.IngestRecord | None]
"""A record and why it was refused; gives what goes in its place, with the same offset."""


class Trouble:
    """Said once when it begins, and once when it is over."""

    def __init__(self, what: str) -> None:
        self.what = what
        self.message = ""

    def begins(self, message: str) -> None:
        if message != self.message:
            logger.warning("%s waits: %s", self.what, one_line(message))
        self.message = message

    def is_over(self) -> None:
        if self.message:
            logger.info("%s goes on", self.what)
            self.message = ""


class Feed:
    """Has a task of its own from `begin` to `close`."""

    def __init__(self, connection: Connection, producer: str, position: int, what: str, refused: Refused) -> None:
        """``what`` names the sequence for people."""
        self.trouble = Trouble(what)
        self.position = position
        """All before this offset is durable, or was passed over."""
        self.moved = asyncio.Event()
        """`position` is another; whoever waits for that clears it."""
        self._connection = connection
        self._producer = producer
        self._refused = refused
        self._window = Window()
        self._unfit: dict[int, IngressError] = {}  # offsets of records that are not to be sent, and why
        self._next = position
        self._moved_at = 0.0  # when `position` last moved, or the empty window got a record
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"holdfast feed of {self.trouble.what}")

    async def close(self) -> None:
        """What is not durable may become so, or not."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            if not self._task.cancelled():
                self._task.result()

    @property
    def load(self) -> float:
        """1 or more: it is full, and whoever adds should wait. Raises what has ended its task, a bug of ours."""
        if self._task is not None and self._task.done():
            self._task.result()
        return max(len(self._window) / OPEN_RECORDS_MAX, self._window.bytes / OPEN_BYTES_MAX)

    @property
    def unacknowledged_seconds(self) -> float:
        """How long records have waited without any acknowledgement; 0 if none waits. Safe to read from any thread."""
        return time.monotonic() - self._moved_at if self._window.bytes else 0.0

    def add(self, record: pb.IngestRecord, unfit: str = "") -> None:
        """Offsets ascend. Taken whatever the `load`, which is for the caller to mind. ``unfit``: why no node would take
        it; it is refused when its turn comes."""
        assert record.offset >= self._next, f"offset {record.offset} comes after {self._next - 1}"
        if unfit:
            self._unfit[record.offset] = IngressError(unfit, BAD_REQUEST)
        else:
            self._check_size(record)
        if not self._window.bytes:
            self._moved_at = time.monotonic()
        self._window.add(record)
        self._next = record.offset + 1
        self._wake.set()

    def skip_to(self, offset: int) -> None:
        """Record that the sequence has no further record before ``offset``, so that `position` can reach it."""
        self._next = max(self._next, offset)
        if not self._window:
            self._move()

    def withdraw(self, offsets: Iterable[int], error: IngressError) -> None:
        """While one record is refused: these, which are behind it, will be for the same reason."""
        self._unfit.update(dict.fromkeys(offsets, error))

    # ------------------------------------------------------------

    async def _run(self) -> None:
        pause = PAUSE_SECONDS_MIN
        while True:
            before = self.position
            trouble = self._refuse_unfit()
            if not trouble:
                try:
                    await self._connection.ingest(self._batches, self._acknowledged)
                except Unavailable as error:  # which was tried again for long enough
                    self.trouble.begins(error.message)
                except IngressError as error:
                    trouble = self._refused_by_node(error)
            if trouble:
                self.trouble.begins(trouble)
                pause = PAUSE_SECONDS_MIN if self.position > before else min(2 * pause, PAUSE_SECONDS_MAX)
                await asyncio.sleep(pause)

    def _check_size(self, record: pb.IngestRecord) -> None:
        """Mark a record as unfit if gRPC would refuse it, because that error does not name the record."""
        size = len(record.body)
        if size <= FRAME_BYTES_MAX:
            size += sum(len(name) + len(value.encode()) for name, value in record.headers.items())
        if size > FRAME_BYTES_MAX:
            message = f"it has {size:,} bytes, the limit is {FRAME_BYTES_MAX:,}"
            self._unfit[record.offset] = IngressError(message, TOO_LARGE)

    def _refuse_unfit(self) -> str:
        """As `_refused_by_node`, of all that come next."""
        while (first := self._window.first) is not None and first.offset in self._unfit:
            if trouble := self._refuse(first, self._unfit[first.offset]):
                return trouble
        return ""

    def _refused_by_node(self, error: IngressError) -> str:
        """Why to wait; empty: it goes on."""
        record = self._window.first
        prefix = "" if record is None else f"record at offset {record.offset}: "
        if record is None or not error.message.startswith(prefix):
            return error.message  # that is not about this record
        return self._refuse(record, IngressError(error.message.removeprefix(prefix), error.code))

    def _refuse(self, record: pb.IngestRecord, error: IngressError) -> str:
        instead = self._refused(record, error)
        if instead is record:
            return f"record at offset {record.offset} is refused: {error.message}"
        assert instead is None or instead.offset == record.offset, "it takes the place of the other"
        self._unfit.pop(record.offset, None)
        if instead is not None:
            self._check_size(instead)
        self._window.replace_first(instead)
        self._move()
        return ""

    async def _batches(self) -> AsyncIterator[pb.IngestBatch]:
        """Until a record is unfit."""
        self._window.begin_again()
        while True:
            while records := self._window.next_batch():
                fit = records
                if self._unfit:
                    fit = list(takewhile(lambda record: record.offset not in self._unfit, records))
                if fit:
                    yield pb.IngestBatch(producer=self._producer, records=fit)
                if len(fit) < len(records):
                    return
            self._wake.clear()
            await self._wake.wait()

    def _acknowledged(self, offset: int) -> None:
        self._window.acknowledged(offset)
        self.trouble.is_over()
        self._move()

    def _move(self) -> None:
        first = self._window.first
        self.position = self._next if first is None else first.offset
        self._moved_at = time.monotonic()
        self.moved.set()
