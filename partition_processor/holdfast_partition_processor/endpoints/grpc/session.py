"""One session with one endpoint process: a gRPC call that all partitions share, on the node's own event loop.

The session multiplexes one stream for each attempt.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import msgspec

from holdfast_partition_processor.endpoints.address import (
    KEEPALIVE_MS,
    KEEPALIVE_TIMEOUT_MS,
    MakeTls,
    ProcessAddress,
    connect,
    describe_os_error,
)
from holdfast_proto.http2.protocol import limit_unacknowledged_time
from holdfast_proto.notation.text import one_line
from holdfast_proto.sessions.grpc_wire import CallFailed, Code, GrpcCall, attach_session, start_call
from holdfast_proto.sessions.session import STREAM_ID_MAX, Limits, OldPeer, Session, SessionViolation
from holdfast_proto.tls import client_context
from holdfast_proto.version import describe_old_release

logger = logging.getLogger(__name__)

UNAVAILABLE = 503
SILENCE_TICK_SECONDS = 1.0
CLOSE_TIMEOUT_SECONDS = 1.0
"""How long an endpoint gets to read our final frames before the connection is aborted."""
PROXY_ADVICE = (
    "a session is one long request, so the proxy must limit neither its size nor its duration"
    " (nginx: client_max_body_size 0; Traefik: readTimeout 0; see docs/operations/deploying.md)"
)
_SESSION_METHOD = "/holdfast.endpoint.v1.Endpoint/Session"


class SessionFailed(Exception):
    """A session could not be established, or has ended. The message names the endpoint and the reason."""


class SessionOptions(msgspec.Struct, frozen=True):
    limits: Limits = msgspec.field(default_factory=Limits)
    connect_timeout_s: float = 5.0  # includes the wait for the endpoint's hello
    idle_timeout_s: float = 300.0  # a session without streams is closed after this to twice this
    back_off_initial_s: float = 0.1
    # short, because all waiting attempts share a connection attempt and have their own back-off
    back_off_max_s: float = 1.0
    resolve_interval_s: float = 15.0  # how often a host name is resolved again while the endpoint is in use
    keepalive_ms: int = KEEPALIVE_MS
    proven_after_s: float = 5.0  # a session that lived this long ends the back-off
    tls: MakeTls = client_context  # for addresses that want TLS


class EndpointSession:
    """One live session. `mux` has its streams."""

    def __init__(self, place: ProcessAddress, call: GrpcCall, mux: Session, options: SessionOptions) -> None:
        self.address = place.name
        self.mux = mux
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._idle_timeout_s = options.idle_timeout_s
        self._idle_timer: asyncio.TimerHandle | None = None
        self._silence_timer: asyncio.TimerHandle | None = None
        self._on_end: Callable[[EndpointSession, str], None] | None = None
        self._disconnected = asyncio.Event()
        self.started_at = self._loop.time()
        self.lost = False  # it broke, or the endpoint ended it
        self.proxy_suspected = False  # it was lost with attempts in flight, in the way that a proxy ends a request

    @classmethod
    async def connect(
        cls,
        place: ProcessAddress,
        node: str,
        options: SessionOptions,
        keepalive_ms: int,
        on_capacity: Callable[[], None],
    ) -> EndpointSession:
        """Dial and exchange hellos. Raises SessionFailed."""
        protocol = None
        greeted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        mux = Session(options.limits, node, on_capacity=on_capacity)

        def receive(flush: bytes) -> None:
            try:
                mux.receive(flush)
            except SessionViolation as error:
                if not greeted.done():
                    greeted.set_exception(error)
                call.cancel()
            else:
                if not greeted.done():
                    greeted.set_result(None)

        def end(code: Code, detail: str) -> None:
            if not greeted.done():
                greeted.set_exception(CallFailed(code, detail))

        try:
            async with asyncio.timeout(options.connect_timeout_s):
                protocol = await connect(place, options.tls, keepalive_ms)
                call = start_call(protocol, _SESSION_METHOD, place.server_authority, place.secure)
                call.on_message, call.on_end = receive, end
                attach_session(mux, call)
                await greeted
        except BaseException as error:
            if protocol is not None:
                protocol.abort("no session")
            if isinstance(error, TimeoutError):
                silence = f"did not send its hello within {options.connect_timeout_s:g} s"
                raise SessionFailed(f"endpoint {place.name} {silence}") from error
            if isinstance(error, OldPeer):
                raise SessionFailed(describe_old_release(f"the app at {place.name} ({error.peer_name})")) from error
            if isinstance(error, SessionViolation | CallFailed | OSError):
                raise SessionFailed(f"no session with endpoint {place.name}: {_reason(error)}") from error
            raise
        return cls(place, call, mux, options)

    @property
    def load(self) -> int:
        """The number of attempts on this session."""
        return len(self.mux.streams)

    def start(self, on_end: Callable[[EndpointSession, str], None]) -> None:
        """Start processing frames. When the session ends, its streams are notified first, and then ``on_end``."""
        self._on_end = on_end
        protocol = self._call.protocol
        self._call.on_message, self._call.on_end = self._receive, self._ended
        protocol.on_closed = self._disconnected.set
        protocol.connection.on_capacity = self._check_goaway
        protocol.may_be_silent = lambda: self.mux.may_be_silent
        if protocol.socket is not None:
            limit_unacknowledged_time(protocol.socket, (KEEPALIVE_MS + KEEPALIVE_TIMEOUT_MS) / 1000)
        self._silence_timer = self._loop.call_later(SILENCE_TICK_SECONDS, self._count_silence)
        self._idle_timer = self._loop.call_later(self._idle_timeout_s, self._check_idle, 0)
        if self._call.stream.closed:
            self._loop.call_soon(self._lost, "it ended immediately")
        self._check_goaway()

    def end(self, message: str) -> None:
        """Close the session now, failing its attempts with ``message``."""
        on_end, self._on_end = self._on_end, None
        if on_end is None:
            return
        for timer in (self._idle_timer, self._silence_timer):
            if timer is not None:
                timer.cancel()
        self._call.cancel()
        self._call.protocol.close()
        self.mux.fail(UNAVAILABLE, message)
        on_end(self, message)

    async def closed(self) -> None:
        """Wait until the connection is released. Call this once, after `end`."""
        try:
            await asyncio.wait_for(self._disconnected.wait(), CLOSE_TIMEOUT_SECONDS)
        except TimeoutError:
            self._call.protocol.abort("the session is over")

    def _receive(self, flush: bytes) -> None:
        try:
            self.mux.receive(flush)
        except SessionViolation as error:
            self._lost(str(error))

    def _ended(self, code: Code, detail: str) -> None:
        call = self._call
        reason = "it closed the session" if code is Code.OK else _reason(CallFailed(code, detail))
        if code is not Code.OK and self.load and (call.server or call.was_reset):
            self.proxy_suspected = True
            named = f" ({one_line(call.server.decode(errors='replace'), 40)})" if call.server else ""
            after = f"after {self._loop.time() - self.started_at:.0f} s and {call.sent_bytes:,} bytes sent"
            reason += f"; unless the app stopped, a proxy{named} cut the session {after}: {PROXY_ADVICE}"
        self._lost(reason)

    def _lost(self, reason: str) -> None:
        self.lost = True
        self.end(f"the session with endpoint {self.address} is lost: {reason}")

    def _check_goaway(self) -> None:
        """After a GOAWAY, open no new streams, and end the session when its last stream ends."""
        if self._call.protocol.connection.draining:
            self.mux.last_id = STREAM_ID_MAX
            self.mux.on_capacity = self._check_goaway  # The endpoint no longer needs this callback.
            if not self.load:
                self.end(f"endpoint {self.address} closes its connection")

    def _count_silence(self) -> None:
        self.mux.count_silence(SILENCE_TICK_SECONDS)
        self._silence_timer = self._loop.call_later(SILENCE_TICK_SECONDS, self._count_silence)

    def _check_idle(self, last_id_before: int) -> None:
        if not self.load and self.mux.last_id == last_id_before:
            self.end(f"the session with endpoint {self.address} was idle")
        else:
            self._idle_timer = self._loop.call_later(self._idle_timeout_s, self._check_idle, self.mux.last_id)


def _reason(error: BaseException) -> str:
    if isinstance(error, CallFailed) and error.code is Code.UNIMPLEMENTED:
        return "the server is not a Holdfast endpoint (gRPC status UNIMPLEMENTED)"
    return describe_os_error(error) if isinstance(error, OSError) else str(error)
