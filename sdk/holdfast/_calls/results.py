"""Declares the classes of a handler's result, and keeps a caller of another release from misreading it.

Nodes store a result as bytes alone, so the declaration travels in its note. That takes eight bytes for each of its own,
and therefore lists no fields, except for unions and strict classes. The JSON shows the others.

Unlike an input, a result may have a field that its reader lacks: the callee has only added it.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

from holdfast._calls.declaration import classes_read_by, declaration_of_result
from holdfast._calls.other_classes import confused_member
from holdfast._calls.result_forms import other_form
from holdfast._values.changes import cached_by_class
from holdfast._values.classes.declared import classes_in
from holdfast._values.classes.names import generic_origin
from holdfast._values.coercions import lossy_conversion
from holdfast._values.fields import has_only_added_or_removed, is_written_as, replacements
from holdfast._values.layouts import field_with_decoded_text, may_have_layout, with_layout
from holdfast._values.mode import MODE
from holdfast._values.notes import Remarks, for_reader, remarked, remarks_in, trailer_with
from holdfast._values.placeholder import Placeholder
from holdfast._values.record_unions import record_unions
from holdfast._values.strict_readers import forbids_members, without_lacked_defaults
from holdfast._values.type_names import title_of
from holdfast.errors import InvalidValue
from holdfast.serde import Serde
from holdfast_proto.values.declarations import Declaration, lacked_fields, parse_declaration
from holdfast_proto.values.notes import NOTE_ENDINGS

T = TypeVar("T")
_STARTS, _ENDS = (b"{", b"["), (b"}", b"]")


class MisreadResult(InvalidValue):
    """A result was written by another release of the reader's classes, and does not fit them."""

    def __init__(self, problem: str, quoting: object = "") -> None:
        """``quoting`` is the part of the problem that may quote the value."""
        self.problem = f"was written for another release of its type: {problem}"
        super().__init__(f"the result {self.problem}")
        self.quoting = quoting


class _Own(NamedTuple):
    declaration: str
    trailer: bytes  # The note of a result that needs nothing else noted.
    has_layouts: bool


@cached_by_class
def _own(serde: Any) -> _Own:
    text = declaration_of_result(serde)
    return _Own(text, trailer_with(Remarks(declaration=text)), bool(text) and may_have_layout(serde.type_hint))


def declared_result(serde: Serde[Any], value: Any, content: bytes) -> bytes:
    """Return ``content``, which ``serde`` has made of ``value``, with its declaration if it has classes."""
    if not (content.startswith(_STARTS) and hasattr(serde, "reads_models") and MODE.get().uses_notes):
        return content  # Only a JSON serde reads notes.
    declaration, trailer, has_layouts = _own(serde)
    if has_layouts:
        content = with_layout(content, value, serde)
    if not declaration:
        return content
    if content.endswith(_ENDS):
        return content + trailer
    return remarked(content, Remarks(declaration=declaration))


def read_result(serde: Serde[Any], content: bytes, read: Callable[[bytes], T], called_as: str = "") -> T:
    """Apply ``read``, which reads as ``serde`` does, to a result. Raises MisreadResult, and what ``read`` raises.

    ``called_as`` is the declaration of the call, if other code may have made it."""
    is_noted = content.endswith(NOTE_ENDINGS)
    if (is_noted or called_as) and (problem := other_form(serde, content, called_as)):
        raise MisreadResult(problem)
    if not (is_noted and hasattr(serde, "reads_models") and MODE.get().uses_notes):
        return read(for_reader(serde, content))
    declaration, trailer, _ = _own(serde)
    if declaration and content.endswith(trailer) and (bare := content[: -len(trailer)]).endswith(_ENDS):
        return read(bare)
    written = remarks_in(content).declaration if declaration else ""
    if written == declaration or not _has_class_of(sender := parse_declaration(written), serde):
        return read(content)  # A class of another name may be narrower, or convert, on purpose.
    if forbids_members(serde):
        lacked = lacked_fields([sender], classes_read_by(serde))
        content = without_lacked_defaults(content, lacked, serde.deserialize)
    try:
        value = read(content)
    except InvalidValue as error:
        cause = error.__cause__ or error
        raise MisreadResult(str(cause), cause) from error
    if problem := _loss(sender, parse_declaration(declaration), serde, content, value):
        raise MisreadResult(problem)
    return value


def _has_class_of(sender: Declaration, serde: Serde[Any]) -> bool:
    return any(each.shape in sender.shape.split(",") for each in classes_read_by(serde))


def _compared_classes(sender: Declaration, hint: Any) -> set[type]:
    """Return the classes that the sender names, the members of unions, and the classes of their fields.

    Any other may be narrower on purpose, as the argument in ``Page[MyRow]``."""
    named = [each for each in classes_in(hint) if quote(title_of(each)) in sender.shape.split(",")]
    kinds = chain(named, *record_unions(hint))
    return {generic_origin(part) for kind in kinds for part in classes_in(generic_origin(kind))}


def _loss(sender: Declaration, own: Declaration, serde: Serde[Any], content: bytes, value: Any) -> str | None:
    if type(value) is Placeholder:
        return None
    if name := field_with_decoded_text(content, value, sender):
        return f"this version would read the text in the field `{name[:80]}` as bytes"
    if sender.twins <= own.twins and is_written_as(value, content):
        return None
    if problem := confused_member(sender, own, content, value):
        return problem
    if has_only_added_or_removed(value, content):
        return None
    compared = _compared_classes(sender, getattr(serde, "type_hint", Any))
    for each in (each for each in replacements(content, value) if generic_origin(each.record.__class__) in compared):
        for name, member in each.dropped.items():
            if member not in each.filled.values():  # Otherwise the default gives the same value.
                return each.describe(name)
    return lossy_conversion(content, value, [serde], judges_sets=sender.sets != own.sets)
