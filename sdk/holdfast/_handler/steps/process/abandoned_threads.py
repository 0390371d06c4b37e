"""Step threads that still run although nothing waits for their result.

A thread can't be stopped when its step times out or is cancelled, so it may still act. A node keeps its permits under
cluster-wide limits until this process reports its end, and the step's retry and its saga's undos wait for it.

None of those wait for a thread that an ``async def`` step has only *awaited*; see `awaited_threads`. A saga's wait
would add entries to the journals of unchanged programs, and one hung call would keep a slot or a permit for ever.
After a cancellation, such a thread keeps its permits for `CLEANUP_SECONDS`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from functools import partial
from time import monotonic
from typing import NamedTuple

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.capacity.threads import Job
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.model.wait_table import CLEANUP_SECONDS

THREAD_WAIT_SECONDS_MAX = 300.0
"""The longest that a retry or an undo waits for an abandoned thread, which may never end."""


class UnwantedThread(NamedTuple):
    description: str
    since: float
    """The monotonic time of its step's timeout or cancellation."""
    step_name: str

    @classmethod
    def of(cls, step: Step) -> UnwantedThread:
        return cls.named(step.name, step.invocation)

    @classmethod
    def named(cls, step_name: str, invocation: Invocation) -> UnwantedThread:
        return cls(f"the thread of step {step_name} of {invocation.path} ({invocation.id})", monotonic(), step_name)


class _Awaited(NamedTuple):
    invocation_id: str
    step: int
    since: float  # on the loop's clock


class AbandonedThreads:
    """Tracks the abandoned threads of one process. All methods are called on the event loop."""

    def __init__(self) -> None:
        self._jobs: dict[str, dict[Job, int]] = {}  # by invocation id; the value is the step's completion id
        self._waiters: list[str] = []  # the invocation id of each running call of `wait`
        self._awaited: dict[Job, _Awaited] = {}
        self._retained: dict[Job, _Awaited] = {}  # Each job stands in for an awaited thread while that keeps permits.
        self.threads: dict[Job, UnwantedThread] = {}
        """All of them, including those that were awaited."""
        self.on_ended: Callable[[], None] = lambda: None
        """Called when the last abandoned thread of an invocation has ended."""

    @property
    def invocations(self) -> int:
        """The number of invocations that have abandoned threads."""
        return len(self._jobs)

    def add(self, step: Step, job: Job) -> None:
        """Remember ``job`` until it ends."""
        if job.has_ended or job in self.threads:
            return
        invocation_id = step.invocation.id
        jobs = self._jobs.setdefault(invocation_id, {})
        jobs[job] = step.completion_id
        self.threads[job] = UnwantedThread.of(step)

        def forget() -> None:
            del jobs[job], self.threads[job]
            if not jobs:
                del self._jobs[invocation_id]
                self.on_ended()

        job.on_end.append(forget)

    def add_awaited(self, invocation: Invocation, step: int, step_name: str, job: Job) -> None:
        """Remember a running ``job`` that an ``async def`` step no longer awaits, until it ends."""
        if job in self.threads:
            return
        self._awaited[job] = _Awaited(invocation.id, step, asyncio.get_running_loop().time())
        self.threads[job] = UnwantedThread.named(step_name, invocation)

        def forget() -> None:
            del self._awaited[job], self.threads[job]

        job.on_end.append(forget)

    def all_of(self, invocation_id: str) -> list[Job]:
        """Return the invocation's threads, including those that were awaited."""
        awaited = (job for job, owner in self._awaited.items() if owner.invocation_id == invocation_id)
        return [*self._jobs.get(invocation_id, ()), *awaited]

    def retain_awaited(self, loop: asyncio.AbstractEventLoop, invocation_id: str, step: int = 0) -> list[int]:
        """Let `when_ended` wait for the awaited threads of a cancelled step, or of all steps, for a limited time.

        Return the completion ids of the steps that the caller must report to the node."""
        steps = set[int]()
        for job, owner in self._awaited.items():
            seconds = owner.since + CLEANUP_SECONDS - loop.time()
            is_selected = owner.invocation_id == invocation_id and step in (0, owner.step)
            if is_selected and seconds > 0 and not any(each is owner for each in self._retained.values()):
                stand_in = Job(job.function)
                self._retained[stand_in] = owner
                job.on_end.append(partial(self._end_retention, stand_in))
                loop.call_later(seconds, self._end_retention, stand_in)
                steps.add(owner.step)
        return sorted(steps)

    def _end_retention(self, stand_in: Job) -> None:
        self._retained.pop(stand_in, None)
        stand_in.end()

    def has_any(self, invocation_id: str, steps: Container[int]) -> bool:
        """Return whether a thread of one of these steps runs. A handler's thread may call this too."""
        return any(step in steps for step in list(self._jobs.get(invocation_id, {}).values()))

    def step_names(self, invocation_id: str) -> dict[int, str]:
        """Return the names of the steps that have such a thread, by completion id."""
        return {step: self.threads[job].step_name for job, step in self._jobs.get(invocation_id, {}).items()}

    def count(self, invocation_id: str, step: int) -> int:
        return list(self._jobs.get(invocation_id, {}).values()).count(step)

    async def wait(self, invocation_id: str, steps: Container[int]) -> None:
        """Return when no thread of these steps runs."""
        while jobs := [job for job, step in self._jobs.get(invocation_id, {}).items() if step in steps]:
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
        """Call ``callback`` once the threads that are abandoned now have ended. Step 0 stands for all steps.

        Return a function that withdraws the callback."""
        retained = {job: owner.step for job, owner in self._retained.items() if owner.invocation_id == invocation_id}
        running = {job for job, number in (self._jobs.get(invocation_id, {}) | retained).items() if step in (0, number)}
        if not running:
            callback()

        def ended() -> None:
            running.difference_update([job for job in running if job.has_ended])
            if not running:
                callback()

        def withdraw() -> None:
            for job in running:
                if not job.has_ended:
                    job.on_end.remove(ended)

        for job in running:
            job.on_end.append(ended)
        return withdraw
