"""What is still running of the executions that nothing waits for any more.

A thread can't be stopped when its step times out or is cancelled, so it may still act. The step's retry and its saga's
undos wait for it. A node keeps its permits, and holds back the next run on its key, until this process reports its end.

The threads that an ``async def`` step has *awaited* count too, and so does its cancelled task while that cleans up.
These count for `THREAD_WAIT_SECONDS_MAX` at most, since one hung call of a library would keep a permit for ever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.capacity.threads import Job, when_all_ended
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.model.wait_table import STOP_SECONDS

THREAD_WAIT_SECONDS_MAX = STOP_SECONDS
"""The longest that a retry or an undo waits for an abandoned thread, which may never end."""


class UnwantedThread(NamedTuple):
    description: str
    since: float
    """The monotonic time of its step's timeout or cancellation."""
    step: tuple[str, int]
    """The id of its invocation, and its step's completion id."""

    @classmethod
    def of(cls, step: Step) -> UnwantedThread:
        return cls.named(step.invocation, step.completion_id, step.name)

    @classmethod
    def named(cls, invocation: Invocation, step: int, step_name: str) -> UnwantedThread:
        description = f"the thread of step {step_name} of {invocation.path} ({invocation.id})"
        return cls(description, monotonic(), (invocation.id, step))


@dataclass(slots=True)
class _Leftover:
    step: int  # its completion id
    step_name: str
    task: asyncio.Task[Any] | None = None
    has_outlasted_wait: bool = False  # Its run has waited for it in vain, and does not do so again.
    is_reported: bool = False


class AbandonedThreads:
    """Tracks those of one process, because an invocation's attempts come and go. Call all methods on the event loop."""

    def __init__(self) -> None:
        self._jobs: dict[str, dict[Job, _Leftover]] = {}  # By invocation id. A job may stand in for a task or thread.
        self._waiters: list[str] = []  # the invocation id of each running call of `wait`
        self.threads: dict[Job, UnwantedThread] = {}
        """The threads themselves, for as long as they run."""
        self.on_ended: Callable[[], None] = lambda: None
        """Called when nothing is left of an invocation."""

    @property
    def invocations(self) -> int:
        """The number of invocations that have left something running."""
        return len(self._jobs)

    def __contains__(self, invocation_id: str) -> bool:
        return invocation_id in self._jobs

    # ---------------------------------------------------------------- what is left

    def add(self, step: Step, job: Job) -> None:
        """Remember the thread of a plain ``def`` step until it ends."""
        if self._add_thread(job, UnwantedThread.of(step)):
            self._count(step.invocation.id, job, _Leftover(step.completion_id, step.name))

    def add_awaited(self, invocation: Invocation, step: int, step_name: str, job: Job) -> None:
        """Remember a running ``job`` that an ``async def`` step no longer awaits."""
        if self._add_thread(job, UnwantedThread.named(invocation, step, step_name)):
            job.on_end.append(self._count_for_a_while(invocation.id, _Leftover(step, step_name)))

    def add_task(self, step: Step, task: asyncio.Task[Any]) -> None:
        """Remember the task of a step that is being cancelled, until it has ended with the threads that it awaits."""
        invocation_id, number = step.invocation.id, step.completion_id
        if task.done() or any(each.task is task for each in self._of(invocation_id).values()):
            return
        end = self._count_for_a_while(invocation_id, _Leftover(number, step.name, task))

        def end_after_threads(_: object) -> None:
            jobs = self._of(invocation_id).items()
            when_all_ended([job for job, each in jobs if each.step == number and each.task is None], end)

        task.add_done_callback(end_after_threads)

    def _add_thread(self, job: Job, thread: UnwantedThread) -> bool:
        if job.has_ended or job in self.threads:
            return False
        self.threads[job] = thread
        job.on_end.append(partial(self.threads.__delitem__, job))
        return True

    def _count(self, invocation_id: str, job: Job, leftover: _Leftover) -> None:
        jobs = self._jobs.setdefault(invocation_id, {})
        jobs[job] = leftover

        def forget() -> None:
            del jobs[job]
            if not jobs:
                del self._jobs[invocation_id]
                self.on_ended()

        job.on_end.append(forget)

    def _count_for_a_while(self, invocation_id: str, leftover: _Leftover) -> Callable[[], None]:
        """Return the function that ends that earlier."""
        stand_in = Job(leftover.step_name)
        self._count(invocation_id, stand_in, leftover)
        timer = asyncio.get_running_loop().call_later(THREAD_WAIT_SECONDS_MAX, stand_in.end, context=Context())
        stand_in.on_end.append(timer.cancel)
        return stand_in.end

    def note_outlasted(self, invocation_id: str, steps: Container[int]) -> None:
        """Note that the run goes on beside what these steps have left, after it has waited in vain."""
        for each in self._of(invocation_id).values():
            each.has_outlasted_wait |= each.step in steps

    def unreported(self, invocation_id: str, step: int = 0) -> dict[int, bool]:
        """Return the steps that have left something of which the node does not know. Step 0 stands for all steps.

        The values tell whether all that a step has left has outlasted a wait."""
        leftovers = [each for each in self._of(invocation_id).values() if step in (0, each.step)]
        awaited = {each.step for each in leftovers if not each.has_outlasted_wait}
        return {each.step: each.step not in awaited for each in leftovers if not each.is_reported}

    def note_reported(self, invocation_id: str, steps: Container[int], *, is_reported: bool = True) -> None:
        for each in self._of(invocation_id).values():
            if each.step in steps:
                each.is_reported = is_reported

    # ---------------------------------------------------------------- questions

    def _of(self, invocation_id: str) -> dict[Job, _Leftover]:
        return self._jobs.get(invocation_id) or {}

    def has_any(self, invocation_id: str, steps: Container[int]) -> bool:
        """Return whether one of these steps has left anything. A handler's thread may call this too."""
        return any(each.step in steps for each in list(self._of(invocation_id).values()))

    def step_names(self, invocation_id: str) -> dict[int, str]:
        """Return the names of the steps that have left anything, by completion id."""
        return {each.step: each.step_name for each in self._of(invocation_id).values()}

    def awaitable_jobs(self, invocation_id: str, steps: Container[int]) -> list[Job]:
        """Return what these steps have left, unless it has outlasted a wait."""
        jobs = self._of(invocation_id).items()
        return [job for job, each in jobs if each.step in steps and not each.has_outlasted_wait]

    # ---------------------------------------------------------------- waits

    async def wait(self, invocation_id: str, steps: Container[int], *, also_outlasted: bool = True) -> None:
        """Return when nothing is left of these steps."""
        while jobs := [
            job
            for job, each in self._of(invocation_id).items()
            if each.step in steps and (also_outlasted or not each.has_outlasted_wait)
        ]:
            ended = asyncio.Event()
            jobs[0].on_end.append(ended.set)
            self._waiters.append(invocation_id)
            try:
                await ended.wait()
            finally:
                self._waiters.remove(invocation_id)

    def count_waiters(self, invocation_id: str) -> int:
        """Return how many steps of the invocation are in `wait`."""
        return self._waiters.count(invocation_id)

    def when_ended(self, invocation_id: str, step: int, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` once all that is left now has ended. Step 0 stands for all steps.

        Return a function that withdraws the callback."""
        jobs = self._of(invocation_id).items()
        return when_all_ended([job for job, each in jobs if step in (0, each.step)], callback)
