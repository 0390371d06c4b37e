"""Attributes: searchable labels of an invocation, such as ``customer`` = ``c-7``.

They are stored in the invocation's row, and indexed in ATTRIBUTES so that a search does not read all invocations. Both
are retained as long as the invocation.

The index has one group for each pair of name and value, with a row for each invocation that has it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import ATTRIBUTE_LIMIT_FORMAT
from holdfast_partition_processor.model.command import Attribute
from holdfast_partition_processor.model.frame_body import InvalidFrame, check_length
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.notation.text import attribute_text

ATTRIBUTES_MAX = 32
"""Maximum number of attributes of one invocation. They are in its row, which every step rewrites."""
NAME_BYTES_MAX = 64
TEXT_BYTES_MAX = 1_024


class TooManyAttributes(InvalidFrame):
    """The SDK refuses most such commands, but does not count those of callers, questions or earlier journals."""


def check(name: str, message: pb.SetAttributesCommandMessage) -> None:
    """Validate the names and values of a SetAttributes command, or raise InvalidFrame."""
    for each in message.attributes:
        if not each.name or "=" in each.name:
            raise InvalidFrame(f"{name}: {each.name!r} can't be the name of an attribute")
        check_length(
            name, f"the attribute's name {each.name[:NAME_BYTES_MAX]!r}", len(each.name.encode()), NAME_BYTES_MAX
        )
        check_length(name, f"the attribute {each.name}", len(each.text.encode()), TEXT_BYTES_MAX)
        if not math.isfinite(each.number):
            raise InvalidFrame(f"{name}: the attribute {each.name} is not a finite number")


def set_attributes(context: ApplyContext, update: InvocationUpdate, message: pb.SetAttributesCommandMessage) -> None:
    """Set or remove attributes and update the index. Raise InvalidFrame if there would be too many."""
    after: dict[str, Attribute] = dict(update.row.attributes)
    for each in message.attributes:
        which = each.WhichOneof("value")
        if which is None:
            after.pop(each.name, None)
        else:
            after[each.name] = getattr(each, which)
    if len(after) > ATTRIBUTES_MAX:
        if context.format < ATTRIBUTE_LIMIT_FORMAT:
            raise InvalidFrame(f"SetAttributes: the invocation would have {len(after)}, the limit is {ATTRIBUTES_MAX}")
        raise TooManyAttributes(f"the invocation would have {len(after)} attributes, the limit is {ATTRIBUTES_MAX}")
    remove_from_index(context, update.row)
    update.row = replace(update.row, attributes=tuple(after.items()))
    add_to_index(context, update.row)


def add_to_index(context: ApplyContext, row: Invocation) -> None:
    """Add a row to ATTRIBUTES for each attribute of the invocation."""
    for group in _groups(row.attributes):
        context.storage.put(t.ATTRIBUTES, group, t.sortable_id(row.id), b"")


def remove_from_index(context: ApplyContext, row: Invocation) -> None:
    """Delete the invocation's rows from ATTRIBUTES."""
    for group in _groups(row.attributes):
        context.storage.delete(t.ATTRIBUTES, group, t.sortable_id(row.id))


def _groups(attributes: tuple[tuple[str, Attribute], ...]) -> Iterable[bytes]:
    return (t.attribute_group(name, attribute_text(value)) for name, value in attributes)
