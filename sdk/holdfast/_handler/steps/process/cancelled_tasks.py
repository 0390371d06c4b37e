"""The tasks of cancelled steps, while their ``except`` and ``finally`` blocks still run."""

from __future__ import annotations

from asyncio import Task
from functools import partial
from typing import Any

from holdfast._handler.steps.model.step import RUNNING, Step


class CancelledTasks:
    """Tracks those of one process, because the attempt that ends an invocation may not be the one that ran its step."""

    def __init__(self) -> None:
        self.by_invocation: dict[str, set[Task[Any]]] = {}

    def add(self, step: Step) -> None:
        invocation_id, task = step.invocation.id, step.task if step.phase is RUNNING else None
        if task is not None and task not in self.by_invocation.get(invocation_id, ()):
            self.by_invocation.setdefault(invocation_id, set()).add(task)
            task.add_done_callback(partial(self._forget, invocation_id))

    def _forget(self, invocation_id: str, task: Task[Any]) -> None:
        tasks = self.by_invocation[invocation_id]
        tasks.remove(task)
        if not tasks:
            del self.by_invocation[invocation_id]
