"""Declares which exceptions of a step reach the handler with their type; see the step option ``raises``."""

from __future__ import annotations

from typing import Any

from holdfast.serde import Serde, as_serde


class ExceptionType:
    """An exception class for the step option ``raises``, with the types of attributes that are not plain JSON::

        ctx.step(raises=ExceptionType(Declined, amount=Decimal))(charge, card)

    Each keyword names an attribute, and gives its type or a `Serde`. Attributes that are plain JSON need no
    declaration.
    """

    __slots__ = ("attributes", "kind")

    def __init__(self, kind: type[Exception], /, **attributes: Any) -> None:
        self.kind = kind
        self.attributes: dict[str, Serde[Any]] = {name: as_serde(hint) for name, hint in attributes.items()}
