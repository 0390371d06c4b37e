"""A log client's connections to nodes: finding the leader, retrying, and interpreting refusals."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, TypeVar

import grpc
import grpc.aio

from holdfast._client.channels import PING_OPTIONS, LastingChannel, authorized
from holdfast._client.credentials import Credentials
from holdfast._client.forks import Origin
from holdfast.log_errors import (
    BeyondTail,
    LogError,
    LogRestored,
    LogUnavailable,
    ProducerConflict,
    TooLarge,
    Trimmed,
    UnknownLog,
)
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogStub
from holdfast_proto.network.connect_failures import EXPLAINED, SILENT, Cause, cause_of, describe_causes, was_not_sent
from holdfast_proto.network.message_sizes import CLIENT_OPTIONS
from holdfast_proto.system.back_off import BackOff

if TYPE_CHECKING:
    from holdfast_proto.log_pb2_grpc import LogAsyncStub  # known to the type checker only

T = TypeVar("T")

DETAILS_METADATA = "grpc-status-details-bin"
PAUSE_SECONDS_MIN = 0.01
PAUSE_SECONDS_MAX = 0.25
"""The longest backoff between attempts. It spares the nodes, but is short compared with an election."""
ATTEMPT_SECONDS_MAX = 3.0
"""How long to wait for a response before trying another node; this one may be paused or cut off."""
RETRYABLE_CODES = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,  # Cancelled by the node; a local cancellation raises CancelledError.
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}
BROKEN_STREAM_CODES = {grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN}
"""The codes that gRPC reports for a write to a broken stream. They are retried unless a node attached details."""
CHANNEL_OPTIONS: tuple[tuple[str, int], ...] = (
    *CLIENT_OPTIONS,
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    *PING_OPTIONS,
)


@dataclass(frozen=True, slots=True)
class Refusal:
    """A failed request. ``details`` holds the kind of error if a node reported one."""

    message: str
    details: pb.LogError
    unavailable: bool

    @property
    def kind(self) -> str:
        return self.details.WhichOneof("kind") or ""

    @property
    def is_retryable(self) -> bool:
        return self.unavailable or self.kind in ("not_leader", "unavailable", "overloaded", "log_full")

    def error(self) -> LogError:
        """Return the exception that the client raises for this refusal."""
        details, message = self.details, self.message
        match self.kind:
            case "unknown_log":
                return UnknownLog(message)
            case "trimmed":
                return Trimmed(message, details.trimmed.first_offset)
            case "beyond_tail":
                return BeyondTail(message, details.beyond_tail.tail_offset)
            case "too_large":
                return TooLarge(message, details.too_large.limit)
            case "restored":
                return LogRestored(message)
            case "sequence_gap" | "other_record" | "unknown_producer" | "producer_taken":
                return ProducerConflict(message)
            case _:
                return LogUnavailable(message) if self.is_retryable else LogError(message)


def refusal_of(error: grpc.aio.AioRpcError, address: str) -> Refusal:
    """Convert the gRPC error of the node at ``address`` into a `Refusal`."""
    message, details, explained = error.details() or f"{address} answered {error.code().name}", pb.LogError(), False
    for name, value in error.trailing_metadata() or ():
        if name == DETAILS_METADATA and isinstance(value, bytes):
            status = pb.StatusDetails.FromString(value)
            explained = bool(status.details) and status.details[0].Unpack(details)
    code = error.code()
    if code is grpc.StatusCode.UNIMPLEMENTED:
        message = f"{address} is a gRPC server, but has no public logs: {message}"
    unavailable = code in RETRYABLE_CODES or (code in BROKEN_STREAM_CODES and not explained)
    return Refusal(f"{message} ({address})" if unavailable else message, details, unavailable)


def new_back_off() -> BackOff:
    return BackOff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX, immediate_first=True)


async def wait_to_retry(back_off: BackOff) -> None:
    if seconds := back_off.next_pause(random.uniform(0.5, 1.0)):
        await asyncio.sleep(seconds)


class LogNodes:
    """The channels to a log's nodes. ``address`` is the node to try next, which is the leader if that is known.

    The object belongs to the event loop and the process that first use it.
    """

    def __init__(self, addresses: Sequence[str], seconds_max: float, credentials: Credentials | None = None) -> None:
        if not addresses:
            raise ValueError("at least one address is needed")
        self.addresses = list(addresses)
        self.address = self.addresses[0]
        self.seconds_max = seconds_max
        self._credentials = credentials or Credentials.from_environment()
        self._channels: dict[str, LastingChannel] = {}
        self._causes: dict[str, tuple[float, Cause]] = {}  # When and why each address was last not reached.
        self._closed = False
        self._origin: Origin | None = None  # Set on first use.

    def check_process(self) -> None:
        """Raise RuntimeError if this process is a fork of the one that first used the client."""
        if self._origin is None:
            self._origin = Origin()
        self._origin.check(f"this client of {self.address}")

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that first used the client."""
        return self._origin is not None and not self._origin.is_current_process

    async def close(self) -> None:
        self._closed = True
        for channel in self._channels.values():
            await channel.close()

    def stub(self) -> LogAsyncStub:
        """Return a stub for the node at ``address``. Raises RuntimeError after `close` or a fork."""
        if self._closed:
            raise RuntimeError("this client is closed")
        self.check_process()
        channel = self._channels.get(self.address)
        if channel is None:
            channel = self._channels[self.address] = LastingChannel(self.address, CHANNEL_OPTIONS, self._credentials)
        stub: LogAsyncStub = LogStub(authorized(channel.current(), self._credentials))
        return stub

    def refusal(self, address: str, error: grpc.aio.AioRpcError | None) -> Refusal:
        """Describe a request to ``address`` that has failed with ``error``, or without one has got no response.

        If the node was not reached, the message also says why the others that were tried recently were not.
        """
        refusal, cause = Refusal(f"{address} does not answer", pb.LogError(), unavailable=True), SILENT
        if error is not None:
            refusal, details = refusal_of(error, address), error.details() or ""
            is_late = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            if refusal.kind or not (is_late or was_not_sent(details)):
                self._causes.pop(address, None)
                return refusal
            cause = SILENT if is_late else cause_of(details, has_tls=self._channels[address].is_secure)
        now = asyncio.get_running_loop().time()
        oldest = now - self.seconds_max - ATTEMPT_SECONDS_MAX
        self._causes = {name: each for name, each in self._causes.items() if each[0] >= oldest}
        self._causes[address] = now, cause
        if len(self._causes) == 1 and (error is None or refusal.message.startswith(EXPLAINED)):
            return refusal
        causes = describe_causes({name: each for name, (_, each) in self._causes.items()})
        return replace(refusal, message=f"{refusal.message}; {causes}")

    def select_next(self, refusal: Refusal) -> None:
        """Select the next node after a refusal or a timeout: the leader that the refusal names, or the next address."""
        hint = refusal.details.not_leader.address
        if hint and hint != self.address:
            self.address = hint
        elif refusal.kind not in ("overloaded", "log_full"):
            known = self.addresses
            at = known.index(self.address) if self.address in known else -1
            self.address = known[(at + 1) % len(known)]

    async def request(self, call: Callable[[LogAsyncStub, float], Awaitable[T]]) -> T:
        """Run an idempotent RPC with retries. ``call`` receives the stub and its timeout in seconds.
        Raises LogError."""
        loop = asyncio.get_running_loop()
        give_up, back_off = loop.time() + self.seconds_max, new_back_off()
        while True:
            address = self.address  # Another request may select the next one meanwhile.
            try:
                return await call(self.stub(), min(ATTEMPT_SECONDS_MAX, self.seconds_max))
            except grpc.aio.AioRpcError as error:
                refusal = self.refusal(address, error)
                if not refusal.is_retryable or loop.time() >= give_up:
                    raise refusal.error() from error
            self.select_next(refusal)
            await wait_to_retry(back_off)
