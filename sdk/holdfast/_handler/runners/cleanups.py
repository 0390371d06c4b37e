"""Closes the unfinished asynchronous generators, and runs the cleanup of adapters, after a handler has ended for good.

asyncio closes a dropped generator when it is collected. A handler's loop must not, because the garbage collector runs
at other times on replay.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any

from holdfast._handler.runners.cleanup_code import has_cleanup_ahead

Cleanup = Callable[[], Coroutine[Any, Any, None]]
_Generator = tuple[Any, "asyncio.Task[Any]", Context]

GENERATORS_SLACK = 16
"""The finished generators are forgotten when their list has doubled and grown by this many more."""


class Cleanups:
    """The cleanups of one attempt. They run one at a time: first the generators, then the others from the latest."""

    def __init__(self) -> None:
        self._due: dict[object, tuple[Cleanup, Context]] = {}
        self._generators: deque[_Generator] = deque()  # oldest first
        self._of_live_tasks: list[_Generator] = []  # those that `start_next` has passed over
        self._prune_at = GENERATORS_SLACK
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    def add(self, cleanup: Cleanup) -> Callable[[], bool]:
        """Return a function that withdraws the cleanup, and tells whether it had not begun."""
        key = object()
        self._due[key] = cleanup, copy_context()
        return lambda: self._due.pop(key, None) is not None

    def keep_generator(self, generator: Any, task: asyncio.Task[Any], context: Context) -> None:
        """Keep a generator that ``task`` has started, so that it can be closed in that task's context."""
        if len(self._generators) >= self._prune_at:
            self._generators = deque(each for each in self._generators if each[0].ag_frame is not None)
            self._prune_at = 2 * len(self._generators) + GENERATORS_SLACK
        self._generators.append((generator, task, context))

    def tasks_with_generators(self) -> set[asyncio.Task[Any]]:
        """Return the live tasks that `start_next` has found with a generator that would clean up."""
        return {task for generator, task, _ in self._of_live_tasks if has_cleanup_ahead(generator)}

    def retry_passed_over(self) -> None:
        self._generators.extend(self._of_live_tasks)
        self._of_live_tasks.clear()

    def start_next(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether a cleanup was started. The loop reports its error like that of any task that nobody awaits."""
        if self.is_running:
            return False
        while self._generators:
            entry = generator, task, context = self._generators.popleft()
            if not task.done():
                self._of_live_tasks.append(entry)
            elif generator.ag_frame is not None and not generator.ag_running:
                self._task = loop.create_task(_close(generator), context=context)
                return True
        if not self._due:
            return False
        cleanup, context = self._due.popitem()[1]
        self._task = loop.create_task(cleanup(), context=context)
        return True


async def _close(generator: Any) -> None:
    await generator.aclose()
