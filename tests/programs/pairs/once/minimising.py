"""Makes a scenario as small as it can be while it still shows its failure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec import NODEFAULT
from msgspec.structs import fields, replace

from tests.programs.pairs.once import scenario as s


def minimise(scenario: s.Scenario, fails: Callable[[s.Scenario], bool]) -> s.Scenario:
    """Take one simplification after the other, until none of them keeps the failure."""
    position, has_changed = 0, False
    while True:
        candidates = list(_simpler(scenario))
        if position >= len(candidates):
            if not has_changed:
                return scenario
            position, has_changed = 0, False
        elif fails(candidates[position]):
            scenario, has_changed = candidates[position], True
        else:
            position += 1


def _simpler(value: Any) -> Iterator[Any]:
    """Yield the values that differ from this one in one place: a part is dropped, or a field has its default."""
    if isinstance(value, tuple):
        for index in range(len(value) if len(value) > 1 else 0):
            yield value[:index] + value[index + 1 :]
        for index, part in enumerate(value):
            for inner in _contents(part):
                yield value[:index] + inner + value[index + 1 :]
            for simpler in _simpler(part):
                yield (*value[:index], simpler, *value[index + 1 :])
    elif isinstance(value, s.Data):
        for field in fields(value):
            current = getattr(value, field.name)
            for simpler in _simpler(current):
                yield replace(value, **{field.name: simpler})
            if field.default is not NODEFAULT and current != field.default:
                yield replace(value, **{field.name: field.default})


def _contents(operation: Any) -> tuple[tuple[s.Operation, ...], ...]:
    """Return the sequences of operations that could stand in the place of a block."""
    match operation:
        case s.Together(branches):
            return branches
        case s.Saga(operations) | s.Guarded(operations):
            return (operations,)
    return ()
