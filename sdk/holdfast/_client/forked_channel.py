"""A gRPC channel for processes in which grpcio can't work: those under gevent, and those forked after using it.

A fork leaves grpcio's threads and locks in an inconsistent state, and they cannot be reinitialised. Such processes use
our own HTTP/2 implementation, which needs only an event loop. Stubs and clients see no difference: `ForkedChannel`
implements the part of `grpc.aio.Channel` that they use, and its calls raise the same errors.

Other processes use grpcio, because programs may rely on its name resolvers (``xds:``), load balancing and environment
variables. A list of addresses with TLS is the exception: this channel verifies each address by its own name.
"""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64decode
from collections import deque
from collections.abc import AsyncIterable, Callable, Generator, Sequence
from functools import partial
from typing import Any, Self

import grpc
import grpc.aio

from holdfast._client.addresses import HTTPS_PORT, Address, candidates
from holdfast_proto import http2
from holdfast_proto.http2 import Head, Http2Protocol, Settings
from holdfast_proto.journal.framing import FRAME_BYTES_MAX
from holdfast_proto.network.connect_failures import EXPLAINED, Cause, cause_of, describe_causes
from holdfast_proto.network.dialling import first_connection
from holdfast_proto.network.resolver import resolve
from holdfast_proto.notation import text
from holdfast_proto.sessions.grpc_wire import CallFailed, Code, GrpcCall, start_call

CONNECT_SECONDS_MAX = 5.0
TIMEOUT_MS_MAX = 99_999_999
"""The largest value of the grpc-timeout header, which has eight digits."""
SETTINGS = Settings(
    stream_window_bytes=4 * 1024 * 1024,  # This bounds the unread messages of a call.
    connection_window_bytes=2 * FRAME_BYTES_MAX,
    frame_bytes_max=256 * 1024,
)
_STATUS = {status.value[0]: status for status in grpc.StatusCode}
_SCHEMES = ("unix-abstract:", "unix:", "dns:", "ipv4:", "ipv6:")

Metadata = Sequence[tuple[str, str]]
SocketAddress = tuple[str, int, str]
"""A host and port, or the path of a Unix socket."""


def parse_target(target: str) -> list[SocketAddress]:
    """Return the addresses in a gRPC target. Raises ValueError for a target that only grpcio can resolve."""
    scheme = next((each for each in _SCHEMES if target.startswith(each)), "")
    rest = target.removeprefix(scheme)
    if scheme == "unix:":
        return [("", 0, rest.removeprefix("//"))]
    if scheme == "unix-abstract:":
        return [("", 0, f"\0{rest}")]
    if scheme == "dns:" and rest.startswith("//"):
        rest = rest[2:].partition("/")[2]  # Skip the authority, which names the DNS server.
    if target.startswith("xds:"):
        raise ValueError(f"address {target!r} works neither under gevent, nor if a client was used before a fork")
    found = [text.host_port(each, HTTPS_PORT).rpartition(":") for each in rest.split(",")]
    return [(host.strip("[]"), int(port), "") for host, _, port in found]


class ForkedChannel:
    """A channel with one connection, which is opened on demand and reopened when it is lost."""

    def __init__(
        self,
        target: str,
        tls: ssl.SSLContext | None,
        keepalive_s: float,
        keepalive_timeout_s: float,
        authority: str = "",
    ) -> None:
        """``authority`` is that of an `Address`."""
        self._target = target
        self._name = authority
        self._tls = tls
        self._keepalive_s = keepalive_s
        self._keepalive_timeout_s = keepalive_timeout_s
        self._protocol: Http2Protocol | None = None
        self._connecting: asyncio.Task[Http2Protocol] | None = None
        self._capacity = asyncio.Event()  # Set when the connection may have become able to accept another call.
        self._calls: set[ForkedCall] = set()
        host, port, path = parse_target(authority or target)[0]
        self.authority = "localhost" if path else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self.secure = tls is not None
        self.causes: dict[str, Cause] = {}
        """Why each address has failed in the latest attempt to connect."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        for call in list(self._calls):
            call.cancel()
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        protocol = self._protocol
        if protocol is None or protocol.socket is None:
            return
        closed = asyncio.Event()
        protocol.on_closed = closed.set
        protocol.abort("the client was closed")  # TLS would wait for the peer's goodbye, which grpcio does not send.
        await closed.wait()

    def unary_unary(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        start = self.unary_stream(path, request_serializer, response_deserializer)

        def call_method(request: Any, *, timeout: float | None = None, metadata: Metadata = ()) -> _UnaryCall:
            return _UnaryCall(partial(start, request, timeout=timeout, metadata=metadata))

        return call_method

    def unary_stream(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        def call_method(request: Any, *, timeout: float | None = None, metadata: Metadata = ()) -> ForkedCall:
            return ForkedCall(
                self,
                path,
                write=request_serializer,
                read=response_deserializer,
                requests=[request],
                timeout=timeout,
                metadata=metadata,
            )

        return call_method

    def stream_stream(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        def call_method(requests: Any = None, *, timeout: float | None = None, metadata: Metadata = ()) -> ForkedCall:
            return ForkedCall(
                self,
                path,
                write=request_serializer,
                read=response_deserializer,
                requests=requests,
                timeout=timeout,
                metadata=metadata,
            )

        return call_method

    # ------------------------------------------------------------ connection

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the connection state. ``try_to_connect`` is ignored, because `connect` and calls connect."""
        return grpc.ChannelConnectivity.IDLE if self._usable() is None else grpc.ChannelConnectivity.READY

    async def available_connection(self) -> Http2Protocol:
        """Wait for a connection that can accept a call. Raises OSError."""
        while True:
            protocol = await self.connect()
            if protocol.connection.has_capacity:
                return protocol
            self._capacity.clear()
            await self._capacity.wait()

    def _usable(self) -> Http2Protocol | None:
        protocol = self._protocol
        return None if protocol is None or protocol.connection.draining or protocol.connection.closed else protocol

    async def connect(self) -> Http2Protocol:
        """Return a usable connection, connecting if necessary. Raises OSError."""
        protocol = self._usable()
        if protocol is not None:
            return protocol
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.create_task(self._connect(), name="holdfast connecting")
            self._connecting.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._connecting)  # Other callers may be waiting for the same task.

    async def _connect(self) -> Http2Protocol:
        causes: dict[str, Cause] = {}

        async def attempt(address: Address) -> Http2Protocol:
            host, port, path = parse_target(address.target)[0]
            try:
                resolved = [] if path else await resolve(host, port)
                async with asyncio.timeout(CONNECT_SECONDS_MAX):
                    return await self._handshake(address, resolved)
            except OSError as error:
                causes[str(address)] = cause_of(error, has_tls=self.secure)
                raise

        async def discard(protocol: Http2Protocol) -> None:
            protocol.abort("the connection is not needed")

        try:
            self._protocol = await first_connection(candidates(self._target), attempt, discard)
        except OSError:
            self.causes = causes
            raise
        self.causes = {}
        return self._protocol

    async def _handshake(self, address: Address, resolved: list[tuple[str, int]]) -> Http2Protocol:
        host, port, path = parse_target(address.target)[0]
        name = (self._name or address.authority).rpartition(":")[0]
        protocol = await http2.connect(
            host,
            port,
            addresses=resolved,
            unix=path,
            tls=self._tls,
            server_name=name or host or "localhost",
            settings=SETTINGS,
            keepalive_s=self._keepalive_s,
            keepalive_timeout_s=self._keepalive_timeout_s,
        )
        connection, changed = protocol.connection, asyncio.Event()
        connection.on_capacity = changed.set
        try:
            while not connection.ready and not connection.closed:
                changed.clear()
                await changed.wait()
        except BaseException:
            protocol.abort("the peer sent no settings")
            raise
        if connection.closed:
            raise ConnectionError("the peer closed the connection, or does not speak HTTP/2")
        connection.on_capacity = self._capacity.set
        return protocol

    # ------------------------------------------------------------ for calls

    def add_call(self, call: ForkedCall) -> None:
        self._calls.add(call)

    def remove_call(self, call: ForkedCall) -> None:
        self._calls.discard(call)


class _UnaryCall:
    """An awaitable call with one response. It starts when it is awaited."""

    def __init__(self, start: Callable[[], ForkedCall]) -> None:
        self._start = start
        self._trailers: Sequence[tuple[bytes, bytes]] = ()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._response().__await__()

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        """Call this after the response has arrived."""
        return _metadata(self._trailers)

    async def _response(self) -> Any:
        call = self._start()
        try:
            answers = [answer async for answer in call]
        finally:
            call.cancel()
            self._trailers = call.trailers
        if len(answers) != 1:
            raise _error(Code.INTERNAL, f"expected one response, got {len(answers)}")
        return answers[0]


class _Incoming(GrpcCall):
    """The receiving side of a `ForkedCall`. It grants flow-control credit only as messages are read, so a slow reader
    uses bounded memory and delays no other call.
    """

    __slots__ = ("owner",)

    def __init__(self, protocol: Http2Protocol, owner: ForkedCall) -> None:
        super().__init__(protocol)
        self.owner = owner

    def on_head(self, head: Head, ended: bool) -> None:
        self.owner.has_headers = True
        self.owner.notify()
        super().on_head(head, ended)

    def on_trailers(self, head: Head) -> None:
        self.owner.trailers = head.fields
        super().on_trailers(head)

    def on_writable(self) -> None:
        super().on_writable()
        self.owner.notify()

    def received(self, size: int) -> None:
        self.owner.uncredited += size
        self.owner.give_credit()


class ForkedCall:
    """A call with the interface of grpcio's: a cancellable iterator of responses, with `write` if no requests were
    given.
    """

    def __init__(
        self,
        channel: ForkedChannel,
        path: str,
        write: Callable[[Any], bytes],
        read: Callable[[bytes], Any],
        requests: AsyncIterable[Any] | Sequence[Any] | None,
        timeout: float | None,
        metadata: Metadata,
    ) -> None:
        self.has_headers = False
        self.trailers: list[tuple[bytes, bytes]] = []
        self.uncredited = 0  # Received bytes for which the peer has not been granted credit yet.
        self._channel = channel
        self._path = path
        self._serialize, self._parse = write, read
        self._fields = [(name.encode(), value.encode()) for name, value in metadata]
        self._wire: _Incoming | None = None
        self._messages: deque[bytes] = deque()
        self._status: tuple[Code, str] | None = None
        self._cancelled = False
        self._changed = asyncio.Event()  # Replaced after each change, because several tasks may wait.
        self._timer: asyncio.TimerHandle | None = None
        if timeout is not None:
            self._fields.append((b"grpc-timeout", b"%dm" % min(max(int(timeout * 1000), 1), TIMEOUT_MS_MAX)))
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(timeout, self._stop, Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
        channel.add_call(self)
        self._task = asyncio.create_task(self._run(requests), name=f"holdfast call of {path}")

    # ------------------------------------------------------------ grpcio's interface

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        """Return the next response. Raises AioRpcError after all responses that preceded the failure."""
        await self._until(lambda: bool(self._messages))
        if self._messages:
            message = self._messages.popleft()
            self.give_credit()
            return self._parse(message)
        self._check()
        raise StopAsyncIteration

    async def read(self) -> Any:
        """Return the next response, or EOF after the last. Raises AioRpcError."""
        return await anext(self, grpc.aio.EOF)

    async def initial_metadata(self) -> None:
        """Wait until the node has accepted or ended the call."""
        await self._until(lambda: self.has_headers)

    async def write(self, request: Any) -> None:
        """Send a request. Raises AioRpcError or InvalidStateError if the call has ended."""
        await self._until(lambda: self._wire is not None)
        if self._status is None and self._wire is not None:
            wire = self._wire
            wire.send(self._serialize(request))
            await asyncio.sleep(0)  # Let the message be flushed, and further requests accumulate.
            await self._until(lambda: wire.writable)
        if self._status is not None:
            self._check()
            raise asyncio.InvalidStateError("the call has ended")

    async def done_writing(self) -> None:
        await self._until(lambda: self._wire is not None)
        if self._status is None and self._wire is not None:
            self._wire.stream.send(b"", end=True)

    def done(self) -> bool:
        return self._status is not None

    def cancel(self) -> bool:
        if self._status is not None:
            return False
        self._cancelled = True
        self._stop(Code.CANCELLED, "Locally cancelled by application!")
        return True

    # ------------------------------------------------------------ events from the connection

    def notify(self) -> None:
        """Wake the tasks that wait for the call's state to change."""
        self._changed.set()
        self._changed = asyncio.Event()

    def give_credit(self) -> None:
        """Grant credit if no message is waiting to be read. It cannot wait for the next read, because the next message
        may be larger than the window.
        """
        if self.uncredited and not self._messages and self._wire is not None:
            self._wire.stream.consumed(self.uncredited)
            self.uncredited = 0

    def _take(self, message: bytes) -> None:
        self._messages.append(message)
        self.notify()

    def _end(self, code: Code, details: str) -> None:
        """Record the final status. Only the first call has an effect."""
        if self._status is None:
            self._status = code, details
            if self._timer is not None:
                self._timer.cancel()
            self._task.cancel()  # No more requests can be written.
            self._channel.remove_call(self)
            self.notify()

    # ------------------------------------------------------------ internals

    async def _run(self, requests: AsyncIterable[Any] | Sequence[Any] | None) -> None:
        """Start the call on a connection, and send ``requests`` unless the caller uses `write`."""
        try:
            protocol = await self._channel.available_connection()
            wire = _Incoming(protocol, self)
            wire.on_message, wire.on_end = self._take, self._end
            start_call(
                protocol,
                path=self._path,
                authority=self._channel.authority,
                secure=self._channel.secure,
                metadata=self._fields,
                call=wire,
            )
            self._wire = wire
            self.notify()
            if isinstance(requests, AsyncIterable):
                async for request in requests:
                    await self.write(request)
            elif requests is not None:
                for request in requests:
                    wire.send(self._serialize(request))
            if requests is not None:
                await self.done_writing()
        except OSError as error:
            self._end(Code.UNAVAILABLE, f"{EXPLAINED}{describe_causes(self._channel.causes) or error}")
        except CallFailed as error:
            self._end(error.code, error.details)
        except Exception as error:
            self._stop(Code.UNKNOWN, f"the request iterator failed: {error!r}")
            raise

    def _stop(self, code: Code, details: str) -> None:
        """End the call from the client's side."""
        self._end(code, details)
        if self._wire is not None:
            self._wire.cancel()

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds or the call has ended."""
        while not condition() and self._status is None:
            await self._changed.wait()

    def _check(self) -> None:
        """Raise the error that grpcio would raise for the call's status, if any."""
        if self._cancelled:
            raise asyncio.CancelledError
        if self._status is not None and self._status[0] is not Code.OK:
            raise _error(*self._status, self.trailers)


def _error(code: Code, details: str, trailers: Sequence[tuple[bytes, bytes]] = ()) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(_STATUS[code], grpc.aio.Metadata(), _metadata(trailers), details)


def _metadata(trailers: Sequence[tuple[bytes, bytes]]) -> grpc.aio.Metadata:
    return grpc.aio.Metadata(*((name.decode(), _value(name, value)) for name, value in trailers))


def _value(name: bytes, value: bytes) -> str | bytes:
    """Decode a trailer's value: base64 for a name that ends in ``-bin``, and otherwise text."""
    return b64decode(value + b"=" * (-len(value) % 4)) if name.endswith(b"-bin") else value.decode(errors="replace")


def forked_channel(address: Address, options: Sequence[tuple[str, int]], tls: ssl.SSLContext | None) -> ForkedChannel:
    """Create a channel from grpcio-style options."""
    given = dict(options)
    keepalive_s = given.get("grpc.keepalive_time_ms", 0) / 1000
    timeout_s = given.get("grpc.keepalive_timeout_ms", 20_000) / 1000
    return ForkedChannel(address.target, tls, keepalive_s, timeout_s, address.authority)
