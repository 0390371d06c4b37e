"""Tells whether the code of a tool or node has changed while it waited for an answer."""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from hashlib import sha256
from inspect import unwrap
from types import CodeType, FunctionType
from typing import Any

_CONSTANTS = (str, bytes, int, float, Decimal, type(None))


def fingerprint(work: Any) -> str:
    """Return a hash of a function, of the constants and settings that it names, and of its module's helpers.

    ``work`` is the tool or runnable that holds it."""
    held = (getattr(work, name, None) for name in ("coroutine", "func", "afunc"))
    function: Any = next(filter(None, held), None) or vars(work.__class__).get("_run")
    parts = _parts(unwrap(function), getattr(function, "__module__", ""), set())
    return sha256(ascii(list(parts)).encode()).hexdigest()[:16]


def _parts(value: Any, module: str, seen: set[int]) -> Iterator[object]:
    if isinstance(value, _CONSTANTS):
        yield value
    elif isinstance(value, FunctionType) and value.__module__ == module and id(value) not in seen:
        seen.add(id(value))
        named = list(value.__defaults__ or ())
        names: list[str] = []
        for code in _codes(value.__code__):
            yield code.co_code
            names += [*code.co_names, *(each for each in code.co_consts if isinstance(each, str))]
            named += [*code.co_consts, *map(value.__globals__.get, code.co_names)]
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                named.append(cell.cell_contents)
        for each in named:
            yield from _parts(each, module, seen)
            settings: Any = each if isinstance(each, dict) else getattr(each, "__dict__", {})
            yield from (settings[name] for name in names if isinstance(settings.get(name, ...), _CONSTANTS))


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)
