"""The input with which a key was first used, so that a repetition with another body can be refused.

The key may outlive the journal's first entry, which a checkpoint replaces and a purge deletes. The row then keeps a
digest of the body. Invocations without a key, and those whose journal lasts as long as their key, compute none.

The order of dicts makes no difference. Two bodies are the same if they agree in their bytes, in the digest that a
client has computed with sorted dicts, or as JSON with sorted members. The client's digest is the end of ``by_id``,
which replicas of all releases store unchanged for as long as the key.

Two bodies are also the same if only a release of their sender has made them differ. So from `COMPARED_CALLS_FORMAT` on,
the row's digest is followed by the body's *gist*: its outline (see `outlines`) or, if a codec has encoded it, a mark
and a digest of its sender's types. An encoded body can be compared only with another that has those types.

Equal sets may be written in different orders, and only clients send the digest of their sorted ones. So the order of
arrays does not count if a handler's input has sets. A body whose order may vary, and that is too large to be put in
order, has its tally as its gist.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import COMPARED_CALLS_FORMAT, INPUT_DIGEST_FORMAT
from holdfast_partition_processor.model.command import Invoke, InvokedBy
from holdfast_partition_processor.model.ids import UUID_BYTES
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.events import CODED_AT_RANDOM, CODED_HEADER, EVENT_HEADER
from holdfast_proto.journal.framing import CODEC_MARK, HEADER_BYTES
from holdfast_proto.values import outlines
from holdfast_proto.values.bodies import DIGEST_BYTES, SORTED_BYTES_MAX, digest_of, sorted_json, tally_of
from holdfast_proto.values.declarations import Declaration, declaration_in, parse_declaration

_OUTLINE, _OUTLINE_WITH_SETS, _TALLY, _ENCODED = b"o", b"s", b"t", b"e"
"""The first byte of a gist."""


def keep_digest(context: ApplyContext, update: InvocationUpdate) -> None:
    """Record the digest, because the journal's first entry is about to be deleted. The caller must save the row."""
    if context.format >= COMPARED_CALLS_FORMAT:
        if update.row.has_key and (first := _stored_input(context.storage, update.row)) is not None:
            gist = _gist(first, _may_have_sets(first, update.row.by))
            update.row = replace(update.row, input_digest=digest_of(sorted_json(_body(first))) + gist)
    elif update.row.idempotency_key is not None and context.format >= INPUT_DIGEST_FORMAT:
        body = _stored_body(context.storage, update.row)
        if body is not None:
            update.row = replace(update.row, input_digest=digest_of(body))


def differs_by_value(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether ``call`` is known to have another value than the invocation was created with."""
    if not _body_differs(storage, row, call):
        return False
    body, has_sets = _body(call.input), _may_have_sets(call.input, call.by)
    first = b"" if row.input_digest else _stored_input(storage, row) or b""
    if first and _sorted_digest(call) == digest_of(sorted_json(_body(first))):  # as `keep_digest` will store it
        return False
    has_sets = has_sets or (bool(first) and _may_have_sets(first, row.by))
    gist = row.input_digest[DIGEST_BYTES:] if row.input_digest else _gist(first, has_sets)
    if not gist:
        return True
    if gist.startswith(_ENCODED) or body.startswith(CODEC_MARK):
        return gist == _gist(call.input, has_sets)
    if not gist.startswith(_TALLY):
        is_sorted = gist.startswith(_OUTLINE_WITH_SETS)
        return not outlines.repeats(gist[1:], body, _declaration(call.input), has_sets=is_sorted)
    if gist != _TALLY + tally_of(body):
        return True
    if has_sets:
        return False
    if first:  # It is so rare for only the order to differ that the node can afford to parse both.
        return sorted_json(_body(first), len(first)) != sorted_json(body, len(body))
    return InvokedBy.SERVICE not in (row.by, call.by)  # Only clients send the digest of their sorted dicts.


def _may_have_sets(input: bytes, sender: InvokedBy) -> bool:
    """Return whether a handler's input may have unsorted sets. One on 0.10.0 does not declare them."""
    declaration = _declaration(input)
    is_unknown = bool(declaration.shape) and not declaration.has_details
    return sender is InvokedBy.SERVICE and (bool(declaration.sets) or is_unknown)


def _gist(input: bytes, has_sets: bool) -> bytes:
    body, declaration = _body(input), _declaration(input)
    if body.startswith(CODEC_MARK):
        return _ENCODED + declaration.digest.encode()[:DIGEST_BYTES]
    if outline := outlines.outline_of(body, declaration, has_sets=has_sets):
        return (_OUTLINE_WITH_SETS if has_sets else _OUTLINE) + outline
    may_vary = body.startswith((b"{", b"[")) and (has_sets or (len(body) > SORTED_BYTES_MAX and b"{" in body))
    return _TALLY + tally_of(body) if may_vary else _OUTLINE


def _declaration(input: bytes) -> Declaration:
    try:
        entry = pb.InputCommandMessage.FromString(input)
    except DecodeError:
        return parse_declaration("")  # A log may hold any bytes.
    return parse_declaration(declaration_in(entry), entry.shape)


def _body_differs(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether ``call`` is known to have another body than the invocation was created with."""
    if _is_incomparable(call.input):
        return False
    body = _body(call.input)
    first = None if row.input_digest else _stored_body(storage, row)
    if first == body or (first is None and not row.input_digest):
        return False
    known = {row.input_digest[:DIGEST_BYTES] or digest_of(first or b""), _sorted_digest(row)} - {b""}
    if digest_of(body) in known or _sorted_digest(call) in known:
        return False
    in_order = sorted_json(body)
    return digest_of(in_order) not in known and (first is None or sorted_json(first) != in_order)


def plainly_differs(context: ApplyContext, row: Invocation, call: Invoke) -> bool:
    """Like `differs_by_value`, for a sender that can't be asked whether its codec encodes equal values differently."""
    differs = differs_by_value if context.format >= COMPARED_CALLS_FORMAT else _body_differs
    return not _body(call.input).startswith(CODEC_MARK) and differs(context.storage, row, call)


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
    first = _stored_input(storage, row)
    return None if first is None else _body(first)


def _stored_input(storage: t.TableReader, row: Invocation) -> bytes | None:
    frame = None if row.checkpoints else storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(0))
    return None if frame is None else frame.raw[HEADER_BYTES:]


def _body(input: bytes) -> bytes:
    """Return the value without the headers, which may differ between repetitions."""
    try:
        return pb.InputCommandMessage.FromString(input).value.content
    except DecodeError:
        return input  # A log may hold any bytes.
