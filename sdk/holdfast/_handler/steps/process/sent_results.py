"""Keeps the results that an app has sent in request-response mode, until a later request shows them to be recorded.

Such a response ends without an answer, so a leader may be lost with a result that it has not stored. The step would
then run again. After a cancellation it would not, and the handler would never learn of its success.

Nearly all of these results are recorded, and the request that shows it may go to another process. So unlike `detached`
steps, they delay nothing, and only their bytes are kept: a step holds on to its arguments and to its journal.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import NamedTuple

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.steps.model.emitted_items import EmittedItems
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.detached import RESULT_KEPT_MS
from holdfast_proto import endpoint_pb2 as ep

KEPT_BYTES_MAX = 16 * 1024 * 1024
"""Beyond this, the oldest results go. It holds some 20,000 small ones, more than a process sends during a failover."""
OVERHEAD_BYTES = 700
"""The memory that a result takes beside its frame."""


class _Result(NamedTuple):
    name: str
    command_index: int
    frame: bytes
    items: EmittedItems | None  # They may be lost with the result.

    @property
    def size_bytes(self) -> int:
        return OVERHEAD_BYTES + len(self.frame) + (0 if self.items is None else self.items.size_bytes)


class _Entry(NamedTuple):
    run: tuple[int, ...]  # see `_run_of`
    results: dict[int, _Result]  # by completion id, in the order in which they were sent
    size_bytes: int
    kept_ms: int


class SentResults:
    """Those of one process. Call all methods on the event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock  # in seconds
        self._entries: OrderedDict[str, _Entry] = OrderedDict()  # by invocation id, the oldest first
        self._size_bytes = 0

    def __contains__(self, invocation_id: str) -> bool:
        return invocation_id in self._entries

    def keep(self, invocation: Invocation, opening: ep.Open, proposed: Iterable[Step]) -> None:
        """Add the results of a response that is ending. A cancellation's wait has no effect, and is simply repeated."""
        run = _run_of(invocation, opening)
        results = self._remove(invocation.id, run)
        for step in proposed:
            items = (step.invocation.emitted or {}).get(step.completion_id)
            if not step.has_limited_wait and (items is None or items.is_complete):
                results[step.completion_id] = _Result(step.name, step.command_index, step.proposal, items)
        self._add(invocation.id, run, results)

    def find(
        self, invocation: Invocation, opening: ep.Open, issued: list[Step], *, may_differ: bool, is_replayed: bool
    ) -> list[Step]:
        """Return PROPOSED copies of the ``issued`` steps whose results are here, for an attempt to adopt.

        The other results are forgotten if the whole journal `is_replayed`. ``may_differ`` is as in `is_same_step`."""
        run, steps = _run_of(invocation, opening), {step.completion_id: step for step in issued}
        results = self._remove(invocation.id, run)
        found = {n: each for n, each in results.items() if n in steps and _belongs_to(each, steps[n], may_differ)}
        self._add(invocation.id, run, found if is_replayed else results)
        if emitted := {number: result.items for number, result in found.items() if result.items is not None}:
            invocation.emitted = (invocation.emitted or {}) | emitted
        return [steps[number].with_proposal(result.frame) for number, result in found.items()]

    def _remove(self, invocation_id: str, run: tuple[int, ...]) -> dict[int, _Result]:
        """Forget the invocation's results, and return them if they are of this run."""
        if (entry := self._entries.pop(invocation_id, None)) is None:
            return {}
        self._size_bytes -= entry.size_bytes
        return entry.results if entry.run == run else {}

    def _add(self, invocation_id: str, run: tuple[int, ...], results: dict[int, _Result]) -> None:
        entries, now_ms = self._entries, int(self._clock() * 1000)
        size_bytes = sum(result.size_bytes for result in results.values())
        if 0 < size_bytes <= KEPT_BYTES_MAX:
            entries[invocation_id] = _Entry(run, results, size_bytes, now_ms)
            self._size_bytes += size_bytes
        while entries and (
            self._size_bytes > KEPT_BYTES_MAX or next(iter(entries.values())).kept_ms < now_ms - RESULT_KEPT_MS
        ):
            self._size_bytes -= entries.popitem(last=False)[1].size_bytes


def _run_of(invocation: Invocation, opening: ep.Open) -> tuple[int, ...]:
    """Completion ids are used again after a purge, a checkpoint, a reset and a restore."""
    return invocation.created_ms, invocation.random_seed, len(opening.resets), opening.history_start_ms


def _belongs_to(result: _Result, step: Step, may_differ: bool) -> bool:
    """If the step's command was lost too, the arguments can't be compared. The step then runs again, if it may."""
    is_in_place = (result.name, result.command_index) == (step.name, step.command_index)
    return is_in_place and (step.again or (step.is_stopping and not may_differ))
