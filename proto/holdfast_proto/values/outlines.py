"""Compares two inputs by value, even if different releases of a program have written them.

A release changes the JSON of one value when it adds or removes a parameter or a field. So an *outline* has a short
digest for each name that the input's declaration lists, of all that is stored under that name. Members that have their
default are left out. An outline is small enough to outlast its input, and is stored, so its encoding must not change.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from decimal import Decimal
from hashlib import blake2b
from typing import Any

from holdfast_proto.values.declarations import Declaration, classes_of_message, parse_declaration
from holdfast_proto.values.defaulted_fields import without_defaulted
from holdfast_proto.values.readings import ONE_VALUE
from holdfast_proto.values.schemas import is_default

BODY_BYTES_MAX = 64 * 1024
"""The largest body that gets an outline. Walking a larger one would block a node's event loop for too long."""
NAMES_MAX = 100
"""An input with more names gets no outline, which would cost more than the rest of its key."""
DEPTH_MAX = 64
"""Far below Python's own limit, so that all replicas give up on the same bodies."""
_NAME_BYTES, _VALUE_BYTES = 3, 5
_ENTRY_BYTES = _NAME_BYTES + _VALUE_BYTES
_ROOT = ""
"""The name for what is outside all declared members. Each outline has it, so none is empty."""
_Path = tuple[str | int, ...]


def outline_of(body: bytes, declaration: Declaration) -> bytes:
    """Return the outline of an input; nothing if it is no JSON, or exceeds a limit."""
    if len(body) > BODY_BYTES_MAX:
        return b""
    walk = _Walk(declaration)
    try:
        value = json.loads(without_defaulted(body).decode(), parse_float=_number) if body else {}
        if body and declaration.shape.startswith(ONE_VALUE):
            value = {declaration.only_name: value}
        walk.visit(value, _ROOT, (), declaration.defaults if declaration.shape or not body else None)
    except (ValueError, ArithmeticError, RecursionError):
        return b""
    if len(walk.found) > NAMES_MAX:
        return b""
    found = sorted(walk.found.items())
    return b"".join(_digest(name, _NAME_BYTES) + _digest(values, _VALUE_BYTES) for name, values in found)


def repeats(first: bytes, outline: bytes, declaration: Declaration) -> bool:
    """Return whether ``outline`` has the value of ``first``, apart from members that its declaration lacks."""
    return _repeats(_entries(first), _entries(outline), _names(declaration))


def with_names(outline: bytes, declaration: Declaration) -> bytes:
    """Return an outline with the declared names that it lacks, for `named_repeats`; nothing if either is unknown."""
    if not outline or (names := _names(declaration)) is None:
        return b""
    lacked = names - {entry[:_NAME_BYTES] for entry in _entries(outline)}
    return bytes([len(outline) // _ENTRY_BYTES]) + outline + b"".join(sorted(lacked))


def named_repeats(first: bytes, second: bytes) -> bool:
    """Like `repeats`, for two results of `with_names`."""
    (earlier, _), (later, lacked) = _split(first), _split(second)
    return _repeats(earlier, later, lacked | {entry[:_NAME_BYTES] for entry in later})


def _split(named: bytes) -> tuple[set[bytes], set[bytes]]:
    end = 1 + named[0] * _ENTRY_BYTES
    return _entries(named[1:end]), _entries(named[end:], _NAME_BYTES)


def _repeats(earlier: set[bytes], later: set[bytes], names: set[bytes] | None) -> bool:
    if names is not None:
        earlier = {entry for entry in earlier if entry in later or entry[:_NAME_BYTES] in names}
    return bool(later) and earlier == later


def _names(declaration: Declaration) -> set[bytes] | None:
    """Return the digests of all parameters and fields; None if the declaration does not list them."""
    if not declaration.shape or declaration.has_unlisted_fields:
        return None
    parameters = declaration.shape.removeprefix(ONE_VALUE).split(",")
    return {_digest(name, _NAME_BYTES) for name in (*parameters, *(each.name for each in declaration.fields))}


def messages_agree(first: bytes, first_declaration: str, second: bytes, second_declaration: str) -> bool:
    """Like `repeats`, for two messages such as events."""
    earlier, later = _as_input(first_declaration), _as_input(second_declaration)
    return repeats(outline_of(first, earlier), outline_of(second, later), later)


def _as_input(text: str) -> Declaration:
    """Return a message's declaration as that of a handler with one parameter."""
    classes = classes_of_message(text)
    fields = frozenset(field for each in classes for field in each.fields)
    is_unlisted = not fields or any(each.has_unlisted_fields for each in classes)
    return parse_declaration(ONE_VALUE)._replace(fields=fields, has_unlisted_fields=is_unlisted)


class _Walk:
    """Collects the values of a body, with their paths, under the innermost declared name."""

    def __init__(self, declaration: Declaration) -> None:
        self.found: defaultdict[str, list[tuple[_Path, Any]]] = defaultdict(list)
        classes: defaultdict[str, dict[str, str]] = defaultdict(dict)
        for kind, name, default in sorted(declaration.fields):
            classes[kind][name] = default
        self._classes = sorted(classes.values(), key=len)

    def visit(self, value: Any, name: str, path: _Path, defaults: Mapping[str, str] | None = None) -> None:
        """``defaults`` is given if the value's members are parameters."""
        if len(path) > DEPTH_MAX:
            raise RecursionError("the value is nested too deeply")
        if isinstance(value, list):
            self.found[name].append((path, [len(value)]))
            for index, item in enumerate(value):
                self.visit(item, name, (*path, index))
        elif isinstance(value, dict):
            self.found[name].append((path, {}))
            if defaults is None:
                defaults = self._defaults_of(value)
            for key in sorted(value):
                if defaults is None:
                    self.visit(value[key], name, (*path, key))
                elif not self._is_default(value[key], defaults.get(key, ""), len(path)):
                    self.visit(value[key], key, (*path, key))
        else:
            self.found[name].append((path, value))

    def _defaults_of(self, record: Mapping[str, Any]) -> Mapping[str, str] | None:
        return next((fields for fields in self._classes if record.keys() <= fields.keys()), None)

    def _is_default(self, member: Any, default: str, depth: int) -> bool:
        """A default factory is not declared. It is taken to be the class of a record that has only defaults."""
        if is_default(member, default):
            return True
        if default or not isinstance(member, dict) or depth > DEPTH_MAX or not (own := self._defaults_of(member)):
            return False
        return all(self._is_default(each, own[key], depth + 1) for key, each in member.items())


def _number(text: str) -> int | float | list[str]:
    """Read 5.0 as 5, and keep the digits that a float would lose."""
    number = float(text)
    if Decimal(repr(number)) != Decimal(text):
        return ["number", text]
    return int(Decimal(text)) if number.is_integer() else number


def _digest(value: object, size: int) -> bytes:
    return blake2b(json.dumps(value).encode(), digest_size=size).digest()


def _entries(outline: bytes, size: int = _ENTRY_BYTES) -> set[bytes]:
    return {outline[at : at + size] for at in range(0, len(outline), size)}
