"""The input with which a key was first used, so that a repetition with another body can be refused.

Inputs are compared by their `_Summary`. The key may outlive the journal's first entry, which a checkpoint replaces and
a purge deletes. The row then keeps the summary or, before `COMPARED_CALLS_FORMAT`, a digest of the body. Invocations
without a key, and those whose journal lasts as long as their key, compute neither.

The order of dicts and sets makes no difference. A node sorts the members of JSON itself, and a Python sender adds a
digest with its sets sorted too. A handler's is in the input. A client's is the end of ``by_id``, which replicas of all
releases store unchanged for as long as the key. Two bodies are also the same if only a release of their sender has made
them differ; see `outlines`.

A node can compare encoded bodies if their senders have the same types and defaults, and the codec encodes equal values
alike. Otherwise it hands the `first_seal` to the second sender.
"""

from __future__ import annotations

import msgspec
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
from holdfast_proto.features.events import (
    CODEC_CHARACTERS,
    CODED_AT_RANDOM,
    CODED_DIGEST_CHARACTERS,
    CODED_HEADER,
    EVENT_HEADER,
    seal_among,
)
from holdfast_proto.journal.framing import CODEC_MARK, HEADER_BYTES
from holdfast_proto.values import outlines
from holdfast_proto.values.bodies import DIGEST_BYTES, SORTED_BYTES_MAX, digest_of, sorted_json
from holdfast_proto.values.declarations import Declaration, declaration_in, parse_declaration


class _Summary(msgspec.Struct, frozen=True, array_like=True):
    """What is compared of an input. It is stored, so its fields must not change."""

    digests: tuple[bytes, ...]
    """Inputs that share one are the same."""
    has_sorted_digest: bool = False
    """Whether a handler has sent one."""
    outline: bytes = b""
    types: str | None = None
    """A digest of the sender's types; None unless the body is encoded."""
    coded_digests: str = ""
    """The value of `CODED_HEADER`, if it has a seal."""


def keep_digest(context: ApplyContext, update: InvocationUpdate) -> None:
    """Record the digest, because the journal's first entry is about to be deleted. The caller must save the row."""
    row, keeps_summary = update.row, context.format >= COMPARED_CALLS_FORMAT
    is_needed = row.has_key if keeps_summary else row.idempotency_key is not None
    first = _stored_entry(context.storage, row) if is_needed and context.format >= INPUT_DIGEST_FORMAT else None
    if first is not None:
        kept = msgspec.msgpack.encode(_summary(first)) if keeps_summary else digest_of(first.value.content)
        update.row = replace(row, input_digest=kept)


def differs_by_value(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether a client's ``call`` is known to have another value than the invocation was created with."""
    return _differs(storage, row, call, is_asked=True, reads_summaries=True)


def plainly_differs(context: ApplyContext, row: Invocation, call: Invoke) -> bool:
    """Like `differs_by_value`, for a sender that can't be asked whether its codec encodes equal values differently."""
    return _differs(context.storage, row, call, is_asked=False, reads_summaries=context.format >= COMPARED_CALLS_FORMAT)


def _differs(storage: t.TableReader, row: Invocation, call: Invoke, *, is_asked: bool, reads_summaries: bool) -> bool:
    entry, stored = _entry(call.input), None if row.input_digest else _stored_entry(storage, row)
    body = entry.value.content
    if _header(entry, CODED_HEADER) == CODED_AT_RANDOM or (stored is not None and stored.value.content == body):
        return False
    if (first := _kept_summary(row) if stored is None else _summary(stored)) is None:
        return False
    again = _summary(entry)
    known = {*first.digests, _clients_digest(row)} - {b""}
    if not known.isdisjoint((*again.digests, _clients_digest(call), digest_of(body))):
        return False
    if not reads_summaries or len(row.input_digest) == DIGEST_BYTES:
        return is_asked or not body.startswith(CODEC_MARK)
    if first.types != again.types:
        return is_asked and bool(first.coded_digests and again.coded_digests)
    if again.types is None:
        return not outlines.repeats(first.outline, again.outline, _declaration(entry))
    codec, value = again.coded_digests[:CODEC_CHARACTERS], again.coded_digests[:CODED_DIGEST_CHARACTERS]
    return not first.coded_digests.startswith(value) if codec and first.coded_digests.startswith(codec) else is_asked


def seal_of(call: Invoke) -> str:
    """Return the seal of a call's input, or nothing."""
    return seal_among(_entry(call.input).headers) if CODED_HEADER.encode() in call.input else ""


def first_seal(storage: t.TableReader, row: Invocation) -> str:
    """Return the seal of the input that the invocation was created with, or nothing."""
    if (kept := _kept_summary(row)) is not None:
        return kept.coded_digests[CODED_DIGEST_CHARACTERS:]
    return "" if (stored := _stored_entry(storage, row)) is None else seal_among(stored.headers)


def may_be_reordered(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether equal values may differ in their order, because a handler on 0.10.0 has sent no digest."""
    entry = _entry(call.input)
    body, declaration = entry.value.content, _declaration(entry)
    may_have_sets = b"[" in body and (declaration.sets or not declaration.has_details)
    has_unsorted_dicts = b"{" in body and (len(body) > SORTED_BYTES_MAX or len(row.input_digest) == DIGEST_BYTES)
    if body.startswith(CODEC_MARK) or not (may_have_sets or has_unsorted_dicts):
        return False
    first = _kept_summary(row) or _Summary((), bool((_stored_entry(storage, row) or entry).sorted_digest))
    return not entry.sorted_digest or (row.by is InvokedBy.SERVICE and not first.has_sorted_digest)


def is_same_value(storage: t.TableReader, row: Invocation, call: Invoke) -> bool:
    """Return whether ``call`` is known to repeat the invocation's input. An empty input shows nothing."""
    first = b"" if (stored := _stored_entry(storage, row)) is None else stored.value.content
    return bool(first) and sorted_json(first) == sorted_json(_entry(call.input).value.content)


def event_name(call: Invoke) -> str | None:
    """Return the name of the event that has caused a call, if one has."""
    return _header(_entry(call.input), EVENT_HEADER)


def _summary(entry: pb.InputCommandMessage) -> _Summary:
    body, declaration, sent = entry.value.content, _declaration(entry), entry.sorted_digest
    digests = tuple(sorted({digest_of(sorted_json(body)), sent} - {b""}))
    coded = (seal_among(entry.headers) and _header(entry, CODED_HEADER)) or ""
    if not (coded or body.startswith(CODEC_MARK)):  # A codec leaves an empty body as it is.
        return _Summary(digests, bool(sent), outlines.outline_of(body, declaration))
    return _Summary(digests, types=declaration.digest[:DIGEST_BYTES], coded_digests=coded)


def _kept_summary(row: Invocation) -> _Summary | None:
    if len(row.input_digest) == DIGEST_BYTES:
        return _Summary((row.input_digest,))
    return msgspec.msgpack.decode(row.input_digest, type=_Summary) if row.input_digest else None


def _clients_digest(call: Invoke | Invocation) -> bytes:
    return call.by_id[UUID_BYTES:] if call.by is InvokedBy.INGRESS else b""


def _declaration(entry: pb.InputCommandMessage) -> Declaration:
    return parse_declaration(declaration_in(entry), entry.shape)


def _header(entry: pb.InputCommandMessage, name: str) -> str | None:
    return next((header.value for header in entry.headers if header.key == name), None)


def _stored_entry(storage: t.TableReader, row: Invocation) -> pb.InputCommandMessage | None:
    frame = None if row.checkpoints else storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(0))
    return None if frame is None else _entry(frame.raw[HEADER_BYTES:])


def _entry(input: bytes) -> pb.InputCommandMessage:
    try:
        return pb.InputCommandMessage.FromString(input)
    except DecodeError:
        return pb.InputCommandMessage(value=pb.Value(content=input))  # A log may hold any bytes.
