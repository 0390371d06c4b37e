"""Finds out whether a failed execution has left work behind, which may change the step's data during its retry.

A task shows by its context whose it is. A thread that the application has started does not, so each thread counts
that the process has gained since the step began. One from a pool may be older, but it must refer to the data. So the
references are counted too, as in `snapshot`, to the parts that no other step holds.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

from holdfast._handler.attempt.invocation import CURRENT
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast_proto.system.asyncio_internals import context_of

SEARCHED_TASKS_MAX = 1_000_000
"""Limit on all searches of one attempt, about half a second. A wide fan-out may have a search for each of its steps."""
_TRACKED_THREADS = ("holdfast", "asyncio_")
"""The prefixes of the names of those that `abandoned_threads` knows of, or that run no code of steps."""


class LeftoverWork:
    """That of one attempt's failed steps."""

    def __init__(self, executor: StepExecutor) -> None:
        self._executor = executor
        self._tasks_left = SEARCHED_TASKS_MAX
        self._unsearched: set[int] = set()  # the completion ids of the steps that may still have tasks

    def note_failure(self, step: Step) -> None:
        self._unsearched.add(step.completion_id)

    def allow_search(self) -> None:
        """Allow one more search, even beyond `SEARCHED_TASKS_MAX`."""
        self._tasks_left = max(self._tasks_left, 1)

    def may_change_data_of(self, step: Step, is_renewable: Callable[[object], bool]) -> bool:
        """``is_renewable`` says whether a replay would protect a value. Call this after the step's error is freed."""
        if (watched := step.watched) is None:
            return False
        abandoned, invocation_id, steps = self._executor.abandoned, step.invocation.id, (step.completion_id,)
        if abandoned.awaitable_jobs(invocation_id, steps) or self._may_have_tasks(step):
            return any(map(is_renewable, watched.values))
        if abandoned.has_any(invocation_id, steps):  # The retry has already waited for that thread in vain.
            return False
        if any(not each.name.startswith(_TRACKED_THREADS) for each in {*threading.enumerate()} - watched.threads):
            return any(map(is_renewable, watched.values))
        return _has_foreign_threads() and any(map(is_renewable, watched.with_new_referrers()))

    def _may_have_tasks(self, step: Step) -> bool:
        """One search serves all steps that have failed before it."""
        if step.completion_id in self._unsearched and self._tasks_left > 0:
            tasks = asyncio.all_tasks(self._executor.loop)
            self._tasks_left -= len(tasks)
            owners = (each[CURRENT] for each in map(context_of, tasks) if each is not None and CURRENT in each)
            self._unsearched &= {number for invocation, _, number in owners if invocation is step.invocation}
        return step.completion_id in self._unsearched


def _has_foreign_threads() -> bool:
    own = (threading.main_thread(), threading.current_thread())
    return any(each not in own and not each.name.startswith("holdfast") for each in threading.enumerate())
