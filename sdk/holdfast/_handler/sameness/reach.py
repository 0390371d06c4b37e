"""Finds the values that a thread, a task or a step's data refers to, directly or through other values.

The search ends at handles, such as queues and event loops, through which everything refers to everything. It also
ends at `REACHED_MAX`, so a value that it does not find may still be within reach.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from types import FrameType, FunctionType
from typing import Any

from holdfast._handler.sameness.lasting import LastingValues
from holdfast._handler.sameness.mutable_data import SCALARS, bound_members, class_of, nature_of, nature_of_class

REACHED_MAX = 20_000
"""Most values that one search visits, in about 20 ms."""


def reached_from(roots: Iterable[object], lasting: LastingValues, *, opens_clients: bool) -> dict[int, object]:
    """Return the values by their ids, without constants and those that outlive the handler."""
    found: dict[int, object] = {}
    pending: list[Any] = [*roots]
    for each in pending:  # It grows meanwhile.
        if (kind := class_of(each)) in SCALARS or id(each) in found or id(each) in lasting.known:
            continue
        nature = nature_of_class(kind, lasting.app) if opens_clients else nature_of(each, lasting.app)
        if nature not in ("constant", "handle") and kind is not FrameType:
            found[id(each)] = each
            if len(pending) < REACHED_MAX:
                pending += (bound_members(each) if kind is FunctionType else gc.get_referents(each))[:REACHED_MAX]
    return found
