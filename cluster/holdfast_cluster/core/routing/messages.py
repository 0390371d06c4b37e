"""The requests that a node sends to a partition's leader (*questions*), and the leader's responses (*answers*).

The same values are used whether the leader is this node or another one. In the second case they travel as MessagePack
over `links`, wrapped in the messages at the end of this file. Fields are only added, at the end and with a default,
because nodes of two releases communicate during an upgrade.

===========  =================================================================  ===============================
question     purpose                                                            answer, unless it is `Refused`
===========  =================================================================  ===============================
StartCall    start an invocation, or join the one that has the same id          its `Result`
StartSend    the same, but wait only until it is durable                        `Accepted`
Attach       find an existing invocation                                        its `Result`, or `Accepted`
Submit       submit a command whose application produces a reply                `Replied`
Deployments  read the catalog                                                   `Deployed`
Administer   run an admin operation                                             `Administered`
ReadStream   read the next page of an invocation's stream, waiting if needed    `StreamRead`
===========  =================================================================  ===============================
"""

from enum import IntEnum
from typing import Self, TypeAlias

import msgspec

from holdfast_partition_processor.machine.deployments import CatalogRows
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.command import Command, Deployment, Failure, HandlerOptions, Ingest, Invoke
from holdfast_partition_processor.model.features.stream import StreamPart
from holdfast_partition_processor.model.limits.flow import LimitRule
from holdfast_partition_processor.model.operations.namespace import Namespace


class StartCall(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Start an invocation and wait for its result."""

    command: Invoke


class StartSend(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Start an invocation and wait only until it is durable."""

    command: Invoke


class Want(IntEnum):
    """What an `Attach` request returns about the invocation."""

    RESULT = 0
    """Wait for the result."""
    RESULT_NOW = 1
    """Return the result, or refuse with 470 if there is none yet."""
    EXISTENCE = 2


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Find an existing invocation. With ``public_only``, the question is refused if its handler is private."""

    id: bytes
    want: Want = Want.RESULT
    public_only: bool = False
    namespace: str | None = None
    """If set, an invocation of another namespace is not found."""
    token: bytes = b""
    """If set, an invocation that another request has started is not found; see `Invoke.by_id`."""


class Submit(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Submit a command and wait for its reply. The leader fills in the command's ``request`` number.

    ``public_only`` applies to signals: the question is refused if the recipient's handler is private.
    """

    command: Command
    public_only: bool = False
    is_plain_event: bool = False
    """Whether the question is refused if a service with a codec is waiting for the command's event."""


class Deployments(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Read the catalog from partition 0. ``index`` is the log entry as of which the sender already has it."""

    index: int = -1


class Administer(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Run an RPC of the Admin service on the partition's leader."""

    method: str
    request: bytes


class ReadStream(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """Read an invocation's stream from ``offset`` on. The last two fields are as in `Attach`."""

    id: bytes
    offset: int = 0
    public_only: bool = False
    namespace: str | None = None


Question: TypeAlias = StartCall | StartSend | Attach | Submit | Deployments | Administer | ReadStream


class Result(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of an invocation. Exactly one of ``value`` and ``failure`` is set."""

    value: bytes | None
    failure: Failure | None = None
    stored: bool = False
    """Whether an earlier call produced the result."""
    expires_ms: int = 0
    """Time until which the result can be fetched again; 0 if unknown."""
    ran: tuple[str, str, str] | None = None
    """The deployment, service and handler that ran, for a client that named only the invocation's id."""


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """An `IngressError` in transit. In an answer to `Administer`, ``code`` is a gRPC status."""

    code: int
    message: str
    retry_after_seconds: int | None = None
    invocation_id: bytes | None = None
    http_status: int = 0
    reason: str = ""  # A `Reason`, or nothing.


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The invocation is durable. ``previously`` means that an earlier request started it.

    ``stage`` is set in responses to `Attach`.
    """

    previously: bool = False
    execute_at_ms: int = 0
    stage: str = ""
    failed_key: Refused | None = None
    """With `Invoke.reports_failure`, the error for a send whose key names failed work. A call gets that failure."""


class Replied(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The outcome of applying the command of a `Submit`."""

    outcome: Outcome
    detail: str = ""


class Deployed(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The catalog as of entry ``index``. ``rows`` is None if it has not changed since the index in the question."""

    index: int
    rows: tuple[list[Deployment], dict[str, HandlerOptions]] | None = None
    limits: dict[str, LimitRule] = {}
    namespaces: dict[str, Namespace] = {}
    cluster_id: int = 0
    format: int = 0

    @classmethod
    def of(cls, index: int, rows: CatalogRows | None) -> Self:
        if rows is None:
            return cls(index)
        return cls(
            index, (rows.deployments, rows.overrides), rows.limits, rows.namespaces, rows.cluster_id, rows.format
        )

    def registered(self) -> CatalogRows:
        """Return the catalog's rows, which must be present."""
        assert self.rows is not None
        return CatalogRows(*self.rows, self.limits, self.namespaces, self.cluster_id, self.format)


class Administered(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The serialized response of the RPC that an `Administer` ran."""

    response: bytes


class StreamRead(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """A page of a stream. ``next`` is the offset of the following page; ``result`` is set on the last page."""

    parts: list[StreamPart]
    next: int
    result: Result | None = None


Answer: TypeAlias = Result | Accepted | Replied | Refused | Deployed | Administered | StreamRead


# ---------------------------------------------------------------- between nodes


class Presence(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The sender's routing state: the first message in each direction, sent again whenever it changes.

    ``leads`` maps each partition that the sender leads to its term. ``reaches`` does the same for the leaders that the
    sender is connected to, so that nodes without such a connection can route through it.
    """

    leads: dict[int, int]
    reaches: dict[int, int] = {}
    grpc_address: str = ""
    """Address at which clients reach the sender."""
    catalog: int = -1
    """Index of the entry of partition 0 as of which the sender has the catalog."""
    rates: dict[str, int] = {}
    """The sender's `Router.rates`."""
    is_flapping: bool | None = None
    """The sender's `Router.is_flapping`; None until its first message has arrived."""


class Asked(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A forwarded request. The sender chooses ``number``, and all later messages about the request repeat it."""

    number: int
    partition: int
    question: Question


class Answered(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The response to the forwarded request with this ``number``."""

    number: int
    answer: Answer


class LeaderUnavailable(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Sent instead of an answer when the sender does not lead the partition, or its disk is full.

    ``full`` is the error message in the second case. ``maybe_accepted`` means that the request may have taken effect
    anyway.
    """

    number: int
    maybe_accepted: bool
    full: str = ""


class Dropped(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Cancels a question whose answer is no longer needed."""

    number: int


class Delivery(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """An outbox message for the ``target`` partition.

    ``epoch`` counts the failures between the two partitions. Once a delivery has failed, all others of its epoch fail
    too, so that none overtakes it.
    """

    number: int
    target: int
    epoch: int
    ingest: Ingest


class Delivered(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Acknowledges a `Delivery`. If ``durable`` is False, the delivery failed and the sender must repeat it."""

    number: int
    durable: bool
    is_duplicate: bool = False
    failed_holder: bytes = b""  # See `OnDurable`.


Message: TypeAlias = Presence | Asked | Answered | LeaderUnavailable | Dropped | Delivery | Delivered

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)

encode = _encoder.encode


def decode(payload: bytes) -> Message:
    """Raises msgspec.DecodeError."""
    return _decoder.decode(payload)
