"""Traces the error that ends a handler to the failed results and undone sagas behind it, for a later reset.

Errors are recognized by identity, because two failures may have the same text. Nothing is stored on an error itself:
a handler may record its attributes, or share it with other invocations.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import cast

from holdfast_proto.protocol_pb2 import FailureCause, MistypedMessage

ORIGINS_MAX = 1_000
"""The most results, and the most sagas, that an output names. A reset starts at the earliest, so those are kept."""


@dataclass(slots=True)
class _Origin:
    error: Callable[[], BaseException | None]
    completion_id: int | None = None  # 0 for a signal, and None for an error of the handler's own
    sagas: list[int] = field(default_factory=list[int])


class ErrorOrigins:
    """The errors that one attempt has delivered to its handler, or has undone a saga for."""

    setbacks = 0
    """How many results were failures, how many steps and calls were given up, and how many waits timed out."""

    def __init__(self) -> None:
        self._origins: dict[int, _Origin] = {}  # By the error's id, oldest first.
        self._mistyped: dict[int, tuple[weakref.ref[BaseException], MistypedMessage]] = {}  # The same.

    def note_result(self, error: BaseException, completion_id: int) -> None:
        self.setbacks += 1
        self._add(error).completion_id = completion_id

    def note_mistyped(self, error: BaseException, message: MistypedMessage) -> None:
        """Note the error that a sent value raises because it does not fit its type."""
        self._mistyped.pop(id(error), None)
        self._mistyped[id(error)] = weakref.ref(error), message

    def note_undone_saga(self, error: BaseException, began_after: int) -> None:
        """``began_after`` is as in the message `Undo`."""
        (self._find(error) or self._add(error)).sagas.append(began_after)

    def cause_of(self, raised: BaseException) -> FailureCause:
        """Follow groups and chains to the nearest failed results.

        What lies behind such a result, or behind a saga's own error, was caught: the failure of a fallback has the
        first failure as its context."""
        reached, pending = set[int](), [raised]
        while pending:
            error = pending.pop()
            if id(error) in reached:
                continue
            reached.add(id(error))
            origin = self._find(error)
            if origin is not None and origin.completion_id is not None:
                continue
            if isinstance(error, BaseExceptionGroup):
                pending += cast("BaseExceptionGroup[BaseException]", error).exceptions
            elif error.__cause__ is not None:
                pending.append(error.__cause__)
            elif error.__context__ is not None and origin is None:  # `from None` only hides it from tracebacks.
                pending.append(error.__context__)
        found = [each for key, each in self._origins.items() if key in reached and each.error() is not None]
        mistyped = [each for key, (error, each) in self._mistyped.items() if key in reached and error() is not None]
        return FailureCause(
            results=[each.completion_id for each in found if each.completion_id][:ORIGINS_MAX],
            sagas=sorted(position for each in found for position in each.sagas)[:ORIGINS_MAX],
            is_unchanged=self._find(raised) is not None,
            mistyped=mistyped[-1] if mistyped else None,
        )

    def _find(self, error: BaseException) -> _Origin | None:
        origin = self._origins.get(id(error))
        return origin if origin is not None and origin.error() is error else None

    def _add(self, error: BaseException) -> _Origin:
        try:
            origin = _Origin(weakref.ref(error))  # The traceback of a caught error may hold large values.
        except TypeError:  # Built-in exceptions have no weak references.
            origin = _Origin(lambda: error)
        self._origins.pop(id(error), None)  # A freed error may have had this id, and an earlier place in the order.
        self._origins[id(error)] = origin
        return origin
