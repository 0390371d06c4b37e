"""Sends appends to the leader of a public log, over one stream with a few large requests in flight.

A producer has an id and numbers its records with a *sequence*, so the log can drop those that are sent twice. Its
*position* is its next sequence. A *group* holds the records of one append call; see `queue`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import grpc
import grpc.aio

from holdfast._log.nodes import ATTEMPT_SECONDS_MAX, LogNodes, Refusal, new_back_off, wait_to_retry
from holdfast._log.queue import AppendQueue, Group
from holdfast.log_errors import LogError, LogUnavailable, ProducerConflict, TooLarge
from holdfast_proto import log_pb2 as pb
from holdfast_proto.names.producers import temporary_producer_id
from holdfast_proto.system.back_off import BackOff

APPEND_BYTES_MAX = 32 * 1024 * 1024
"""Maximum total size of the records in one append. A node's default limit for a single record is lower."""
REQUESTS_MAX = 2
"""Maximum number of requests in flight. Records that arrive meanwhile make the next request larger. It must not exceed
16, the number of requests per producer whose offsets a log remembers.
"""
QUEUE_BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of the unacknowledged records; above it, appends wait."""
STATUS_WAIT_SECONDS = 1.0
UNKNOWN = "; the records that were sent may or may not be in the log"


class LogProducer:
    """An idempotent producer, which runs a background task from its first append on.

    When the fate of sent records is unknown, an anonymous producer switches to a fresh id. A producer with a given id
    asks the log for its next sequence instead, as it also does at the start.
    """

    def __init__(self, nodes: LogNodes, log: int, producer_id: str | None) -> None:
        self._nodes = nodes
        self._log = log
        self._named = producer_id is not None
        self._producer_id = producer_id or temporary_producer_id()
        self._positioned = not self._named  # Whether the next sequence is known.
        self._queue = AppendQueue()
        self._wake = asyncio.Event()
        self._space_freed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._last_response_at = 0.0  # The time of the last response, or of the first request after an idle period.
        self._closed = False
        self._final: Refusal | None = None  # Set when the producer id was taken over, or the cluster was restored.
        self._history = ""  # That of the cluster when it last responded; see `pb.AppendRequest`.
        self._position_waiters: list[asyncio.Future[int]] = []  # The callers of `position` that are waiting.

    async def wait_for_space(self) -> None:
        """Wait until the queue is below its size limit."""
        self._check_usable()
        while self._queue.bytes > QUEUE_BYTES_MAX:
            self._space_freed.clear()
            await self._space_freed.wait()

    def add(self, records: Sequence[bytes]) -> asyncio.Future[int]:
        """Queue records, and return a future for the offset of the first one. Raises TooLarge."""
        self._check_usable()
        for record in records:
            # If this failed later, it would end the stream and all pending appends.
            if not isinstance(record, bytes):  # pyright: ignore[reportUnnecessaryIsInstance]
                raise TypeError(f"a record must be bytes, not {type(record).__name__}")
        if (size := sum(map(len, records))) > APPEND_BYTES_MAX:
            message = f"an append of {size:,} bytes is too large, the limit is {APPEND_BYTES_MAX:,}"
            raise TooLarge(message, APPEND_BYTES_MAX)
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[int] = loop.create_future()
        self._queue.add(Group(records, size, answer, loop.time()))
        self._ensure_running()
        return answer

    async def position(self) -> int:
        """Return the sequence of the next added record. If the log must be asked, the same stream is then used to
        append.
        """
        self._check_usable()
        if self._positioned:
            return self._queue.next_sequence
        waiter: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._position_waiters.append(waiter)
        self._ensure_running()
        try:
            async with asyncio.timeout(self._nodes.seconds_max):
                return await waiter
        except TimeoutError:
            raise LogUnavailable(f"{self._nodes.address} did not report the producer's next sequence in time") from None

    async def close(self) -> None:
        """Stop the producer. Unacknowledged appends fail, although they may be in the log."""
        self._closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    # ------------------------------------------------------------ internals

    def _check_usable(self) -> None:
        if self._closed:
            raise RuntimeError("this client is closed")
        self._nodes.check_process()
        if self._final is not None:
            raise self._final.error()

    def _ensure_running(self) -> None:
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="holdfast log producer")
            self._task.add_done_callback(self._ended)
        self._wake.set()

    async def _run(self) -> None:
        """Open one stream after another for as long as there is something to send."""
        back_off = new_back_off()
        while True:
            while not self._queue and not self._position_waiters:
                self._wake.clear()
                await self._wake.wait()
            refusal = await self._attempt(back_off)
            self._queue.rewind()
            if not refusal.is_retryable:
                self._refused(refusal)
                continue
            self._check_time(refusal)
            self._nodes.select_next(refusal)
            await wait_to_retry(back_off)

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        self._closed = True
        self._give_up(error or LogUnavailable("the client was closed" + UNKNOWN))

    async def _attempt(self, back_off: BackOff) -> Refusal:
        """Append over one stream until it ends or the node stops responding, and return the reason."""
        address, call = self._nodes.address, self._nodes.stub().AppendStream()
        self._last_response_at = asyncio.get_running_loop().time()
        reader = asyncio.create_task(self._read(call, back_off))
        tasks = (reader, asyncio.create_task(self._write(call)), asyncio.create_task(self._watch()))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            # The third task is `_watch`, which ends only if the node is silent.
            if not tasks[2].done():
                # The reader receives the reason for the failed write.
                await asyncio.wait((reader,), timeout=STATUS_WAIT_SECONDS)
            silent = not reader.done()
        finally:
            call.cancel()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        _raise_bugs(*tasks)
        if silent:
            return self._nodes.refusal(address, None)
        error = reader.exception()
        assert isinstance(error, grpc.aio.AioRpcError), "a stream of appends ends with an error"
        return self._nodes.refusal(address, error)

    async def _write(self, call: Any) -> None:
        """Write requests until `call.write` raises because the stream has ended. `_read` receives the reason."""
        names: dict[str, Any] = {"log": self._log, "producer_id": self._producer_id, "history": self._history}
        if not self._positioned:
            await call.write(pb.AppendRequest(**names))
            names = {}
        while True:
            while not (self._positioned and self._queue.has_unsent and self._queue.requests_in_flight < REQUESTS_MAX):
                self._wake.clear()
                await self._wake.wait()
            if not self._queue.requests_in_flight:
                self._last_response_at = asyncio.get_running_loop().time()
            first_sequence, records = self._queue.next_batch()
            await call.write(pb.AppendRequest(first_sequence=first_sequence, records=records, **names))
            names = {}

    async def _read(self, call: Any, back_off: BackOff) -> None:
        """Process acknowledgements until the stream ends, which raises AioRpcError."""
        loop, queue = asyncio.get_running_loop(), self._queue
        async for answer in call:
            self._last_response_at = loop.time()
            self._history = answer.history or self._history
            for place in answer.appended:
                if not place.count:
                    self._take_position(place.first_sequence)
                elif not place.HasField("first_offset"):
                    raise _error("the node no longer knows the offsets of records that were appended earlier")
                elif not queue.acknowledged(place.first_sequence, place.count, place.first_offset):
                    raise _error("the node acknowledged records that were not in flight")
            back_off.reset()
            self._space_freed.set()
            self._wake.set()
        raise _error("the node ended the stream")

    def _take_position(self, sequence: int) -> None:
        """Continue from the next sequence that the log has reported, and pass it to the callers of `position`."""
        self._queue.renumber(sequence)
        self._positioned = True
        waiters, self._position_waiters = self._position_waiters, []
        for waiting in waiters:
            if not waiting.done():
                waiting.set_result(sequence)

    async def _watch(self) -> None:
        """Return when a request is in flight and the node has been silent for too long."""
        loop = asyncio.get_running_loop()
        # This polls, because silence produces no event.
        while loop.time() < self._last_response_at + ATTEMPT_SECONDS_MAX or not self._has_request_in_flight():  # noqa: ASYNC110
            await asyncio.sleep(ATTEMPT_SECONDS_MAX / 10)

    def _has_request_in_flight(self) -> bool:
        # An unpositioned producer has a position request in flight.
        return bool(self._queue.requests_in_flight) or not self._positioned

    # ------------------------------------------------------------ refusals

    def _refused(self, refusal: Refusal) -> None:
        """Handle a permanent refusal by failing the affected groups."""
        error = refusal.error()
        if refusal.kind == "too_large":
            self._refuse_large(refusal.details, error)
        elif refusal.kind == "unknown_producer" and not self._named:
            # Groups that were sent only once are not in the log, and continue under a fresh id.
            self._fail_groups(lambda group: group.attempts > 1, ProducerConflict(f"{error}{UNKNOWN}"))
        else:
            if refusal.kind in ("producer_taken", "other_record", "restored"):
                self._final = refusal
            self._give_up(error)

    def _refuse_large(self, details: pb.LogError, error: LogError) -> None:
        """Fail the groups that exceed the node's size limit, or all groups if the log may already have one of those."""
        limit, first = details.too_large.limit, details.first_sequence
        large = [group for group in self._queue.groups() if _is_too_large(group, limit, first)]
        if not large or any(group.attempts > 1 for group in large):
            self._give_up(error)  # Another node with a higher limit may have accepted it.
        else:
            self._queue.remove(lambda group: group in large, error)

    def _check_time(self, refusal: Refusal) -> None:
        """Fail the groups that have waited longer than the timeout. Called after each failed attempt."""
        oldest, now = self._queue.oldest, asyncio.get_running_loop().time()
        latest = now - self._nodes.seconds_max
        if oldest is None or oldest.since > latest:
            return
        error = LogUnavailable(f"no answer within {now - oldest.since:.1f} s{UNKNOWN}: {refusal.message}")
        self._fail_groups(lambda group: group.attempts > 0 or group.since <= latest, error)

    def _give_up(self, error: BaseException) -> None:
        """Fail all queued groups, and all callers of `position`, with ``error``."""
        self._queue.rewind()
        self._fail_groups(lambda _: True, error)
        waiters, self._position_waiters = self._position_waiters, []
        for waiting in waiters:
            if not waiting.done():
                waiting.set_exception(error)

    def _fail_groups(self, unwanted: Callable[[Group], bool], error: BaseException) -> None:
        """Fail the matching groups. Their sequences may be in use in the log, so they are not reused under this id."""
        self._queue.remove(unwanted, error)
        if self._named:
            self._positioned = False
        else:
            self._producer_id = temporary_producer_id()
            self._queue.renumber(0)
        for group in self._queue.groups():
            group.attempts = 0
        self._space_freed.set()


def _is_too_large(group: Group, limit: int, first_sequence: int) -> bool:
    """Return whether the group has a record over the limit, or was alone in a request that exceeded it."""
    if any(len(record) > limit for record in group.records):
        return True
    return group.first_sequence == first_sequence and group.size > limit


def _raise_bugs(*tasks: asyncio.Task[None]) -> None:
    """Re-raise any task's error other than a broken stream or a cancellation, because it is a bug."""
    for task in tasks:
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, grpc.aio.AioRpcError | asyncio.InvalidStateError):
            raise error


def _error(message: str) -> grpc.aio.AioRpcError:
    metadata = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.UNKNOWN, metadata, metadata, message)
