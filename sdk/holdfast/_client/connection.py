"""The interface between a client and a node, and a wrapper that applies the user's codec.

`holdfast._client.ingress` implements it over gRPC, and `holdfast.testing` for a node in the same process.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, MutableMapping
from contextlib import aclosing
from typing import Any, Protocol, TypeVar

from google.protobuf.message import Message

from holdfast._calls.error_texts import make_readable, readable
from holdfast._calls.repeated_keys import coded_digests, digest_to_seal, seals_differ, sorted_digest, with_sorted_dicts
from holdfast.codec import CODED_HEADER, PLAINTEXT, Codec, decode, encode
from holdfast.ingress_errors import IngressError
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features.events import CODED_AT_RANDOM, CODED_DIGEST_CHARACTERS, SEAL_REASON
from holdfast_proto.features.workflow_messages import START_HEADER, start_body, start_text
from holdfast_proto.names.namespaces import DEFAULT
from holdfast_proto.values.bodies import SORTED_BYTES_MAX, digest_of


class Connection(Protocol):
    """A client's connection to a node. Methods raise IngressError if the node refuses, and Unavailable if none
    responds.
    """

    async def invoke(self, request: pb.InvokeRequest) -> pb.InvokeResponse:
        """Call a handler, and return its result or failure."""
        ...

    async def send(self, request: pb.SendRequest) -> pb.SendResponse:
        """Start an invocation without waiting for its result."""
        ...

    async def attach(self, request: pb.AttachRequest) -> pb.InvokeResponse:
        """Wait for the result of an existing invocation."""
        ...

    async def output(self, request: pb.AttachRequest) -> pb.OutputResponse:
        """Return an invocation's result if it has one, without waiting."""
        ...

    def stream(self, request: pb.StreamRequest) -> AsyncGenerator[pb.StreamBatch]:
        """Yield an invocation's stream up to the batch with its result, reconnecting as needed."""
        ...

    async def stream_url(self, request: pb.StreamUrlRequest) -> pb.StreamUrl:
        """Return a signed URL for an invocation's stream."""
        ...

    async def resolve_awakeable(self, request: pb.ResolveAwakeableRequest) -> None:
        """Complete an awakeable with a value."""

    async def reject_awakeable(self, request: pb.RejectAwakeableRequest) -> None:
        """Complete an awakeable with a failure."""

    async def signal(self, request: pb.SignalRequest) -> None:
        """Send a named signal to an invocation."""

    async def publish(self, request: pb.PublishRequest) -> pb.PublishResponse:
        """Publish an event, and return who has received it."""
        ...

    async def cancel(self, request: pb.AttachRequest) -> None:
        """Ask an invocation to end."""

    async def administer(self, method: str, request: Message, *, safe_to_repeat: bool) -> Any:
        """Run an rpc of the Admin service, and return its response. ``safe_to_repeat`` allows a retry even if the node
        may have received the request.
        """

    def namespace(self) -> str:
        """Return the namespace of the requests. One that the token has chosen is known after an admin rpc's refusal."""
        return DEFAULT

    def now_ms(self) -> int:
        """Return the current time, which is virtual in a test."""
        ...

    async def put_schedule(self, request: admin.PutScheduleRequest) -> admin.ScheduleState:
        """Create or replace a schedule, and return its state."""
        ...

    async def delete_schedule(self, request: admin.ScheduleRequest) -> None:
        """Delete a schedule."""

    def prepared(self, record: pb.IngestRecord) -> pb.IngestRecord:
        """Return the record in its final wire form. It is called once per record, even if the record is resent."""
        ...

    async def ingest(
        self,
        batches: Callable[[], AsyncIterator[pb.IngestBatch]],
        acknowledged: Callable[[int, str], None],
        dropped: Callable[[pb.IngestAck], None] | None = None,
    ) -> None:
        """Send records until all are durable. After a broken stream, ``batches`` is called again for the unacknowledged
        ones. ``acknowledged`` gets the offset and the history of each `pb.IngestAck`, and ``dropped`` each one
        that has ``last_dropped`` or ``failed_keys``.
        """
        ...

    async def close(self) -> None:
        """Release the connection's resources."""


def next_offset(batch: pb.StreamBatch, offset: int) -> int:
    """Return the offset at which to continue after ``batch``, or ``offset`` if the batch is empty."""
    if not batch.parts:
        return offset
    last = batch.parts[-1]
    return last.offset + (len(last.items) or 1)


OTHER_BODY = 422
Answer = TypeVar("Answer")
Request = TypeVar("Request", pb.InvokeRequest, pb.IngestRecord)


class CodedConnection(Connection):
    """A connection that encodes and decodes payloads with a codec. Its methods can also raise CodecFailed.

    A client sets ``lacks_codec`` in each request with a value, and only this class clears it.
    """

    def __init__(self, connection: Connection, codec: Codec) -> None:
        self._connection = connection
        self._codec = codec
        self.encodes = codec is not PLAINTEXT

    def add_digests(self, request: pb.InvokeRequest | pb.PublishRequest, body: bytes, sorted_body: bytes) -> None:
        """Implement `add_digest`. A key that a client of 0.10.0 has used has only the first of these."""
        if sorted_body != body:
            request.sorted_digest = digest_of(encode(self._codec, sorted_body))
        request.headers[CODED_HEADER] = coded_digests(self._codec, digest_to_seal(sorted_body, request.declaration))

    def decoded(self, body: bytes) -> bytes:
        """Return a stored body as its sender wrote it."""
        return decode(self._codec, body)

    async def invoke(self, request: pb.InvokeRequest) -> pb.InvokeResponse:
        return self._decode(await self._start(request, lambda: self._explained(self._connection.invoke(request))))

    async def send(self, request: pb.SendRequest) -> pb.SendResponse:
        return await self._start(request.request, lambda: self._connection.send(request))

    async def _start(self, request: pb.InvokeRequest, submit: Callable[[], Awaitable[Answer]]) -> Answer:
        """Encode and submit a call. A node compares the bodies of an idempotency key, which a cipher makes differ."""
        body = request.body
        self._encode(request)
        try:
            return await submit()
        except IngressError as error:
            if error.code != OTHER_BODY or self._is_other_input(request, body, error):
                raise
        request.headers[CODED_HEADER] = CODED_AT_RANDOM
        return await submit()

    def _is_other_input(self, request: pb.InvokeRequest, body: bytes, refusal: IngressError) -> bool:
        """A refusal has no seal if the node or the first sender runs 0.10.0, or the first input was plain text."""
        if not refusal.reason.startswith(SEAL_REASON):
            return encode(self._codec, body) == request.body
        own = request.headers[CODED_HEADER][CODED_DIGEST_CHARACTERS:]
        return seals_differ(self._codec, (refusal.reason.removeprefix(SEAL_REASON), own))

    async def attach(self, request: pb.AttachRequest) -> pb.InvokeResponse:
        return self._decode(await self._explained(self._connection.attach(request)))

    async def _explained(self, waiting: Awaitable[Answer]) -> Answer:
        """An embedded node ends the wait for a paused invocation with an error that quotes its failure."""
        try:
            return await waiting
        except IngressError as error:
            error.message = readable(self._codec, error.message)
            error.args = (error.message,)
            raise

    async def output(self, request: pb.AttachRequest) -> pb.OutputResponse:
        answer = await self._connection.output(request)
        self._decode(answer.response)
        return answer

    async def stream(self, request: pb.StreamRequest) -> AsyncGenerator[pb.StreamBatch]:
        async with aclosing(self._connection.stream(request)) as batches:
            async for batch in batches:
                for part in batch.parts:
                    part.items[:] = [decode(self._codec, item) for item in part.items]
                self._decode(batch.result)
                yield batch

    async def stream_url(self, request: pb.StreamUrlRequest) -> pb.StreamUrl:
        return await self._connection.stream_url(request)

    async def resolve_awakeable(self, request: pb.ResolveAwakeableRequest) -> None:
        request.value, request.lacks_codec = encode(self._codec, request.value), False
        await self._connection.resolve_awakeable(request)

    async def reject_awakeable(self, request: pb.RejectAwakeableRequest) -> None:
        await self._connection.reject_awakeable(request)

    async def signal(self, request: pb.SignalRequest) -> None:
        request.lacks_codec = False
        if request.HasField("value"):
            request.value = encode(self._codec, request.value)
        if request.headers:
            self._encode_headers(request.headers)
        await self._connection.signal(request)

    async def publish(self, request: pb.PublishRequest) -> pb.PublishResponse:
        request.value, request.lacks_codec = encode(self._codec, request.value), False
        if self._codec is not PLAINTEXT:
            request.headers[CODED_HEADER] = "1"
        return await self._connection.publish(request)

    async def cancel(self, request: pb.AttachRequest) -> None:
        await self._connection.cancel(request)

    async def administer(self, method: str, request: Message, *, safe_to_repeat: bool) -> Any:
        response = await self._connection.administer(method, request, safe_to_repeat=safe_to_repeat)
        make_readable(self._codec, response)
        return response

    def namespace(self) -> str:
        return self._connection.namespace()

    def now_ms(self) -> int:
        return self._connection.now_ms()

    async def put_schedule(self, request: admin.PutScheduleRequest) -> admin.ScheduleState:
        request.schedule.input, request.lacks_codec = encode(self._codec, request.schedule.input), False
        return await self._connection.put_schedule(request)

    async def delete_schedule(self, request: admin.ScheduleRequest) -> None:
        await self._connection.delete_schedule(request)

    def prepared(self, record: pb.IngestRecord) -> pb.IngestRecord:
        return self._connection.prepared(self._encode(record))

    async def ingest(
        self,
        batches: Callable[[], AsyncIterator[pb.IngestBatch]],
        acknowledged: Callable[[int, str], None],
        dropped: Callable[[pb.IngestAck], None] | None = None,
    ) -> None:
        await self._connection.ingest(batches, acknowledged, dropped)

    async def close(self) -> None:
        await self._connection.close()

    def _encode(self, request: Request) -> Request:
        request.body, request.lacks_codec = encode(self._codec, request.body), False
        self._encode_headers(request.headers)
        return request

    def _encode_headers(self, headers: MutableMapping[str, str]) -> None:
        if self._codec is PLAINTEXT:
            return
        headers[CODED_HEADER] = headers.get(CODED_HEADER) or "1"
        if START_HEADER in headers:
            headers[START_HEADER] = start_text(encode(self._codec, start_body(headers[START_HEADER])))

    def _decode(self, response: pb.InvokeResponse) -> pb.InvokeResponse:
        if response.value:
            response.value = decode(self._codec, response.value)
        elif response.HasField("failure"):
            make_readable(self._codec, response.failure)
        return response


class NotConnected(Exception):
    """The cause of a cancellation that has ended a wait for a connection. Its text says why there was none."""


def why_unconnected(expired: TimeoutError) -> str:
    """Return the end of a timeout's message, if the time has run out while no node could be reached."""
    cause = expired.__context__ and expired.__context__.__cause__
    return f"; there was no connection: {cause}" if isinstance(cause, NotConnected) and str(cause) else ""


def add_digest(
    connection: Connection, request: pb.InvokeRequest | pb.PublishRequest, body: bytes, serialize: Callable[[], bytes]
) -> None:
    """Give a request with an idempotency key its digest, unless a node can compute that. ``serialize`` has returned
    ``body``."""
    sorted_body = with_sorted_dicts(body, serialize)
    if isinstance(connection, CodedConnection) and connection.encodes:
        connection.add_digests(request, body, sorted_body)
    elif sorted_body != body or len(body) > SORTED_BYTES_MAX:
        request.sorted_digest = sorted_digest(sorted_body)
