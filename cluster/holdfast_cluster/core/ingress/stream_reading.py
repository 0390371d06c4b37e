"""Serves an invocation's stream to clients, fetching each page only after the client has consumed the previous one.

::

    reader ── ReadStream(offset) ──▶ the partition's leader, which waits until there are items
           ◀── StreamRead: items and the next offset ──┘

A stalled reader therefore costs one page and blocks nothing. If the leader vanishes, the next one gets the same
request.

A *rewind* means that only the first ``index`` items that the reader has received are still valid.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable

from holdfast_cluster.core.http.message import CORS, Responder, error_body
from holdfast_cluster.core.ingress.ingress import Ingress
from holdfast_cluster.core.ingress.payloads import ResponseType
from holdfast_cluster.core.ingress.requests import IngressRequest
from holdfast_cluster.core.routing.ingress_error import IngressError, TimedOut
from holdfast_cluster.core.routing.messages import Answer, Result, StreamRead
from holdfast_cluster.core.security.caller import Caller
from holdfast_partition_processor.model.features.stream import StreamPart
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.values.notes import without_note

SILENCE_SECONDS_MAX = 15.0
"""Idle time after which a comment is sent, because proxies close idle connections."""
UNKNOWN_SECONDS_MAX = 1.0
"""Time to wait for a 404 before assuming that the invocation exists and starting the response."""
EVENTS_TYPE = b"content-type: text/event-stream\r\ncache-control: no-store\r\nx-accel-buffering: no\r\n"
ENDED = b"end"
"""Id of the final event. A browser that reconnects with this id has received everything."""


class _Page(IngressRequest):
    """A request for one page of a stream."""

    def __init__(self, ingress: Ingress) -> None:
        super().__init__(ingress.requests)
        self.future: asyncio.Future[StreamRead] = asyncio.get_running_loop().create_future()

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, StreamRead), answer
        if not self.future.done():
            self.future.set_result(answer)

    def on_refused(self, error: IngressError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class StreamPages(AsyncIterator[StreamRead]):
    """The pages of a stream; the last one has the result. Nothing is held between pages. Raises IngressError.

    It is not a generator, because asyncio would try to close one that still waits when a test's node is killed.
    """

    def __init__(
        self, ingress: Ingress, invocation_id: bytes, offset: int, caller: Caller, *, can_move: bool = False
    ) -> None:
        self._can_move = can_move
        self._ingress = ingress
        self._id = invocation_id
        self._offset = offset
        self._caller = caller
        self._has_ended = False

    async def __anext__(self) -> StreamRead:
        while not self._has_ended:
            page = _Page(self._ingress)
            page.can_move = self._can_move
            self._ingress.read_stream(page, self._id, self._offset, self._caller)
            try:
                answer = await page.future
            except TimedOut:
                continue  # a handler may be silent for days
            finally:
                if not page.settled:
                    page.abandon()
            self._offset, self._has_ended = answer.next, answer.result is not None
            self._caller = Caller(namespace=self._caller.namespace)  # The first page has checked the service.
            return answer
        raise StopAsyncIteration


# ---------------------------------------------------------------- server-sent events


class EventStream:
    """Writes an invocation's stream as server-sent events, for a browser's EventSource or any other HTTP client."""

    def __init__(
        self, ingress: Ingress, responder: Responder, invocation_id: bytes, offset: int, is_browser: bool,
        authorize: Callable[[], Awaitable[Caller]],
    ) -> None:  # fmt: skip
        """``authorize`` returns the reader, or raises IngressError. Nothing is sent before it has done so."""
        self._responder = responder
        self._id = invocation_id
        self._is_browser = is_browser
        self._started = False
        self._loop = asyncio.get_running_loop()
        self._silence: asyncio.TimerHandle | None = None
        task = self._loop.create_task(self._run(ingress, offset, authorize))
        responder.on_disconnect = task.cancel

    async def _run(self, ingress: Ingress, offset: int, authorize: Callable[[], Awaitable[Caller]]) -> None:
        responder = self._responder
        try:
            caller = await authorize()
            self._set_silence(UNKNOWN_SECONDS_MAX)
            async for page in StreamPages(ingress, self._id, offset, caller):
                end = b"" if page.result is None else _end(ingress, page.result)
                self._write(b"".join(map(_event, page.parts)) + end)
                while not responder.is_writable:
                    drained = self._loop.create_future()
                    responder.on_drained = lambda drained=drained: drained.done() or drained.set_result(None)
                    await drained
        except IngressError as error:
            if not self._started:
                if not self._is_browser or error.retry_after_seconds is None:
                    responder.refuse(error.code, error.message)
                    return
                self._write(b"retry: 1000\n\n")  # On any status but 200, EventSource would stop reconnecting.
        finally:
            self._set_silence(None)
        responder.end()  # If the final event is missing, the client reconnects to this node or another.

    def _write(self, events: bytes) -> None:
        if not self._started:
            self._started = True
            id_header = b"x-restate-id: %b\r\n" % encode_invocation_id(self._id).encode()
            self._responder.start(200, id_header + EVENTS_TYPE + CORS)
        self._responder.write(events)
        self._set_silence(SILENCE_SECONDS_MAX)

    def _set_silence(self, seconds: float | None) -> None:
        """Send a comment unless something else is sent within ``seconds``; with None, send none."""
        if self._silence is not None:
            self._silence.cancel()
        self._silence = None if seconds is None else self._loop.call_later(seconds, self._write, b":\n\n")


def _event(part: StreamPart) -> bytes:
    if not part.values:
        return b"event: rewind\nid: %d\ndata: %d\n\n" % (part.offset, part.index)
    return b"".join(
        [b"id: %d\n%b" % (part.offset + place, _data(without_note(value))) for place, value in enumerate(part.values)]
    )


def _end(ingress: Ingress, result: Result) -> bytes:
    if result.failure is None:
        declared = ResponseType() if result.ran is None else ingress.requests.response_type_of(*result.ran)
        return b"event: result\nid: %b\n" % ENDED + _data(declared.body_of(result.value or b""))
    failure = result.failure
    body = error_body(failure.code, failure.message, "invocation", dict(failure.metadata))
    return b"event: failure\nid: %b\n" % ENDED + _data(body)


def _data(value: bytes) -> bytes:
    """Encode the data lines of an event. A value that is not UTF-8 becomes a base64 event of type ``bytes``."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return b"event: bytes\ndata: %b\n\n" % b64encode(value)
    if "\n" in text or "\r" in text:
        value = "\ndata: ".join(text.replace("\r\n", "\n").replace("\r", "\n").split("\n")).encode()
    return b"data: %b\n\n" % value
