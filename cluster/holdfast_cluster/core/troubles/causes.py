"""Decides how finely the failures of one handler are told apart. A cause is a code, with a step if that is known."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from holdfast_partition_processor.model.counts import FailureCause

CAUSES_MAX = 5
"""A handler's failures with more different codes, or with one code in more steps, count as one cause."""


def varies(values: Collection[object]) -> bool:
    """Return whether some codes or steps are too many to tell apart, or one of them is unknown."""
    return None in values or len(values) > CAUSES_MAX


def most_common(counts: Counter[FailureCause]) -> tuple[FailureCause, list[FailureCause]]:
    """Return the cause of the most failures, and those of ``counts`` that it stands for."""
    [(first, count)] = counts.most_common(1)
    if first.step is not None and 2 * count > counts.total():  # Stray failures in other steps must not widen it.
        return first, [first]
    steps: dict[int, set[str | None]] = {}
    for each in counts:
        steps.setdefault(each.code, set()).add(each.step)
    members: dict[FailureCause, list[FailureCause]] = {}
    for each in counts:
        members.setdefault(each._replace(step=None) if varies(steps[each.code]) else each, []).append(each)
    return max(members.items(), key=lambda group: sum(counts[each] for each in group[1]))
