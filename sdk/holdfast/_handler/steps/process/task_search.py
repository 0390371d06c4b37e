"""Finds out whether a job has left asyncio tasks behind, at a cost that does not grow with the tasks of its process."""

from __future__ import annotations

import asyncio
from typing import Any

from holdfast._handler.attempt.invocation import CURRENT, Invocation
from holdfast_proto.system.asyncio_internals import context_of

TASKS_MAX = 32
"""The most tasks that are searched. That takes about 15 µs, and a search of 1,000 would double the CPU of a job."""


class TaskSearch:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._searches_to_skip = 0

    def may_find(self, invocation: Invocation, *, besides: asyncio.Task[Any] | None) -> bool:
        """Return whether a task has inherited the invocation's context, or there are too many tasks to tell."""
        if self._searches_to_skip:
            self._searches_to_skip -= 1
            return True
        tasks = asyncio.all_tasks(self._loop)
        if len(tasks) > TASKS_MAX:
            self._searches_to_skip = len(tasks) // TASKS_MAX  # Even counting them takes time for each.
            return True
        contexts = (context_of(task) for task in tasks if task is not besides)
        return any(each is not None and CURRENT in each and each[CURRENT][0] is invocation for each in contexts)
