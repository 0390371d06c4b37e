"""What a node asks the leader of a partition on behalf of its clients, and what is answered.

The same values serve when the leader is this node and when it is another: then they travel as MessagePack over `links`,
in the messages at the end of this file. Fields are only added, at the end and with a default, since nodes of two
releases talk to each other during an upgrade.

==========  ==================================================================  ===============================
question    what for                                                            answer, unless it is `Refused`
==========  ==================================================================  ===============================
Call        start an invocation, or meet the one that has its id                its `Result`
Send        the same, but only until it is durable                              `Accepted`
Attach      an invocation that exists                                           its `Result`, or `Accepted`
Submit      a command that says itself what became of it                        `Replied`
Deployments what is registered                                                  `Deployed`
Administer  what an operator wants                                              `Administered`
ReadStream  what an invocation emits, as soon as there is more of it            `StreamRead`
==========  ==================================================================  ===============================
"""

from enum import IntEnum
from typing import Self, TypeAlias

import msgspec

from holdfast_partition_processor.machine.deployments import CatalogRows
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.command import Command, Deployment, Failure, HandlerOptions, Ingest, Invoke
from holdfast_partition_processor.model.flow import LimitRule
from holdfast_partition_processor.model.stream import StreamPart


class Call(msgspec.Struct, frozen=True, array_like=True, tag=1):
    command: Invoke


class Send(msgspec.Struct, frozen=True, array_like=True, tag=2):
    command: Invoke


class Want(IntEnum):
    RESULT = 0
    """When there is one."""
    RESULT_NOW = 1
    """Refused with 470 while there is none."""
    EXISTENCE = 2


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """``public_only``: refuse the question if the invocation's handler is private."""

    id: bytes
    want: Want = Want.RESULT
    public_only: bool = False


class Submit(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The leader puts its own number into the command's ``request``.

    ``public_only``: the command is a signal, which is refused if its recipient's handler is private."""

    command: Command
    public_only: bool = False


class Deployments(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Of partition 0: what is registered. ``index``: the asker knows what was, after that entry."""

    index: int = -1


class Administer(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """An rpc of the Admin service that concerns the partition."""

    method: str
    request: bytes


class ReadStream(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """``offset``: the asker has got everything before it. ``public_only``: as in `Attach`."""

    id: bytes
    offset: int = 0
    public_only: bool = False


Question: TypeAlias = Call | Send | Attach | Submit | Deployments | Administer | ReadStream


class Result(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Exactly one of value and failure is set. ``stored``: an earlier call led to it. ``expires_ms``: until when it
    answers others, 0: not known. ``ran``: deployment, service and handler, for whoever asked by id alone."""

    value: bytes | None
    failure: Failure | None = None
    stored: bool = False
    expires_ms: int = 0
    ran: tuple[str, str, str] | None = None


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """``stage``: of an invocation that was asked about, when whoever answers is new enough to say it."""

    previously: bool = False
    execute_at_ms: int = 0
    stage: str = ""


class Replied(msgspec.Struct, frozen=True, array_like=True, tag=3):
    outcome: Outcome
    detail: str = ""


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """See `ingress_error`, whose fields these are; to an operator ``code`` is a gRPC status."""

    code: int
    message: str
    retry_after_seconds: int | None = None
    invocation_id: bytes | None = None
    http_status: int = 0


class Deployed(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """What is registered after entry ``index``; None: the same as after that of the question."""

    index: int
    rows: tuple[list[Deployment], dict[str, HandlerOptions]] | None = None
    limits: dict[str, LimitRule] = {}

    @classmethod
    def of(cls, index: int, rows: CatalogRows | None) -> Self:
        return cls(index) if rows is None else cls(index, (rows.deployments, rows.overrides), rows.limits)

    def registered(self) -> CatalogRows:
        """When there are rows."""
        assert self.rows is not None
        return CatalogRows(*self.rows, self.limits)


class Administered(msgspec.Struct, frozen=True, array_like=True, tag=6):
    response: bytes


class StreamRead(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """``next``: the offset to go on with. ``result``: that was all."""

    parts: list[StreamPart]
    next: int
    result: Result | None = None


Answer: TypeAlias = Result | Accepted | Replied | Refused | Deployed | Administered | StreamRead


# ---------------------------------------------------------------- between nodes


class Presence(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first message each way, and again whenever something of it changes. ``leads``: terms by partition;
    ``reaches``: the same of leaders that the sender is connected with, for those who are not."""

    leads: dict[int, int]
    reaches: dict[int, int] = {}
    grpc_address: str = ""
    """Where clients reach the sender."""
    catalog: int = -1
    """It knows what was registered up to this entry of partition 0."""


class Asked(msgspec.Struct, frozen=True, array_like=True, tag=2):
    number: int
    partition: int
    question: Question


class Answered(msgspec.Struct, frozen=True, array_like=True, tag=3):
    number: int
    answer: Answer


class Moved(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Instead of an answer: the sender does not lead the partition (any more), or its disk is ``full``. ``taken``: it
    may have done what was asked."""

    number: int
    taken: bool
    full: str = ""


class Dropped(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Nobody waits for the answer any more."""

    number: int


class Delivery(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A message of an outbox. ``epoch`` counts the failures between the two partitions: once a delivery has failed, all
    others of its epoch fail too, so that none overtakes it."""

    number: int
    target: int
    epoch: int
    ingest: Ingest


class Delivered(msgspec.Struct, frozen=True, array_like=True, tag=7):
    number: int
    durable: bool


Message: TypeAlias = Presence | Asked | Answered | Moved | Dropped | Delivery | Delivered

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)

encode = _encoder.encode


def decode(payload: bytes) -> Message:
    """Raises msgspec.DecodeError."""
    return _decoder.decode(payload)
