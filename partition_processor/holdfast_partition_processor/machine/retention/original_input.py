"""The input with which an idempotency key was first used, so that a repetition with another body can be refused.

The key may outlive the journal's first entry, which a checkpoint replaces and a purge deletes. The row then keeps a
digest of the body. Invocations without a key, and those whose journal lasts as long as their key, compute none.

The order of dicts makes no difference. Two bodies are the same if they agree in their bytes, in the digest that a
client has computed with sorted dicts, or as JSON with sorted members. The client's digest is the end of ``by_id``,
which replicas of all releases store unchanged for as long as the key.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import INPUT_DIGEST_FORMAT
from holdfast_partition_processor.model.command import Invoke, InvokedBy
from holdfast_partition_processor.model.ids import UUID_BYTES
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.events import CODED_AT_RANDOM, CODED_HEADER, EVENT_HEADER
from holdfast_proto.journal.framing import CODEC_MARK, HEADER_BYTES
from holdfast_proto.values.bodies import digest_of, sorted_json


def keep_digest(context: ApplyContext, update: InvocationUpdate) -> None:
    """Record the digest, because the journal's first entry is about to be deleted. The caller must save the row."""
    if update.row.idempotency_key is not None and context.format >= INPUT_DIGEST_FORMAT:
        body = _stored_body(context.storage, update.row)
        if body is not None:
            update.row = replace(update.row, input_digest=digest_of(body))


def differs(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether ``call`` is known to have another body than the invocation was created with."""
    if _is_incomparable(call.input):
        return False
    body = _body(call.input)
    first = None if row.input_digest else _stored_body(storage, row)
    if first == body or (first is None and not row.input_digest):
        return False
    known = {row.input_digest or digest_of(first or b""), _sorted_digest(row)} - {b""}
    if digest_of(body) in known or _sorted_digest(call) in known:
        return False
    in_order = sorted_json(body)
    return digest_of(in_order) not in known and (first is None or sorted_json(first) != in_order)


def plainly_differs(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Like `differs`, for a sender that can't be asked whether its codec encodes equal values differently."""
    return not _body(call.input).startswith(CODEC_MARK) and differs(storage, row, call)


def is_same_value(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether ``call`` is known to repeat the invocation's input. An empty input shows nothing."""
    first = _stored_body(storage, row)
    return bool(first) and sorted_json(first or b"") == sorted_json(_body(call.input))


def event_name(call: Invoke) -> str | None:
    """Return the name of the event that has caused a call, if one has."""
    try:
        headers = pb.InputCommandMessage.FromString(call.input).headers
    except DecodeError:
        return None
    return next((header.value for header in headers if header.key == EVENT_HEADER), None)


def _sorted_digest(call: Invoke | Invocation) -> bytes:
    return call.by_id[UUID_BYTES:] if call.by is InvokedBy.INGRESS else b""


def _is_incomparable(input: bytes) -> bool:
    try:
        headers = pb.InputCommandMessage.FromString(input).headers
    except DecodeError:
        return False
    return any((header.key, header.value) == (CODED_HEADER, CODED_AT_RANDOM) for header in headers)


def _stored_body(storage: t.TableReader, row: Invocation) -> bytes | None:
    frame = None if row.checkpoints else storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(0))
    return None if frame is None else _body(frame.raw[HEADER_BYTES:])


def _body(input: bytes) -> bytes:
    """Return the value without the headers, which may differ between repetitions."""
    try:
        return pb.InputCommandMessage.FromString(input).value.content
    except DecodeError:
        return input  # A log may hold any bytes.
