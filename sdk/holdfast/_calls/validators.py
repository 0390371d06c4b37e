"""A digest of the code that validates a type, by which a reader tells a new validator from a sender's mistake."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator
from decimal import Decimal
from tokenize import TokenError
from types import FunctionType
from typing import Any
from zlib import crc32

from holdfast._values.changes import CONSTRUCTION_HOOKS, PYDANTIC_VALIDATORS, runs_own_code


def digest_of_validators(parts: Iterable[Any]) -> str:
    """Return the digest for the `type_parts` of some types, or nothing if they have no validators.

    It also changes with a comment. That only lets an invalid input wait, which would otherwise get 400.
    """
    functions = [each for part in parts if runs_own_code(part) for each in _validators(part)]
    texts = sorted(repr(list(_contents(each, {each}))) for each in functions)
    return f"{crc32(repr(texts).encode()):08x}" if texts else ""


def _validators(part: Any) -> Iterator[FunctionType]:
    decorators = getattr(part, "__pydantic_decorators__", None)
    found: list[Any] = [getattr(part, name, None) for name in (*CONSTRUCTION_HOOKS, "model_post_init", "func")]
    found += (each.func for name in PYDANTIC_VALIDATORS for each in getattr(decorators, name, {}).values())
    for each in found:
        if isinstance(function := inspect.unwrap(getattr(each, "__func__", each)), FunctionType):
            yield function


def _contents(function: FunctionType, seen: set[FunctionType]) -> Iterator[object]:
    """Yield a function's source, and what it names in its module: numbers, and the contents of other functions."""
    try:
        source = inspect.getsource(function)
    except (OSError, SyntaxError, TokenError):  # A frozen program has no source, but a new validator has a new name.
        source = function.__qualname__
    yield source
    for name in dict.fromkeys(re.findall(r"\w+", source)):
        named = function.__globals__.get(name)
        if isinstance(named, int | float | Decimal):
            yield named
        elif isinstance(named, FunctionType) and named.__globals__ is function.__globals__ and named not in seen:
            seen.add(named)
            yield from _contents(named, seen)
