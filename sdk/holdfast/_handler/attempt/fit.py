"""The one rule for inputs, updates and the items of batches: each is read by name and without loss, or it waits.

Only an input that is invalid for the types it was written for is its sender's mistake, and gets 400.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from holdfast._calls.other_classes import confused_member, renamed_keys
from holdfast._calls.other_releases import (
    REFUSALS,
    Reading,
    field_with_other_bytes,
    has_other_bytes,
    misreading_of,
    read_by_name,
    read_own,
)
from holdfast._calls.parameters import Arguments, Parameters, WrapSerde
from holdfast._handler.attempt.newer_fields import ForeignValue, check_fields, is_retired, lost_member
from holdfast._handler.attempt.received import stable_arguments
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import FIT_RULES, READING_RULES
from holdfast._values.coercions import lossy_conversion, lossy_plain_value
from holdfast._values.fields import Renaming
from holdfast._values.spelled_bytes import misread_bytes
from holdfast._values.strict_readers import forbids_members, without_lacked_defaults
from holdfast._values.type_names import without_arguments
from holdfast.errors import InvalidValue
from holdfast.handler import HandlerDefinition
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.values.declarations import Declaration, lacked_fields, parse_declaration
from holdfast_proto.values.readings import ONE_VALUE

OTHER_CODE = "It was written for another version, and waits for a release that accepts it"


class Origin(msgspec.Struct, frozen=True, gc=False):
    """What is known about how an input was written."""

    sender: Declaration
    is_foreign: bool = False
    """Whether it was accepted for a version in which the handler takes another input."""
    was_read: bool = False
    """Whether an earlier attempt has acted on it."""
    newer_fields: Sequence[ep.NewerField] = ()
    """The fields of other versions, which a sender may have set without declaring them."""
    retired: frozenset[tuple[str, str]] = frozenset()
    """The type and name of each field that a release has only removed."""


def read_arguments(
    journal: Journal, source: str, definition: HandlerDefinition, body: bytes, origin: Origin
) -> Arguments:
    """Return the arguments in a body. ``source`` is as for `Readings.read`.

    Raises ForeignValue if the body has to wait for other code, and InvalidValue if it is not valid.
    """
    parameters, own, sender = definition.resolved()[0], parse_declaration(definition.declaration), origin.sender
    wrap = stable_arguments(journal, source, parameters)
    if journal.readings is not None and source in journal.readings.shapes:  # An earlier SDK has chosen the shape.
        sender = sender._replace(shape=journal.readings.shapes[source])
    is_shapeless = not sender.shape and (sender.is_for_any_reader or not sender.digest)
    if is_shapeless and body and own.shape and not origin.was_read and journal.rules >= READING_RULES:
        journal.create_readings().note_shape(source, own.shape)  # A later release can then read it by name.
    has_own_shape = is_shapeless or sender.shape in (own.shape, parameters.shape)
    is_own = has_own_shape and (_has_same_types(sender, own) if sender.digest else not origin.is_foreign)
    if is_own and not origin.newer_fields:
        return parameters.decode(body, wrap)
    problem = None
    try:
        if is_own:
            reading = read_own(parameters, body, wrap)
        elif origin.was_read and journal.rules < FIT_RULES:
            reading = _read_as_earlier_sdk(parameters, body, sender, wrap)
        else:
            if any(map(forbids_members, parameters.serdes.values())):
                body = _without_new_defaults(parameters, body, sender, own)
            reading = read_by_name(parameters, body, sender, wrap)
            loss = loss_of(sender, own, origin.retired, body, reading.value, parameters.serdes.values())
            if problem := loss or misreading_of(parameters, body, sender, own):
                raise InvalidValue(problem)
    except REFUSALS as error:
        # A sender that waits for the answer, or that has not declared its types, is judged by the version in use.
        is_judged_by_sender = sender.digest and definition.misfits_wait and not sender.is_answered
        if not is_own and (is_judged_by_sender or origin.is_foreign):
            reason = str(error) if isinstance(error, InvalidValue) else f"reading it raised {error!r}"
            raise ForeignValue(f"{reason}. {OTHER_CODE}", "" if problem else reason) from None
        raise
    check_fields(origin.newer_fields, body, reading.value)
    return reading.arguments


def _without_new_defaults(parameters: Parameters, body: bytes, sender: Declaration, own: Declaration) -> bytes:
    lacked = lacked_fields([sender], [own])
    return without_lacked_defaults(body, lacked, lambda trial: read_by_name(parameters, trial, sender, None).value)


def _has_same_types(sender: Declaration, own: Declaration) -> bool:
    return sender is own or (sender.types == own.types if sender.has_details else sender.digest == own.digest)


def loss_of(
    sender: Declaration,
    own: Declaration,
    retired: Container[tuple[str, str]],
    content: bytes,
    value: Any,
    serdes: Collection[Any],
) -> str | None:
    """Describe what ``value`` has lost of the ``content`` that ``serdes`` have read. See also `lost_member`."""
    if problem := confused_member(sender, own, content, value):
        return problem
    if name := lost_member(sender, own, retired, content, value):
        return f"this version would ignore the field `{name[:80]}`"
    written_classes, own_classes = ({without_arguments(each.type) for each in side.fields} for side in (sender, own))
    has_other_classes = written_classes.isdisjoint(own_classes)
    may_be_narrower = sender.is_for_any_reader and has_other_classes
    if not may_be_narrower and (renaming := _renamed_key(sender, retired, content, value)):
        return f"this version would ignore the key `{renaming.old[:80]}`, and give `{renaming.new}` its default"
    if name := field_with_other_bytes(sender, own, content):
        return f"the field `{name[:80]}` has bytes in only one of the two versions"
    if problem := misread_bytes(sender, own.spelled, content, value):
        return problem
    orders = dict(own.arrays)
    for kind, written in sender.arrays:
        for sent, read in zip(written, orders.get(kind, ()), strict=False):
            if sent != read and (sent in orders[kind] or read in written):
                return f"this version would read the field `{sent[:80]}` of {kind} as `{read}`"
    if not sender.digest or (may_be_narrower and (sender.fields or own.fields)):
        return None  # Nothing shows that a type has changed, so the reader may convert on purpose.
    if may_be_narrower and any(has_other_bytes(sender, own, content, each) for each in serdes):
        return "its type has bytes in only one of the two versions"
    # A class that the sender does not name may convert on purpose too.
    find_loss = lossy_plain_value if has_other_classes and own.fields else lossy_conversion
    return find_loss(content, value, serdes, judges_sets=sender.sets != own.sets)


def _renamed_key(
    sender: Declaration, retired: Container[tuple[str, str]], content: bytes, value: Any
) -> Renaming | None:
    """Return a key of a plain dict that a class ignores while it takes a default, which may be a renaming.

    A dict declares no keys, so only the content shows what its sender has set. A model that sets
    ``extra="ignore"`` itself expects other keys.
    """
    if sender.has_unlisted_fields or not (sender.has_details or (sender.fields and sender.digest)):
        return None
    found = renamed_keys(sender, content, value)
    unmeant = (each for each in found if getattr(each.record, "model_config", {}).get("extra") != "ignore")
    return next((each for each in unmeant if not is_retired(retired, each.record, each.old)), None)


def _read_as_earlier_sdk(parameters: Parameters, body: bytes, sender: Declaration, wrap: WrapSerde | None) -> Reading:
    """Read an input on which a journal of earlier rules has acted. Its SDK also tried it as the first argument."""
    try:
        return read_by_name(parameters, body, sender, wrap)
    except InvalidValue:
        with suppress(InvalidValue):  # The first error stands.
            return read_own(parameters, body, wrap)
        if (sender.only_name or not sender.shape) and len(parameters.serdes) > 1:
            return read_by_name(parameters, body, sender._replace(shape=ONE_VALUE), wrap)
        raise
