"""What is known about the code that has written an invocation's input. `attempt.inputs.decide` acts on it.

The facts come from the Input command, in which the sender and the node have described the body, and from the node's
Open, which says whether the handler has other versions. This module is the only reader of those fields.
"""

from __future__ import annotations

import msgspec

from holdfast._calls.declaration import WAIT_MARK, Declaration, parse_declaration
from holdfast.handler import HandlerDefinition
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.values.readings import accepted_shape
from holdfast_proto.values.schemas import has_shape


class Sender(msgspec.Struct, frozen=True, gc=False):
    shape: str
    """The shape in which the body was written; empty if that is unknown."""
    other_release: Declaration | None
    """The sender's parameters, if it has declared others than this code has."""
    _opening: ep.Open
    guards_fields: bool = False
    """Whether both that release and this code have ``on_misfit="wait"``."""
    start_shape: str = ""
    """The shape of a client's ``or_start``, if it has one parameter and this code several, or the reverse."""

    def may_be_other_version(self, body: bytes) -> bool:
        """Return whether the node knows of another version for which the body may have been written."""
        return self._opening.foreign_input or any(has_shape(each, body) for each in self._opening.other_inputs)


def sender_of(entry: pb.InputCommandMessage, opening: ep.Open, body: bytes, definition: HandlerDefinition) -> Sender:
    """Return what is known about the sender of a ``body`` that has reached this handler."""
    shape, text = entry.shape, entry.declaration
    if not text:
        written = entry.start_shape
        # A checkpoint replaces the body but keeps this field. And the node has compared it with the version in use.
        if written and not opening.name_seed and ("," in written) != ("," in definition.parameters.shape):
            return Sender(shape, None, opening, start_shape=written)
        return Sender(shape, None, opening)
    parameters, waits = definition.parameters, text.endswith(WAIT_MARK)
    # A job without the mark counts as another release for a handler that has taken its task's place.
    if (waits or definition.declaration) and text.removesuffix(WAIT_MARK) == definition.own_declaration:
        return Sender(parameters.shape_for(body), None, opening)  # The version in use may have had other parameters.
    declared = parse_declaration(text)
    # A checkpoint replaces the body and its shape, but keeps the declaration. A restart hides that there was one.
    is_replaced = opening.name_seed or (shape and accepted_shape(shape, declared.written_shape) != shape)
    if is_replaced or parameters.error_name is not None:
        return Sender(shape, None, opening)
    return Sender(shape, declared, opening, guards_fields=waits and definition.misfits_wait)
