"""Decides what becomes of the change that an agent's failed tool has made in its closure, which no working copy covers.
Graph nodes, guardrails and output functions count as tools here.

A replay builds the closure anew, but without what the other tools have collected in theirs. So::

    the failed tool                                      its retry
    has used up a file or an iterator                    CHANGED
    has changed its closure, and no other tool its own   DOUBTFUL, in its first `REPLAYS_MAX` failures
    has changed its closure otherwise                    KEPT

Undoing the change in place would serve both cases, but would destroy data if other invocations share the closure.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import FunctionType
from weakref import WeakKeyDictionary

from holdfast._handler.sameness.contents import Contents
from holdfast._handler.sameness.fingerprint import SMALL_MEMBERS_MAX
from holdfast._handler.sameness.lasting import LastingValues
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.model.watched import CHANGED, DOUBTFUL, KEPT, UNCHANGED, Verdict

REPLAYS_MAX = 3
"""A tool may need its own change, such as a renewed token, which each replay would take away again."""

_FIRST_ATTEMPTS: WeakKeyDictionary[FunctionType, object] = WeakKeyDictionary()
"""The token of the attempt that has first called each function. One that another attempt calls too outlives replays."""


class ToolClosures:
    """Those of one attempt."""

    def __init__(self, lasting: LastingValues) -> None:
        self._lasting = lasting
        self._token = object()
        self._before: dict[int, Contents] = {}  # by completion id, from a tool's first execution until it succeeds
        self._running: set[int] = set()
        self._collected: dict[int, object] = {}  # the parts that finished tools have changed, by their ids

    @contextmanager
    def watching(self, step: int, function: object, on_collected: Callable[[], None]) -> Generator[None]:
        """Wrap one execution of a tool. ``on_collected`` is called if it succeeds with a changed closure."""
        is_lasting = (
            type(function) is FunctionType and _FIRST_ATTEMPTS.setdefault(function, self._token) is not self._token
        )
        if is_lasting or step in self._running:
            yield
            return
        if step not in self._before:
            self._before[step] = Contents(function, self._lasting.app, self._lasting.near, SMALL_MEMBERS_MAX)
        self._running.add(step)
        try:
            yield
        finally:
            self._running.discard(step)
        if (contents := self._before.pop(step, None)) is not None and (changed := _collected_in(contents)):
            self._collected.update((id(each), each) for each in changed)
            on_collected()

    def read_uncopied(self, value: object) -> Contents | None:
        """Return what a working copy shares with this value, or None if that is nothing."""
        contents = Contents(value, self._lasting.app, self._lasting.near, SMALL_MEMBERS_MAX)
        contents.keep_only_opaque()
        return contents if contents.parts or contents.streams or contents.unknown() else None

    def verdict(self, step: Step, doubts: list[object]) -> Verdict:
        """``doubts`` are values outside of its closure that it may have changed."""
        if (contents := self._before.get(step.completion_id)) is not None:
            if any(each.is_used_up and not self._lasting.includes(each.value) for each in contents.streams):
                return CHANGED
            doubts = doubts + changed_in(contents)
        if not self._would_renew(doubts):
            return UNCHANGED
        running = [self._before[number] for number in self._running if number in self._before]
        collected = [*self._collected.values(), *(part for each in running for part in _collected_in(each))]
        return KEPT if step.failures > REPLAYS_MAX or self._would_renew(collected) else DOUBTFUL

    def _would_renew(self, parts: list[object]) -> bool:
        return not all(map(self._lasting.may_hold, parts))


def _collected_in(contents: Contents) -> list[object]:
    """Return what a replay may lose. A cache is no loss."""
    changed, caches = changed_in(contents), contents.filled_caches()
    return [each for each in changed if id(each) not in caches]


def changed_in(contents: Contents) -> list[object]:
    """Return what has changed, and what can't be compared."""
    contents.compare(with_opaque=True)
    changed = [part.value for part in contents.parts if part.change is not None]
    changed += (each.value for each in contents.streams if each.has_moved or each.hides_use)
    return changed + contents.unknown()
