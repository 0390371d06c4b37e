"""A gRPC channel for processes in which grpcio can't work: those forked from one that had used it.

What is inherited of grpcio is half of its threads and locks, and no way to begin anew. So there the calls travel over
our own HTTP/2, which is an event loop's and nothing else's. Stubs and clients notice no difference: `ForkedChannel` has
of `grpc.aio.Channel` what they ask for, and its calls end with the same errors.

Other processes stay with grpcio: it knows proxies of names (``xds:``), balancing and settings from the environment that
programs may rely on.
"""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64decode
from collections import deque
from collections.abc import AsyncIterable, Callable, Sequence
from typing import Any, Self

import grpc
import grpc.aio

from holdfast_proto import http2, text
from holdfast_proto.framing import FRAME_BYTES_MAX
from holdfast_proto.grpc_wire import CallFailed, Code, GrpcCall, start_call
from holdfast_proto.http2 import Head, Http2Protocol, Settings

HTTPS_PORT = 443
"""Which gRPC takes for an address without a port."""
CONNECT_SECONDS_MAX = 5.0
GOODBYE_SECONDS_MAX = 1.0
"""For a node to take the last words before the connection is cut."""
PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 1.0
TIMEOUT_MS_MAX = 99_999_999
"""gRPC has eight digits for it."""
SETTINGS = Settings(
    stream_window_bytes=4 * 1024 * 1024,  # what may come of a call whose messages nobody reads yet
    connection_window_bytes=2 * FRAME_BYTES_MAX,
    frame_bytes_max=256 * 1024,
)
_STATUS = {status.value[0]: status for status in grpc.StatusCode}
_SCHEMES = ("unix-abstract:", "unix:", "dns:", "ipv4:", "ipv6:")

Metadata = Sequence[tuple[str, str]]
Place = tuple[str, int, str]
"""Host and port, or the path of a socket."""


def parse_target(target: str) -> list[Place]:
    """What a target of gRPC stands for. Raises ValueError for what only grpcio can find."""
    scheme = next((each for each in _SCHEMES if target.startswith(each)), "")
    rest = target.removeprefix(scheme)
    if scheme == "unix:":
        return [("", 0, rest.removeprefix("//"))]
    if scheme == "unix-abstract:":
        return [("", 0, f"\0{rest}")]
    if scheme == "dns:" and rest.startswith("//"):
        rest = rest[2:].partition("/")[2]  # before it stands which server to ask for the name
    if target.startswith("xds:"):
        raise ValueError(f"address {target!r} works only where no client was used before the process was forked")
    found = [text.host_port(each, HTTPS_PORT).rpartition(":") for each in rest.split(",")]
    return [(host.strip("[]"), int(port), "") for host, _, port in found]


class ForkedChannel:
    """One connection, made when it is needed, and again when it is lost."""

    def __init__(self, target: str, tls: ssl.SSLContext | None, keepalive_s: float, keepalive_timeout_s: float) -> None:
        self._places = parse_target(target)
        self._tls = tls
        self._keepalive_s = keepalive_s
        self._keepalive_timeout_s = keepalive_timeout_s
        self._protocol: Http2Protocol | None = None
        self._connecting: asyncio.Task[Http2Protocol] | None = None
        self._room = asyncio.Event()  # set when the connection may take a call that it did not take before
        self._calls: set[ForkedCall] = set()
        host, port, path = self._places[0]
        self.authority = "localhost" if path else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self.secure = tls is not None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        for call in list(self._calls):
            call.cancel()
        if self._connecting is not None:
            self._connecting.cancel()
        protocol = self._protocol
        if protocol is None or protocol.socket is None:
            return
        gone = asyncio.Event()
        protocol.on_closed = gone.set
        protocol.close("the client was closed")
        try:
            async with asyncio.timeout(GOODBYE_SECONDS_MAX):
                await gone.wait()
        except TimeoutError:
            protocol.abort("the client was closed")

    def unary_unary(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        async def ask(request: Any, *, timeout: float | None = None, metadata: Metadata = ()) -> Any:
            call = ForkedCall(self, path, request_serializer, response_deserializer, [request], timeout, metadata)
            try:
                answers = [answer async for answer in call]
            finally:
                call.cancel()
            if len(answers) != 1:
                raise _error(Code.INTERNAL, f"{len(answers)} answers where there must be one")
            return answers[0]

        return ask

    def unary_stream(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        def ask(request: Any, *, timeout: float | None = None, metadata: Metadata = ()) -> ForkedCall:
            return ForkedCall(self, path, request_serializer, response_deserializer, [request], timeout, metadata)

        return ask

    def stream_stream(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        def ask(requests: Any = None, *, timeout: float | None = None, metadata: Metadata = ()) -> ForkedCall:
            return ForkedCall(self, path, request_serializer, response_deserializer, requests, timeout, metadata)

        return ask

    # ------------------------------------------------------------ connection

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """`channel_ready` and calls connect, whatever is asked for here."""
        return grpc.ChannelConnectivity.IDLE if self._usable() is None else grpc.ChannelConnectivity.READY

    async def channel_ready(self) -> None:
        pause = PAUSE_SECONDS_MIN
        while True:
            try:
                await self._connected()
            except OSError:
                await asyncio.sleep(pause)
                pause = min(2 * pause, PAUSE_SECONDS_MAX)
            else:
                return

    async def with_room(self) -> Http2Protocol:
        """A connection that takes a call now. Raises OSError."""
        while True:
            protocol = await self._connected()
            if protocol.connection.has_room:
                return protocol
            self._room.clear()
            await self._room.wait()

    def _usable(self) -> Http2Protocol | None:
        protocol = self._protocol
        return None if protocol is None or protocol.connection.leaving or protocol.connection.closed else protocol

    async def _connected(self) -> Http2Protocol:
        """Raises OSError."""
        protocol = self._usable()
        if protocol is not None:
            return protocol
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.create_task(self._connect(), name="holdfast connecting")
            self._connecting.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._connecting)  # others may wait for it too

    async def _connect(self) -> Http2Protocol:
        error: OSError = ConnectionError("there is no address")
        for host, port, path in self._places:
            try:
                async with asyncio.timeout(CONNECT_SECONDS_MAX):
                    self._protocol = await self._greeted(host, port, path)
                    return self._protocol
            except OSError as failed:  # TimeoutError is one
                error = failed
        raise error

    async def _greeted(self, host: str, port: int, path: str) -> Http2Protocol:
        protocol = await http2.connect(
            host,
            port,
            unix=path,
            tls=self._tls,
            server_name=host or "localhost",
            settings=SETTINGS,
            keepalive_s=self._keepalive_s,
            keepalive_timeout_s=self._keepalive_timeout_s,
        )
        connection, greeted = protocol.connection, asyncio.Event()
        connection.on_room = greeted.set
        try:
            while not connection.ready and not connection.closed:
                greeted.clear()
                await greeted.wait()
        except BaseException:
            protocol.abort("it says nothing")
            raise
        if connection.closed:
            raise ConnectionError("what answers there closed the connection, or does not speak HTTP/2")
        connection.on_room = self._room.set
        return protocol

    # ------------------------------------------------------------ for calls

    def began(self, call: ForkedCall) -> None:
        self._calls.add(call)

    def ended(self, call: ForkedCall) -> None:
        self._calls.discard(call)


class _Incoming(GrpcCall):
    """What the peer says. It may say more as that is read: a slow reader is not drowned, and holds up no other."""

    __slots__ = ("owner",)

    def __init__(self, protocol: Http2Protocol, owner: ForkedCall) -> None:
        super().__init__(protocol)
        self.owner = owner

    def on_head(self, head: Head, ended: bool) -> None:
        self.owner.headed = True
        self.owner.tell()
        super().on_head(head, ended)

    def on_trailers(self, head: Head) -> None:
        self.owner.trailers = head.fields
        super().on_trailers(head)

    def on_writable(self) -> None:
        super().on_writable()
        self.owner.tell()

    def received(self, size: int) -> None:
        self.owner.uncredited += size
        self.owner.give_credit()


class ForkedCall:
    """One call, as grpcio's: an iterator of answers that can be cancelled, and written to if no requests were given."""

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
        self.headed = False
        self.trailers: list[tuple[bytes, bytes]] = []
        self.uncredited = 0  # bytes that came, and that the peer was not given credit for
        self._channel = channel
        self._path = path
        self._serialized, self._parsed = write, read
        self._fields = [(name.encode(), value.encode()) for name, value in metadata]
        self._wire: _Incoming | None = None
        self._messages: deque[bytes] = deque()
        self._status: tuple[Code, str] | None = None
        self._cancelled = False
        self._news = asyncio.Event()  # replaced by another with each: several tasks may wait
        self._timer: asyncio.TimerHandle | None = None
        if timeout is not None:
            self._fields.append((b"grpc-timeout", b"%dm" % min(max(int(timeout * 1000), 1), TIMEOUT_MS_MAX)))
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(timeout, self._stop, Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
        channel.began(self)
        self._task = asyncio.create_task(self._run(requests), name=f"holdfast call of {path}")

    # ------------------------------------------------------------ for its user

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        """Raises AioRpcError, behind all that came before the failure."""
        await self._until(lambda: bool(self._messages))
        if self._messages:
            message = self._messages.popleft()
            self.give_credit()
            return self._parsed(message)
        self._check()
        raise StopAsyncIteration

    async def initial_metadata(self) -> None:
        """Until the node has taken the call, or ended it."""
        await self._until(lambda: self.headed)

    async def write(self, request: Any) -> None:
        """Raises AioRpcError or InvalidStateError when the call has ended."""
        await self._until(lambda: self._wire is not None)
        if self._status is None and self._wire is not None:
            wire = self._wire
            wire.send(self._serialized(request))
            await asyncio.sleep(0)  # it leaves, and what is asked for meanwhile gathers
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

    # ------------------------------------------------------------ for what comes

    def tell(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    def give_credit(self) -> None:
        """As long as no message waits to be read: the next one may be larger than the window."""
        if self.uncredited and not self._messages and self._wire is not None:
            self._wire.stream.consumed(self.uncredited)
            self.uncredited = 0

    def _take(self, message: bytes) -> None:
        self._messages.append(message)
        self.tell()

    def _end(self, code: Code, words: str) -> None:
        """Once."""
        if self._status is None:
            self._status = code, words
            if self._timer is not None:
                self._timer.cancel()
            self._task.cancel()  # there is nobody to write to
            self._channel.ended(self)
            self.tell()

    # ------------------------------------------------------------

    async def _run(self, requests: AsyncIterable[Any] | Sequence[Any] | None) -> None:
        try:
            protocol = await self._channel.with_room()
            wire = _Incoming(protocol, self)
            wire.on_message, wire.on_end = self._take, self._end
            start_call(protocol, self._path, self._channel.authority, self._channel.secure, self._fields, wire)
            self._wire = wire
            self.tell()
            if isinstance(requests, AsyncIterable):
                async for request in requests:
                    await self.write(request)
            elif requests is not None:
                for request in requests:
                    wire.send(self._serialized(request))
            if requests is not None:
                await self.done_writing()
        except OSError as error:
            self._end(Code.UNAVAILABLE, f"failed to connect: {error or 'no answer'}")
        except CallFailed as error:
            self._end(error.code, error.words)
        except Exception as error:
            self._stop(Code.UNKNOWN, f"the requests could not be made: {error!r}")
            raise

    def _stop(self, code: Code, words: str) -> None:
        """From this side."""
        self._end(code, words)
        if self._wire is not None:
            self._wire.cancel()

    async def _until(self, holds: Callable[[], bool]) -> None:
        """Or until the call has ended."""
        while not holds() and self._status is None:
            await self._news.wait()

    def _check(self) -> None:
        """Raises what a call that has ended so raises."""
        if self._cancelled:
            raise asyncio.CancelledError
        if self._status is not None and self._status[0] is not Code.OK:
            raise _error(*self._status, self.trailers)


def _error(code: Code, words: str, trailers: Sequence[tuple[bytes, bytes]] = ()) -> grpc.aio.AioRpcError:
    metadata = grpc.aio.Metadata(*((name.decode(), _value(name, value)) for name, value in trailers))
    return grpc.aio.AioRpcError(_STATUS[code], grpc.aio.Metadata(), metadata, words)


def _value(name: bytes, value: bytes) -> str | bytes:
    return b64decode(value + b"=" * (-len(value) % 4)) if name.endswith(b"-bin") else value.decode(errors="replace")


def forked_channel(target: str, options: Sequence[tuple[str, int]], roots: str | None, secure: bool) -> ForkedChannel:
    """``roots``: PEM of the authorities, None for those that this machine trusts."""
    given = dict(options)
    tls = ssl.create_default_context(cadata=roots) if secure else None
    if tls is not None:
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as grpcio, which wants less of an authority's certificate
    keepalive_s = given.get("grpc.keepalive_time_ms", 0) / 1000
    return ForkedChannel(target, tls, keepalive_s, given.get("grpc.keepalive_timeout_ms", 20_000) / 1000)
