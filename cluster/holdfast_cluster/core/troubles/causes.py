"""Decides how finely the failures of one handler are told apart. A cause is a code, with a step if that is known."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

from holdfast_partition_processor.model.counts import FailureCause

CAUSES_MAX = 5
"""A handler's failures with more different codes, or with one code in more steps, count as one cause."""
_PLAIN_NAME = re.compile(r"[\w .,:/<>()\[\]#+=-]{0,80}")


def can_select_step(name: str) -> bool:
    """Return whether a step's name survives a terminal, a chat message and a shell unchanged."""
    return _PLAIN_NAME.fullmatch(name) is not None and "  " not in name


def selectable(step: str | None) -> str | None:
    return step if step is not None and can_select_step(step) else None


def varies(values: Collection[object]) -> bool:
    """Return whether some codes or steps are too many to tell apart, or one of them is unknown."""
    return None in values or len(values) > CAUSES_MAX


def most_common(counts: Counter[FailureCause]) -> tuple[FailureCause, list[FailureCause]]:
    """Return the cause of the most failures, and those of ``counts`` that it stands for."""
    steps: dict[int, set[str | None]] = {}
    for each in counts:
        steps.setdefault(each.code, set()).add(selectable(each.step))
    members: dict[FailureCause, list[FailureCause]] = {}
    for each in counts:
        members.setdefault(each._replace(step=None) if varies(steps[each.code]) else each, []).append(each)
    return max(members.items(), key=lambda group: sum(counts[each] for each in group[1]))
