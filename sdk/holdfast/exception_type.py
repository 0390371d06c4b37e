"""Declares which exceptions of a step reach the handler with their type; see the step option ``raises``."""

from __future__ import annotations

from typing import Any

from holdfast.serde import Serde, as_serde


class ExceptionType:
    """An exception class for the step option ``raises``, with the types of attributes that are not plain JSON::

        ctx.step(raises=ExceptionType(Declined, amount=Decimal))(charge, card)

    Each keyword names an attribute, and gives its type or a `Serde`. Attributes that are plain JSON need no
    declaration.

    The handler gets a copy of any declared exception from the journal, so that every replay sees the same. A subclass
    arrives as its nearest declared base class. Classes are matched by name, also in later versions of your code. An
    exception group counts only if the declared exception is its only member.

    The copy has the message, and the ``args`` and attributes that are plain JSON or declared here. It has no cause or
    traceback, and its constructor is not called. A codec encodes the attributes and the message.
    """

    __slots__ = ("attributes", "kind")

    def __init__(self, kind: type[Exception], /, **attributes: Any) -> None:
        self.kind = kind
        self.attributes: dict[str, Serde[Any]] = {name: as_serde(hint) for name, hint in attributes.items()}
