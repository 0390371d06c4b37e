"""The gRPC API of public logs, the replicated append-only logs that clients use directly: `holdfast.log.v1.Log` in
log.proto.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from typing import NoReturn, TypeVar

import grpc
import grpc.aio

from holdfast_cluster.core.public_log.append_stream import AppendStream, AppendStreams, Context, StreamRefused
from holdfast_cluster.core.public_log.errors import Addresses, refusal_of
from holdfast_cluster.core.public_log.public_logs import PublicLogs
from holdfast_cluster.core.public_log.repeats import check_repeats
from holdfast_log.public.errors import LogRestored, NotReady
from holdfast_log.public.options import MIB
from holdfast_log.public.producers import Appended
from holdfast_log.types import LogError
from holdfast_proto import log_pb2 as pb
from holdfast_proto import log_pb2_grpc

logger = logging.getLogger(__name__)

READ_RECORDS_MAX = 16_384
"""Records in one message. With records of a few bytes, their number costs more than their size."""
TAIL_MESSAGE_BYTES = MIB
"""Record bytes in one message of a tail, unless the client asks for less or a single record is larger."""

Failed = Callable[[LogError], None]
A = TypeVar("A")


class LogServicer(log_pb2_grpc.LogServicer):
    """Implements the RPCs of log.proto. ``addresses`` finds a leader's address, to redirect clients to it."""

    def __init__(self, logs: PublicLogs, addresses: Addresses, history: Callable[[], str] = str) -> None:
        """``history`` returns the name of the cluster's history, for `AppendStream` and `Tail`."""
        self._history = history
        self._logs = logs
        self._addresses = addresses
        self._streams = AppendStreams()

    def close(self) -> None:
        """End tails at once, and append streams when their pending requests are answered."""
        self._logs.close()
        self._streams.end(NotReady("the node is stopping"))

    async def Append(self, request: pb.AppendRequest, context: Context) -> pb.AppendResponse:
        producer_id, records = request.producer_id.encode(), list(request.records)
        try:
            await check_repeats(self._logs, self._logs.get(request.log), producer_id, request.first_sequence, records)
        except (LogError, OSError) as error:
            await self._abort(context, error)

        def ask(done: Callable[[Sequence[Appended]], None], failed: Failed) -> None:
            self._logs.get(request.log).append(producer_id, request.first_sequence, records, done, failed)

        appended = await self._answer(context, ask)
        return pb.AppendResponse(
            appended=[
                pb.Appended(first_sequence=each.first_sequence, count=each.count, first_offset=each.first_offset)
                for each in appended
            ]
        )

    async def AppendStream(  # type: ignore[override]  # the stub knows iterators only, grpc.aio also reads and writes
        self, request_iterator: AsyncIterator[pb.AppendRequest], context: Context
    ) -> None:
        stream = AppendStream(self._logs, self._streams, self._history)
        self._streams.add(stream)
        try:
            await stream.run(context)
        except StreamRefused as refused:
            await self._abort(context, refused.error, refused.first_sequence)
        finally:
            self._streams.discard(stream)

    async def Read(self, request: pb.ReadRequest, context: Context) -> pb.ReadResponse:
        try:
            log = self._logs.readable(request.log)
            reader = self._logs.reader(log, request.from_offset)
            bytes_max = min(request.max_bytes or log.options.read_bytes, log.options.read_bytes)
            records = await reader.next(min(request.max_records or READ_RECORDS_MAX, READ_RECORDS_MAX), bytes_max)
        except (LogError, OSError) as error:
            await self._abort(context, error)
        return pb.ReadResponse(first_offset=request.from_offset, records=records, tail_offset=log.state.next_offset)

    async def Tail(  # type: ignore[override]  # as above
        self, request: pb.TailRequest, context: Context
    ) -> None:
        try:
            log = self._logs.readable(request.log)
            history = self._checked_history(request)
            offset = request.from_offset if request.HasField("from_offset") else log.state.next_offset
            reader = self._logs.reader(log, offset)
            bytes_max = min(request.max_bytes or TAIL_MESSAGE_BYTES, TAIL_MESSAGE_BYTES)
            await context.send_initial_metadata(())  # Confirm the call, since there may be no record for days.
            if history and request.HasField("history"):
                await context.write(
                    pb.ReadResponse(first_offset=offset, tail_offset=log.state.next_offset, history=history)
                )
            while True:
                first = reader.offset
                records = await reader.next(READ_RECORDS_MAX, bytes_max)
                if not records:
                    await reader.wait()
                    continue
                history = history or self._checked_history(request)
                # The write waits while the client does not read, which is all the backpressure that is needed.
                await context.write(
                    pb.ReadResponse(
                        first_offset=first, records=records, tail_offset=log.state.next_offset, history=history
                    )
                )
        except (LogError, OSError) as error:
            await self._abort(context, error)

    def _checked_history(self, request: pb.TailRequest) -> str:
        """Return the cluster's history, or "" on an empty node that may not know it yet. Raises LogRestored."""
        log = self._logs.get(request.log)
        history = self._history() if log.group.leader or log.state.next_offset else ""
        if history and request.history not in ("", history):
            raise LogRestored(request.log)
        return history

    async def FindTail(self, request: pb.FindTailRequest, context: Context) -> pb.FindTailResponse:
        def ask(done: Callable[[None], None], failed: Failed) -> None:
            log = self._logs.readable(request.log)
            if request.local:
                done(None)
            else:
                log.confirm_read(lambda: done(None), failed)

        await self._answer(context, ask)
        log = self._logs.get(request.log)
        sequence = log.next_sequence(request.producer_id.encode()) if request.producer_id else None
        return pb.FindTailResponse(
            first_offset=log.state.first_offset,
            tail_offset=log.state.next_offset,
            next_sequence=sequence,
            leader=log.group.leader or "",
        )

    async def Trim(self, request: pb.TrimRequest, context: Context) -> pb.TrimResponse:
        def ask(done: Callable[[None], None], failed: Failed) -> None:
            self._logs.get(request.log).trim(request.before_offset, lambda: done(None), failed)

        await self._answer(context, ask)
        return pb.TrimResponse(first_offset=self._logs.get(request.log).state.first_offset)

    # ------------------------------------------------------------

    async def _answer(self, context: Context, ask: Callable[[Callable[[A], None], Failed], None]) -> A:
        """Run ``ask`` and await its result, or abort the RPC with its error. A late result after a disconnect is
        ignored.
        """
        answer: asyncio.Future[A] = asyncio.get_running_loop().create_future()

        def done(result: A) -> None:
            if not answer.done():
                answer.set_result(result)

        def failed(error: LogError) -> None:
            if not answer.done():
                answer.set_exception(error)

        try:
            ask(done, failed)
            return await answer
        except LogError as error:
            await self._abort(context, error)

    async def _abort(self, context: Context, error: Exception, first_sequence: int | None = None) -> NoReturn:
        refusal = refusal_of(error, self._addresses, first_sequence)
        if refusal.status is grpc.StatusCode.INTERNAL:
            logger.error("a request to a public log failed: %s", error)
        await context.abort(refusal.status, refusal.message, refusal.metadata())
        raise AssertionError("abort raises")
