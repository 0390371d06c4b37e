"""Notices that an object was read as a class which its sender has not meant. JSON does not name an object's class.

A class with another name may be the sender's own after a renaming, or narrower on purpose. So the name alone decides
nothing. An object is misread if a union has had to guess its class, if none of its members was read, or
if one of its fields seems to have been renamed too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from types import NoneType
from typing import Any

import msgspec

from holdfast._values.changes import cached_by_class
from holdfast._values.fields import Renaming, dropped_members, json_names, objects_read, renamings, replacements
from holdfast._values.record_unions import is_discriminated, record_unions, twins_in
from holdfast._values.subclasses import outermost
from holdfast._values.type_names import title_of, without_arguments
from holdfast_proto.values.declarations import Declaration, parse_declaration, writer_among
from holdfast_proto.values.schemas import is_default


def confused_member(sender: Declaration, own: Declaration, content: bytes, value: Any) -> str | None:
    """Describe an object that ``value`` holds as one member of the sender's union, and that has another's fields."""
    if hidden := {later: first for first, later in sorted(sender.twins - own.twins)}:
        for read in (title_of(record.__class__) for record, _ in _objects(content, value)):
            if read in hidden:
                return _confusion(hidden[read], read)
    if sender.unions <= own.unions:
        return None
    fields = {name: sender.fields_of(name) for union in sender.unions for name in union}
    for record, sent in _objects(content, value):
        read, names = title_of(record.__class__), _names_in(sent)
        for written in sorted(_new_rivals(read, sender, own.unions)):
            has_all = fields[written] <= names if fields[written] else not names
            if has_all and len(names ^ fields[written]) < len(names ^ fields[read]):
                return _confusion(written, read)
    return None


def misread_class(classes: Sequence[Declaration], hint: Any, content: bytes, value: Any) -> str | None:
    """Describe an outermost object of a message that ``value``, of the type ``hint``, holds as another class.

    A union must not choose a class with other fields, except by a tag. If the sender's union has none of its names, it
    is that of another app.
    """
    unions, parts = list(record_unions(hint)), set(map(id, outermost(value)))
    own = [set(map(title_of, each)) for each in unions]
    sender = next((each for each in classes if not each.shape), parse_declaration(""))
    foreign = {name for union in sender.unions if all(map(union.isdisjoint, own)) for name in union}
    for record, sent, written in _renamed_objects(classes, content, value) if unions or sender.unions else ():
        read, name = title_of(record.__class__), written.class_name
        is_guess = any(record.__class__ in each and not is_discriminated(each, sent) for each in unions)
        is_other = is_guess and name not in foreign and not _has_same_fields(record, written, sent)
        if id(record) in parts and (is_other or name in _new_rivals(read, sender, own)):
            return _confusion(name, read)
    return None


@cached_by_class
def twins_read_by(serde: Any) -> tuple[tuple[type, type], ...]:
    """Return the `twins_in` each union of a JSON serde's type."""
    return tuple(pair for union in record_unions(serde.type_hint) for pair in twins_in(union))


def hidden_twin(classes: Sequence[Declaration], serde: Any, value: Any) -> tuple[type, type] | None:
    """Return the twins of which ``value`` holds only the first, although its message names the later one."""
    named, read = {each.class_name for each in classes}, {each.__class__ for each in outermost(value)}
    twins = (pair for pair in twins_read_by(serde) if title_of(pair[1]) in named)
    return next((pair for pair in twins if pair[0] in read and pair[1] not in read), None)


def renamed_keys(sender: Declaration, content: bytes, value: Any) -> Iterator[Renaming]:
    """Yield the `renamings` in each record whose object none of the sender's classes has written.

    This writes no part of ``value``, which would use up an iterable."""
    kinds = {kind: sender.fields_of(kind) for kind in {without_arguments(each.type) for each in sender.fields}}
    for record, sent in _objects(content, value):
        if isinstance(record, Mapping) or title_of(record.__class__) in kinds:
            continue
        names = _names_in(sent)
        if not any(fields <= names for fields in kinds.values()):
            keys = names - {*json_names(record), *getattr(record.__class__, "model_computed_fields", ())}
            found = renamings(msgspec.json.encode(sent), record, keys) if keys else ()
            yield from (each for each in found if each.record is record)


def _new_rivals(read: str, sender: Declaration, own: Iterable[Set[str]]) -> Set[str]:
    """Return the classes that share a union with the class ``read`` only in the sender's types.

    A reader without such a union may name the base class of a member.
    """
    known = {name for union in own if read in union for name in union}
    rivals = {name for union in sender.unions if read in union for name in union} - known - {read}
    return {name for name in rivals if known or (name, read) not in sender.bases}


def unread_class(classes: Sequence[Declaration], content: bytes, value: Any) -> str | None:
    """Return the name of a message's class if a record in ``value`` has taken none of its fields from that object."""
    for record, sent, written in _renamed_objects(classes, content, value):
        has_fields = bool(sent if record.__class__ is dict else json_names(record))
        is_unread = not getattr(record, "__pydantic_extra__", None) and _dropped_by(record, sent) >= _names_in(sent)
        if has_fields and is_unread:
            return written.class_name
    return None


def renamed_field(classes: Sequence[Declaration], content: bytes, value: Any) -> str | None:
    """Describe a field of a message that was renamed together with its class, or with a class around it.

    A narrower class may have fields of its own. So under another name, the record must have a default in the place of
    every field that it has lost, and one of those must be able to hold the lost value.
    """
    fields = [field for each in classes for field in each.fields]
    for each in replacements(content, value):
        sent = [field for field in fields if field.name in each.dropped]
        unused = {field.name for field in sent if is_default(each.dropped[field.name], field.default)}
        lost = sorted({field.name for field in sent} - unused)
        is_namesake = any(without_arguments(field.type) == title_of(each.record.__class__) for field in sent)
        for name in lost if is_namesake or len(lost) <= len(each.filled) else ():
            if is_namesake or any(_may_hold(default, each.dropped[name]) for default in each.filled.values()):
                return each.describe(name)
    return None


def _may_hold(default: Any, member: Any) -> bool:
    kinds = {default.__class__, member.__class__}
    return len(kinds) == 1 or NoneType in kinds or kinds == {int, float}


def _renamed_objects(
    classes: Sequence[Declaration], content: bytes, value: Any
) -> Iterator[tuple[Any, dict[str, Any], Declaration]]:
    """Yield each record that was read from an object of a class with another name, that object, and its class."""
    for record, sent in _objects(content, value):
        read = title_of(record.__class__)
        # Of two classes with the same fields, the reader's own is taken for the writer.
        written = writer_among(sorted(classes, key=lambda each: each.class_name != read), _names_in(sent))
        if written is not None and written.class_name != read:
            yield record, sent, written


def _objects(content: bytes, value: Any) -> Iterator[tuple[Any, dict[str, Any]]]:
    try:
        return objects_read(msgspec.json.decode(content), value)
    except (msgspec.DecodeError, RecursionError):
        return iter(())  # Its serde has another format.


def _names_in(sent: Mapping[str, Any]) -> Set[str]:
    """The names of the SDK's own members start with ``$``."""
    return {name for name in sent if not name.startswith("$")}


def _dropped_by(record: Any, sent: dict[str, Any]) -> Set[str]:
    return {name for owner, name, _ in dropped_members(sent, record, lambda _: True) if owner is record}


def _has_same_fields(record: Any, written: Declaration, sent: dict[str, Any]) -> bool:
    """Aliases may give a model its fields under other names."""
    names = written.fields_of(written.class_name)
    return len(names) == len(json_names(record)) and names.isdisjoint(_dropped_by(record, sent))


def _confusion(written: str, read: str) -> str:
    return f"this version would read the class {written[:80]} as {read}"
