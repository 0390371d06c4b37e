"""Starts the executions of all steps of a process, and holds what they share."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context
from typing import Protocol

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.capacity.pool import Pool
from holdfast._handler.capacity.threads import Job, WorkerThreads
from holdfast._handler.steps.model.references import STEP_DRAWS
from holdfast._handler.steps.model.resources import OpenResources
from holdfast._handler.steps.model.step import DEFAULT_POLICY, RUNNING, Cancellable, Step, StepDone, StepHolder
from holdfast._handler.steps.model.wait_table import STOP_SECONDS
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.process.awaited_threads import (
    STEP_POOL,
    StepPool,
    follow_anyio_call,
    follow_executor_calls,
)
from holdfast._handler.steps.process.detached import DetachedSteps
from holdfast._handler.steps.process.execution import STEP_ATTEMPT, Execution
from holdfast._handler.steps.process.guarded_execution import GuardedExecution
from holdfast._handler.steps.process.hard_limit import HardLimit
from holdfast._handler.steps.process.isolation import Isolation
from holdfast._handler.steps.process.local_limits import LocalLimits
from holdfast._handler.steps.process.sent_results import SentResults
from holdfast._handler.steps.process.stalls import Stalls
from holdfast._handler.steps.process.task_search import TaskSearch
from holdfast_proto.journal.framing import FRAME_BYTES_MAX
from holdfast_proto.system.asyncio_internals import wrap_anyio_threads

PROPOSAL_OVERHEAD_BYTES = 64
"""Bytes reserved in a proposal for everything but the value."""
RESULT_BYTES_MAX = FRAME_BYTES_MAX - PROPOSAL_OVERHEAD_BYTES
STALLED_DRAIN_SECONDS = 300.0
"""After this time, a stopping process allows for steps that will not end by themselves."""


class StepWatch(Protocol):
    def step(self, step: Step, context: Context, done: StepDone) -> StepDone:
        """Observe an execution that will run in ``context``. Return the callback for its end: ``done`` or a wrapper."""
        ...


class StepExecutor:
    """Runs the steps of all invocations of this process."""

    renews_grants = True
    """Whether a step that has waited here with its permit asks its rate again."""
    stop_seconds = STOP_SECONDS
    """How long a run waits for the steps that it has asked to stop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        threads: WorkerThreads,
        resources: OpenResources | None = None,
        result_bytes_max: int = RESULT_BYTES_MAX,
        serves_one_request: bool = False,
    ) -> None:
        """``serves_one_request`` is as in `Isolation`."""
        self.isolation = Isolation(self, serves_one_request)
        self.serves_one_request = serves_one_request
        self._unguarded = GuardedExecution if serves_one_request else Execution  # The request has a time limit.
        self.result_bytes_max = result_bytes_max
        self.loop = loop
        self.threads = threads
        self.is_draining = False
        """Whether the process is shutting down, so that steps are left to other processes."""
        self.drain_began_ms = 0
        """On the clock of `now_ms`, while `is_draining`."""
        self.finish_by: float | None = None
        """While a draining process continues what it has begun: the loop time by which those steps must time out."""
        self.stalls = Stalls(loop)
        self.task_search = TaskSearch(loop)
        self.limits = LocalLimits()
        self.resources = resources or OpenResources(loop)
        self.watch: StepWatch | None = None
        self.abandoned = AbandonedThreads()
        self.hard_limit: HardLimit | None = None
        self.detached = DetachedSteps(self)
        self.sent_results = SentResults(loop.time)
        self.isolation.is_outcome_at_risk = self.detached.risk_unknown_outcome
        self.on_wait: Callable[[Step, Pool], None] = lambda step, pool: None
        self.on_late: Callable[[Step], None] = lambda step: None
        follow_executor_calls(loop)

    @property
    def waiting(self) -> int:
        """The number of steps that wait for a thread, an unnamed limit or a culprit."""
        return self.threads.waiting + self.limits.waiting + len(self.isolation.held)

    @property
    def stuck(self) -> str:
        """A description of what occupies all threads, while steps have long been waiting for one; otherwise empty."""
        return self.threads.stuck

    @property
    def hard_limit_seconds(self) -> float:
        """How long after a hung step's timeout the process is replaced; 0 if it never is."""
        limit = self.hard_limit
        return limit.seconds if limit is not None and limit.ends_process else 0

    def now_ms(self) -> int:
        """Return the monotonic time that measures the duration of steps."""
        return int(self.loop.time() * 1000)

    def start(self, step: Step, holder: StepHolder, done: StepDone = Step.finish) -> None:
        """Queue an execution of the step. ``done`` must pass its outcome on to `Step.finish`."""
        if self.isolation.lone is not None:
            self.isolation.accompany()
        context = step.context.copy()  # A retry must not see the variables that a failed execution has set.
        context.run(STEP_DRAWS.set, step.new_draws())
        context.run(STEP_POOL.set, StepPool(self, step.kind.name))
        if "anyio" in sys.modules:
            wrap_anyio_threads(follow_anyio_call)
        if step.failures or STEP_ATTEMPT in context:  # Most executions are first ones, which have the default.
            context.run(STEP_ATTEMPT.set, step.failures + 1)
        if self.watch is not None:
            done = self.watch.step(step, context, done)
        policy = step.policy
        is_guarded = not step.kind.is_plain or step.around is not None
        if policy is not DEFAULT_POLICY and not is_guarded:
            is_guarded = policy.has_timeout or (policy.limit is not None and not policy.limit.name)
        if step.again and not is_guarded:
            is_guarded = step.invocation.id in self.abandoned
        execution = (GuardedExecution if is_guarded else self._unguarded)(self, step, context, done)
        step.queue(holder, execution)
        execution.start()

    def abandon_awaited(self, invocation: Invocation, step: int, step_name: str, job: Job) -> None:
        """Count a thread that a step no longer awaits. A task that has outlived its step's run has no claim on it."""
        if invocation.id in self.abandoned or self.detached.has_steps(invocation.id, invocation.created_ms):
            self.abandoned.add_awaited(invocation, step, step_name, job)

    async def wait_for_leftovers(self, invocation_id: str, until: float, steps: frozenset[int]) -> None:
        """Wait for what cancelled or lost executions of these steps have left running, at most until this loop time."""
        try:
            async with asyncio.timeout_at(until):
                await self.abandoned.wait(invocation_id, steps, also_outlasted=False)
        except TimeoutError:
            self.abandoned.note_outlasted(invocation_id, steps)

    def drain(self) -> None:
        if not self.is_draining:
            self.is_draining, self.drain_began_ms = True, self.now_ms()

    def may_finish(self, step: Step) -> bool:
        """Return whether a draining process still begins this step, for an invocation that it has begun."""
        if self.finish_by is None or step.policy.at_most_once or step.failures:
            return False
        return self.loop.time() + (step.policy.timeout_seconds or 0) < self.finish_by

    def end_drain(self) -> None:
        self.is_draining = False

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Cancellable:
        return self.loop.call_later(delay_ms / 1000, callback)

    def cancel(self, step: Step) -> None:
        is_running, is_left_behind = step.phase is RUNNING, step.is_left_behind
        if is_running and step.task is not None:
            self.abandoned.add_task(step, step.task)
        step.cancel()
        if is_running and is_left_behind:
            self.abandoned.note_outlasted(step.invocation.id, (step.completion_id,))
