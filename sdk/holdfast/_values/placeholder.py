"""What a program gets in place of a result, or of a part of a step's result, that could not be recorded.

The SDK's own code tests for it with ``type(value) is Placeholder``, because ``isinstance`` and ``__class__`` raise.
"""

from __future__ import annotations

from typing import Any, NoReturn

from holdfast.errors import TerminalError

PLACEHOLDER_TAG = "unrecorded"
_OPERATORS = (
    "add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "divmod", "pow", "lshift", "rshift", "and", "or",
    "xor",
)  # fmt: skip
_USES = (
    "getattribute", "setattr", "delattr", "dir", "call", "enter", "exit", "aenter", "aexit",
    "bool", "hash", "eq", "ne", "lt", "le", "gt", "ge", "repr", "str", "format", "bytes", "fspath", "buffer",
    "len", "iter", "next", "aiter", "anext", "reversed", "contains", "getitem", "setitem", "delitem",
    "int", "float", "complex", "index", "round", "trunc", "neg", "pos", "abs", "invert",
    *_OPERATORS, *(f"r{name}" for name in _OPERATORS),
)  # fmt: skip
"""The special methods that raise. Even ``repr`` does, because the text of a list or a dict is made from it."""


class Placeholder:
    """An object that can be held and passed on. Any other use raises TerminalError, so it never gives a wrong value."""

    __slots__ = ("_message",)

    def __init__(self, message: str) -> None:
        object.__setattr__(self, "_message", message)


def message_of(placeholder: Placeholder) -> str:
    return str(object.__getattribute__(placeholder, "_message"))


def _refuse(placeholder: Placeholder, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise TerminalError(message_of(placeholder))


for _use in _USES:
    setattr(Placeholder, f"__{_use}__", _refuse)
