"""The AppendStream RPC: it reads append requests and writes their responses in order, several per message.

::

    context.read ─▶ log.append ─▶ … ─▶ done ─▶ responses ─▶ context.write, all that are ready
         ▲                               │
         └── waits while too much is unanswered or not yet proposed

A gRPC message costs a hundred times as much as a record in it, so nothing here is done per record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import grpc
import grpc.aio

from holdfast_cluster.core.public_log.public_logs import PublicLogs
from holdfast_cluster.core.public_log.repeats import check_repeats
from holdfast_log.public.errors import InvalidRequest, LogRestored, ProducerTaken
from holdfast_log.public.producers import Appended
from holdfast_log.types import LogError
from holdfast_proto import log_pb2 as pb

UNANSWERED_BYTES_MAX = 32 * 1024 * 1024
"""Unanswered bytes of one stream beyond which reading pauses."""
UNANSWERED_REQUESTS_MAX = 1_024

Context = grpc.aio.ServicerContext[Any, Any]


class StreamRefused(Exception):
    """A request was refused, after all earlier ones were answered."""

    def __init__(self, error: LogError, first_sequence: int) -> None:
        super().__init__(str(error))
        self.error = error
        self.first_sequence = first_sequence


class AppendStreams:
    """A node's open append streams, and for each producer the newest stream, which alone may append for it."""

    def __init__(self) -> None:
        self._streams: set[AppendStream] = set()
        self._producers: dict[tuple[int, bytes], AppendStream] = {}

    def add(self, stream: AppendStream) -> None:
        self._streams.add(stream)

    def take_producer(self, stream: AppendStream, log: int, producer_id: bytes) -> None:
        """Make ``stream`` the producer's only stream, and end the previous one.

        The previous stream's unread requests must not be appended: they could land after the producer's new requests,
        or be mistaken for them.
        """
        if producer_id:
            before = self._producers.get((log, producer_id))
            if before is not None:
                before.end(ProducerTaken(producer_id.decode()))
            self._producers[log, producer_id] = stream

    def discard(self, stream: AppendStream) -> None:
        self._streams.discard(stream)
        if self._producers.get(stream.producer) is stream:
            del self._producers[stream.producer]

    def end(self, error: LogError) -> None:
        for stream in self._streams:
            stream.end(error)


class AppendStream:
    """One AppendStream RPC, which carries one producer's appends to one public log."""

    def __init__(self, logs: PublicLogs, streams: AppendStreams, read_history: Callable[[], str]) -> None:
        self._read_history = read_history
        self._history = ""  # read with the first response
        self._logs = logs
        self._streams = streams
        self._producer_id = b""
        self._log = 0
        self._unanswered = 0
        self._unanswered_bytes = 0
        self._answers: list[pb.Appended] = []
        self._changed = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._ended = False  # no more requests are read
        self._refused: StreamRefused | None = None

    @property
    def producer(self) -> tuple[int, bytes]:
        return self._log, self._producer_id

    def end(self, error: LogError) -> None:
        """Stop reading requests, and end the stream with ``error`` once all pending ones are answered."""
        self._refuse(error, 0)

    async def run(self, context: Context) -> None:
        """Serve the RPC until the client ends it and all requests have a response. Raises StreamRefused."""
        reader = asyncio.get_running_loop().create_task(self._read(context))
        reader.add_done_callback(self._reader_ended)
        try:
            while not (self._ended and not self._unanswered and not self._answers):
                await self._changed.wait()
                self._changed.clear()
                if self._answers:
                    answers, self._answers = self._answers, []
                    self._history = self._history or self._read_history()
                    await context.write(pb.AppendResponse(appended=answers, history=self._history))
        finally:
            reader.cancel()
        if self._refused is not None:
            raise self._refused
        await reader  # re-raises the reader's exception, if any

    def _reader_ended(self, _: asyncio.Task[None]) -> None:
        self._ended = True
        self._changed.set()

    async def _read(self, context: Context) -> None:
        first = True
        while not self._ended:
            request = await context.read()
            if request is grpc.aio.EOF:
                return
            assert isinstance(request, pb.AppendRequest)
            try:
                if first:
                    first = False
                    self._start(request)
                    if not request.records:
                        self._ask_position()
                        continue
                self._check_same(request)
                await self._append(request)
            except LogError as error:
                self._refuse(error, request.first_sequence)

    def _start(self, request: pb.AppendRequest) -> None:
        self._log, self._producer_id = request.log, request.producer_id.encode()
        if request.history:
            self._logs.get(self._log).require_leader()  # Another node may be empty, and not know the history yet.
            if request.history != self._read_history():
                raise LogRestored(self._log)
        self._streams.take_producer(self, *self.producer)

    def _ask_position(self) -> None:
        """Answer an empty first request with the producer's next sequence number. Raises LogError."""
        log, producer_id = self._logs.get(self._log), self._producer_id
        if not producer_id:
            raise InvalidRequest("records: an append needs at least one record")

        def confirmed() -> None:
            self._answered(0)
            self._answers.append(pb.Appended(first_sequence=log.next_sequence(producer_id) or 0))

        def failed(error: LogError) -> None:
            self._answered(0)
            self._refuse(error, 0)

        log.confirm(confirmed, failed)
        self._unanswered += 1

    async def _append(self, request: pb.AppendRequest) -> None:
        """Append a request's records, after waiting until the stream and the log have capacity. Raises LogError."""
        log = self._logs.get(self._log)
        records, first_sequence = list(request.records), request.first_sequence
        await check_repeats(self._logs, log, self._producer_id, first_sequence, records)
        while self._unanswered_bytes > UNANSWERED_BYTES_MAX or self._unanswered > UNANSWERED_REQUESTS_MAX:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        while not log.has_capacity:
            await log.capacity_available.wait()
        if self._ended:
            return
        size = sum(map(len, records))

        def done(appended: Sequence[Appended]) -> None:
            self._answered(size)
            for each in appended:
                self._answers.append(
                    pb.Appended(first_sequence=each.first_sequence, count=each.count, first_offset=each.first_offset)
                )

        def failed(error: LogError) -> None:
            self._answered(size)
            self._refuse(error, first_sequence)

        self._unanswered += 1
        self._unanswered_bytes += size
        try:
            log.append(self._producer_id, first_sequence, records, done, failed)
        except LogError:
            self._answered(size)
            raise

    def _check_same(self, request: pb.AppendRequest) -> None:
        if request.log not in (0, self._log) or request.producer_id.encode() not in (b"", self._producer_id):
            raise InvalidRequest("log, producer_id: must be the same as in the stream's first request")

    def _answered(self, size: int) -> None:
        """Release the capacity that a finished request of ``size`` bytes took."""
        self._unanswered -= 1
        self._unanswered_bytes -= size
        self._has_capacity.set()
        self._changed.set()

    def _refuse(self, error: LogError, first_sequence: int) -> None:
        if self._refused is None:
            self._refused = StreamRefused(error, first_sequence)
        self._ended = True
        self._has_capacity.set()
        self._changed.set()
