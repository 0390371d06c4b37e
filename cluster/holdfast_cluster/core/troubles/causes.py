"""Decides how finely the failures of one handler are told apart. A cause is a code, with a step if that is known."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from holdfast_partition_processor.model.telemetry.counts import FailureCause
from holdfast_partition_processor.model.telemetry.step_families import family_of

CAUSES_MAX = 5
"""A handler's failures with more different codes, or with one code in more families of steps, count as one cause."""


def varies(values: Collection[object]) -> bool:
    """Return whether some codes or steps are too many to tell apart, or one of them is unknown."""
    return None in values or len(values) > CAUSES_MAX


def by_family(steps: Collection[str | None]) -> dict[str | None, str | None]:
    """Map each of some different steps to its family if they are many or that is among them, and else to itself."""
    families = {step: family_of(step) for step in steps}
    sizes, are_many = Counter(families.values()), len(steps) > CAUSES_MAX
    return {step: own if own in steps or (are_many and sizes[own] > 1) else step for step, own in families.items()}


def most_common(counts: Counter[FailureCause]) -> tuple[FailureCause, list[FailureCause]]:
    """Return the cause of the most failures, and those of ``counts`` that it stands for.

    It leaves out the step only if that is unknown, or if there are many and no two failures share one.
    """
    steps = by_family({each.step for each in counts})
    members: dict[FailureCause, list[FailureCause]] = {}
    for each in counts:
        members.setdefault(each._replace(step=steps[each.step]), []).append(each)
    totals = Counter({cause: sum(counts[each] for each in own) for cause, own in members.items()})
    [(main, total)] = totals.most_common(1)
    if main.step is not None and (total > 1 or len(totals) <= CAUSES_MAX):
        return main, members[main]
    main = main._replace(step=None)
    return main, [each for each in counts if each._replace(step=None) == main]
