"""Converts a public log's errors to gRPC statuses, with the details that log.proto specifies."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import grpc
import msgspec

from holdfast_log.public.errors import (
    BeyondTail,
    InvalidRequest,
    LogNotLed,
    LogRestored,
    NotReady,
    OffsetTrimmed,
    OtherRecord,
    ProducerTaken,
    RecordsTooLarge,
    SequenceGap,
    UnknownLog,
    UnknownProducer,
)
from holdfast_log.types import LogClosed, LogError, LogFull, NotLeader, Overloaded, SpaceLow
from holdfast_proto import log_pb2 as pb

DETAILS_METADATA = "grpc-status-details-bin"

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
EXHAUSTED = grpc.StatusCode.RESOURCE_EXHAUSTED
INVALID = grpc.StatusCode.INVALID_ARGUMENT
OUT_OF_RANGE = grpc.StatusCode.OUT_OF_RANGE
PRECONDITION = grpc.StatusCode.FAILED_PRECONDITION

Addresses = Callable[[str], str]
"""Returns the address at which clients reach the named node, or an empty string if it is unknown."""


class Refusal(msgspec.Struct, frozen=True):
    """The gRPC status, message and structured details with which an RPC fails."""

    status: grpc.StatusCode
    message: str
    details: pb.LogError

    def metadata(self) -> tuple[tuple[str, bytes], ...]:
        """Return the trailing metadata to send with the status."""
        status = pb.StatusDetails(code=self.status.value[0], message=self.message)
        status.details.add().Pack(self.details)
        return ((DETAILS_METADATA, status.SerializeToString()),)


def refusal_of(error: Exception, addresses: Addresses, first_sequence: int | None = None) -> Refusal:
    """Return the status for an error. ``first_sequence`` identifies the failed request in an append stream.

    An unexpected error, such as damage that a reader finds, is INTERNAL and has no specific details.
    """
    known = _KINDS.get(type(error))
    if known is None:
        return Refusal(grpc.StatusCode.INTERNAL, str(error), pb.LogError(first_sequence=first_sequence))
    status, details_of = known
    details = pb.LogError(first_sequence=first_sequence)
    if isinstance(error, LogNotLed | NotLeader):
        leader = error.leader or ""
        details.not_leader.leader = leader
        details.not_leader.address = addresses(leader) if leader else ""
    else:
        assert details_of is not None
        details.MergeFrom(details_of(error))
    return Refusal(status, str(error), details)


def _trimmed(error: OffsetTrimmed) -> pb.LogError:
    return pb.LogError(trimmed=pb.LogError.Trimmed(first_offset=error.first_offset))


def _beyond(error: BeyondTail) -> pb.LogError:
    return pb.LogError(beyond_tail=pb.LogError.BeyondTail(tail_offset=error.tail_offset))


def _too_large(error: RecordsTooLarge) -> pb.LogError:
    return pb.LogError(too_large=pb.LogError.TooLarge(what=error.what, size=error.size, limit=error.limit))


def _unknown_log(error: UnknownLog) -> pb.LogError:
    return pb.LogError(unknown_log=pb.LogError.UnknownLog(logs=error.logs))


def _gap(error: SequenceGap) -> pb.LogError:
    return pb.LogError(sequence_gap=pb.LogError.SequenceGap(expected=error.expected))


def _other_record(error: OtherRecord) -> pb.LogError:
    return pb.LogError(other_record=pb.LogError.OtherRecord(expected=error.expected))


def _plain(field: str) -> Callable[[LogError], pb.LogError]:
    """Return the builder of details for an error kind that has no fields."""

    def details(_: LogError) -> pb.LogError:
        made = pb.LogError()
        getattr(made, field).SetInParent()
        return made

    return details


_KINDS: Mapping[type[Exception], tuple[grpc.StatusCode, Callable[..., pb.LogError] | None]] = {
    LogNotLed: (UNAVAILABLE, None),
    NotLeader: (UNAVAILABLE, None),
    NotReady: (UNAVAILABLE, _plain("unavailable")),
    LogClosed: (UNAVAILABLE, _plain("unavailable")),
    Overloaded: (EXHAUSTED, _plain("overloaded")),
    LogFull: (EXHAUSTED, _plain("log_full")),
    SpaceLow: (EXHAUSTED, _plain("log_full")),
    RecordsTooLarge: (INVALID, _too_large),
    OffsetTrimmed: (OUT_OF_RANGE, _trimmed),
    BeyondTail: (OUT_OF_RANGE, _beyond),
    SequenceGap: (PRECONDITION, _gap),
    OtherRecord: (PRECONDITION, _other_record),
    UnknownProducer: (PRECONDITION, _plain("unknown_producer")),
    UnknownLog: (grpc.StatusCode.NOT_FOUND, _unknown_log),
    ProducerTaken: (PRECONDITION, _plain("producer_taken")),
    LogRestored: (PRECONDITION, _plain("restored")),
    InvalidRequest: (INVALID, _plain("invalid")),
}
