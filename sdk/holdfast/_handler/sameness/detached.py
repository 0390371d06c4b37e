"""Decides whether a step that a handler has issued is the detached step with the same completion id.

Replay has checked a step whose command was recorded. If the command was lost, then so may be a read of the state or of
the time that came before it, and the handler may have decided differently this time. So the two calls are compared.

Each run of a handler creates its closures, partials and objects anew, so they are compared by what they contain. The
detached step may have changed its own lists, objects and variables meanwhile. Those are therefore compared only if the
handler has read something that can differ.
"""

from __future__ import annotations

from asyncio import isfuture
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import is_dataclass
from typing import Any, Protocol, cast

from holdfast._handler.sameness.walk import UNBOUND, Bindings, assigned_variables, bindings_of
from holdfast._values.placeholder import Placeholder

VALUES_MAX = 100_000
"""Most pairs of values that one comparison descends into. Beyond that, the steps count as different."""
_IMMUTABLE = (str, bytes, int, float, complex, frozenset, type, type(None))


class IssuedStep(Protocol):
    """The fields of `Step` that are compared."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    again: bool

    @property
    def function(self) -> Callable[..., Any]: ...

    @property
    def name(self) -> str: ...


def is_same_step(detached: IssuedStep, issued: IssuedStep, may_differ: bool) -> bool:
    """``may_differ`` is whether the handler may have read something that was not recorded."""
    if detached.name != issued.name:
        return False
    if issued.again:
        return True
    pending: list[tuple[Any, Any]] = [(detached.function, issued.function), (detached.args, issued.args)]
    pending += _by_key(detached.kwargs, issued.kwargs)
    seen: dict[tuple[int, int], object] = {}  # It holds the pairs, so that their ids are not used again.
    while pending:
        pair = old, new = pending.pop()
        if old is new or (id(old), id(new)) in seen:
            continue
        seen[id(old), id(new)] = pair
        if type(old).__qualname__ != type(new).__qualname__:  # A handler may define a class anew, too.
            return False
        parts = _parts(old, new, may_differ)
        if parts is None or len(seen) > VALUES_MAX:
            return False
        pending += parts
    return True


def _parts(old: Any, new: Any, may_differ: bool) -> list[tuple[Any, Any]] | None:
    """Return the pairs on which the sameness of two values of one type depends, or None if they differ."""
    if type(old) is Placeholder:
        return []
    if (bindings := bindings_of(old)) is not None:
        return _bound_parts(bindings, bindings_of(new), may_differ)
    if isinstance(old, tuple) or (may_differ and isinstance(old, list)):
        members = cast("Sequence[Any]", old)
        return list(zip(members, new, strict=True)) if len(members) == len(new) else None
    if isinstance(old, type) and "<locals>" in old.__qualname__:
        return [] if old.__qualname__ == new.__qualname__ else None
    if isinstance(old, _IMMUTABLE):
        return [] if old == new or (old != old and new != new) else None
    if (
        (not may_differ and not _is_value(old))
        or isfuture(old)
        or type(old).__module__.startswith("holdfast._handler.")
    ):
        return []  # The context and its futures belong to their attempt.
    if isinstance(old, dict):
        return _by_key(old, new)
    if hasattr(old, "__dict__") and (_is_inherited(old, "__eq__") or is_dataclass(old)):
        return _by_key(vars(old), vars(new))
    try:
        return [] if old == new else None
    except Exception:  # noqa: BLE001 - values that can't be compared, such as arrays, count as different
        return None


def _is_value(value: Any) -> bool:
    """Return whether the value is hashed by its content, as a date or a decimal is, and so does not change."""
    return isinstance(value, Hashable) and not _is_inherited(value, "__hash__")


def _is_inherited(value: object, method: str) -> bool:
    """Return whether the value has that method from `object`."""
    return getattr(type(value), method) is getattr(object, method)


def _by_key(old: Any, new: Any) -> list[tuple[Any, Any]]:
    return [(old.get(key, UNBOUND), new.get(key, UNBOUND)) for key in {*old, *new}]


def _bound_parts(old: Bindings, new: Bindings | None, may_differ: bool) -> list[tuple[Any, Any]] | None:
    """Like `_parts`, for two partials, methods or functions."""
    if new is None:
        return None
    pairs = [(old.positional, new.positional), *_by_key(old.named or {}, new.named or {})]
    if old.kind != "function":
        return [(old.target, new.target), *pairs]
    if old.target is not new.target:
        return None
    skipped = () if may_differ else assigned_variables(old.target)
    variables = zip(old.target.co_freevars, old.variables, new.variables, strict=True)
    return pairs + [(one, other) for name, one, other in variables if name not in skipped]
