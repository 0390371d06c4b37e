"""Finds out whether a failed execution has left work behind, which may change the step's data during its retry.

That a task or a thread exists says nothing, since pools and clients start theirs on first use and keep them. So work
counts only in these cases:

* the execution has awaited it, and it still runs;
* it is a task of the execution, and its variables lead to the step's data;
* the step has passed it to a thread pool, and its function or its arguments lead there;
* it is a thread that is younger than the step, and its function, its arguments or its attributes lead there;
* the data has gained a reference, as in `snapshot`, while such a task or any thread of the application exists. That
  finds what the step has put into a queue, but only for the parts that no other step holds.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Iterator
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from holdfast._handler.attempt.invocation import CURRENT
from holdfast._handler.sameness.reach import reached_from
from holdfast._handler.steps.attempt.retry_arguments import RetryArguments, agent_data_of
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.awaited_threads import pool_jobs_of
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast_proto.system.asyncio_internals import context_of

SEARCHED_TASKS_MAX = 1_000_000
"""Limit on all searches of one attempt, about half a second. A wide fan-out may have a search for each of its steps."""
_TRACKED_THREADS = ("holdfast", "asyncio_", "AnyIO worker")
"""The prefixes of the names of those that `abandoned_threads` knows of, or that run no code of steps."""


class LeftoverWork:
    """That of one attempt's failed steps."""

    def __init__(self, executor: StepExecutor, arguments: RetryArguments) -> None:
        self._executor = executor
        self._arguments = arguments
        self._tasks_left = SEARCHED_TASKS_MAX
        self._unsearched: set[int] = set()  # the completion ids of the steps that have failed since the last search
        self._tasks: dict[int, WeakSet[asyncio.Task[Any]]] = {}  # what that has found, by completion id
        self._reached: WeakKeyDictionary[threading.Thread, set[int]] = WeakKeyDictionary()  # the ids of values

    def note_failure(self, step: Step) -> None:
        self._unsearched.add(step.completion_id)
        self._reached.clear()

    def allow_search(self) -> None:
        """Allow one more search, even beyond `SEARCHED_TASKS_MAX`."""
        self._tasks_left = max(self._tasks_left, 1)
        self._reached.clear()

    def name_of_held(self, step: Step) -> str:
        """Return the name of the data that leftover work may change, or else "". The step's error must be freed."""
        if (watched := agent_data_of(step) or step.watched) is None:
            return ""
        arguments = self._arguments
        abandoned, invocation_id, steps = self._executor.abandoned, step.invocation.id, (step.completion_id,)
        if abandoned.awaitable_jobs(invocation_id, steps) or (tasks := self._tasks_of(step)) is None:
            return arguments.name_of_data(step)
        reached = self._ids_from([*(it.get_coro() for it in tasks), *pool_jobs_of(step.invocation, step.completion_id)])
        if abandoned.has_any(invocation_id, steps):  # The retry has already waited for that thread in vain.
            return self._name_among(step, [reached])
        if name := self._name_among(step, [reached, *self._reached_by_threads(watched.threads)]):
            return name
        if step.watched is None or not (tasks or _has_foreign_threads()):
            return ""
        is_held = any(map(arguments.is_renewable, step.watched.with_new_referrers()))
        return arguments.name_of_data(step) if is_held else ""

    def _name_among(self, step: Step, reached: list[set[int]]) -> str:
        """Return the name of the step's first value that has a mutable part with one of these ids."""
        arguments = self._arguments
        for name, value in arguments.named_data(step) if any(reached) else ():
            parts = reached_from([value], arguments.lasting, opens_clients=False)
            if any(arguments.is_renewable(parts[key]) for ids in reached for key in parts.keys() & ids):
                return name
        return ""

    def _ids_from(self, roots: Iterable[object]) -> set[int]:
        return {*reached_from(roots, self._arguments.lasting, opens_clients=True)}

    def _reached_by_threads(self, older: frozenset[threading.Thread]) -> Iterator[set[int]]:
        """One look at a thread serves all steps that have failed before it."""
        for thread in threading.enumerate():
            if thread not in older and not thread.name.startswith(_TRACKED_THREADS):
                if thread not in self._reached:
                    self._reached[thread] = self._ids_from([*vars(thread).values()])
                yield self._reached[thread]

    def _tasks_of(self, step: Step) -> list[asyncio.Task[Any]] | None:
        """Return None if they are unknown until the next search. One serves all steps that have failed before it."""
        if (step.completion_id in self._unsearched or step.completion_id in self._tasks) and self._tasks_left > 0:
            tasks = asyncio.all_tasks(self._executor.loop)
            self._tasks_left -= len(tasks)
            self._unsearched, self._tasks = set(), {}
            for task in tasks:
                if (context := context_of(task)) is not None and CURRENT in context:
                    invocation, _, number = context[CURRENT]
                    if invocation is step.invocation:
                        self._tasks.setdefault(number, WeakSet()).add(task)
        if step.completion_id in self._unsearched:
            return None
        return [task for task in self._tasks.get(step.completion_id, ()) if not task.done()]


def _has_foreign_threads() -> bool:
    own = (threading.main_thread(), threading.current_thread())
    return any(each not in own and not each.name.startswith("holdfast") for each in threading.enumerate())
