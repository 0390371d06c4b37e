"""Steps that outlive their attempt, until the next attempt of their invocation adopts them.

::

    attempt 1 ── session or leader lost ──▶ detached: the step runs on ── replay reaches it ──▶ attempt 2
                                               └── kill, shutdown, or no attempt in time ──▶ cancelled

A step that has ended is detached too, until its result is known to be recorded. Everything here runs on the process's
event loop.

To *adopt* a step is to use its result instead of running it again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.steps.model.step import CANCELLED, RUNNING, Cancellable, Step
from holdfast._handler.steps.process.stalls import Stalls
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.journal.framing import DETACHED_STEP_MS

logger = SdkLogger()

ADOPTION_MS_MIN = 10_000
"""The time that steps get to be adopted, however long their process was frozen."""
RESULT_KEPT_MS = 600_000
"""How long the results of detached steps are kept. Unlike a running step, a result can't duplicate any work."""


class _Executor(Protocol):
    """The part of `StepExecutor` that detached steps need."""

    stalls: Stalls

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Cancellable: ...

    def cancel(self, step: Step) -> None: ...


class AttachedAttempt(Protocol):
    @property
    def invocation(self) -> Invocation: ...

    @property
    def running_steps(self) -> list[Step]: ...

    @property
    def works_for_saga(self) -> bool: ...

    @property
    def risks_unknown_outcome(self) -> bool: ...

    def supersede(self, session: object) -> None:
        """End the attempt and detach its steps, unless it came over ``session``, whose node now leads."""
        ...


@dataclass(slots=True)
class _Entry:
    invocation: Invocation
    steps: list[Step]
    timer: Cancellable
    is_expected: bool = True  # whether an attempt is about to come for the steps

    def belongs_to(self, invocation: Invocation) -> bool:
        """An id is used again after a purge, and completion ids after a checkpoint, which changes the seed."""
        earlier = self.invocation
        return (earlier.created_ms, earlier.random_seed) == (invocation.created_ms, invocation.random_seed)


class DetachedSteps:
    """The detached steps of one process."""

    def __init__(self, executor: _Executor) -> None:
        self._executor = executor
        self._entries: dict[str, _Entry] = {}  # by invocation id
        self._is_closed = False
        self.owners: dict[str, AttachedAttempt] = {}
        """By invocation id, the attempt that runs its steps here. The next attempt may arrive before this process
        notices that the previous node is gone."""

    def keep(self, invocation: Invocation, steps: list[Step]) -> None:
        """Take over steps whose attempt is ending."""
        self.stop(invocation.id)
        for step in steps:
            step.detach()
        # A node may have given the attempt up when a stall began, and after this time no longer says so.
        delay_ms = max(ADOPTION_MS_MIN, DETACHED_STEP_MS - self._executor.stalls.recent_stall_ms())
        timer = self._executor.call_later(delay_ms, partial(self._expire, invocation.id))
        self._entries[invocation.id] = _Entry(invocation, steps, timer)
        if self._is_closed:
            self.stop(invocation.id)

    @property
    def awaits_adoption(self) -> bool:
        """Whether work would be lost or repeated if the process ended now."""
        return any(entry.is_expected for entry in self._entries.values())

    def awaiting_adoption(self) -> list[Invocation]:
        """Return the invocations that make `awaits_adoption` true."""
        return [entry.invocation for entry in self._entries.values() if entry.is_expected]

    def expect_no_attempt(self, invocation_id: str) -> None:
        """Let the process end without handing over the results of an invocation that the node has paused or ended.

        The node had them before it did that. They are still kept, in case a step began meanwhile."""
        if (entry := self._entries.get(invocation_id)) is not None:
            entry.is_expected = any(step.phase is RUNNING for step in entry.steps)

    @property
    def invocations(self) -> int:
        """An upper bound of the number of invocations whose steps run in this process."""
        return len(self.owners) + len(self._entries)

    def running_steps(self) -> list[Step]:
        """Return the steps that run in this process, detached or not."""
        detached = [step for entry in self._entries.values() for step in entry.steps if step.phase is RUNNING]
        return detached + [step for owner in self.owners.values() for step in owner.running_steps]

    def risk_unknown_outcome(self) -> bool:
        """Return whether a crash of this process would leave the outcome of a step unknown."""
        detached = (step for entry in self._entries.values() for step in entry.steps if step.phase is not CANCELLED)
        return any(step.policy.at_most_once for step in detached) or any(
            owner.risks_unknown_outcome for owner in self.owners.values()
        )

    def has_steps(self, invocation_id: str, created_ms: int) -> bool:
        """Return whether the invocation's next attempt would find steps here. They may not be detached yet."""
        entry = self._entries.get(invocation_id)
        is_detached = entry is not None and entry.invocation.created_ms == created_ms
        return not self._is_closed and (is_detached or invocation_id in self.owners)

    def held(self) -> list[tuple[str, int]]:
        """Return the id and the time of acceptance of each invocation whose next attempt would find steps here."""
        detached = [(each.invocation.id, each.invocation.created_ms) for each in self._entries.values()]
        attached = [(invocation_id, owner.invocation.created_ms) for invocation_id, owner in self.owners.items()]
        return [] if self._is_closed else detached + attached

    def take(self, invocation: Invocation, session: object) -> list[Step]:
        """Remove and return the steps that earlier attempts of ``invocation`` have left in this process.

        ``session`` identifies the session of the calling attempt."""
        owner = self.owners.get(invocation.id)
        if owner is not None:
            owner.supersede(session)
        entry = self._entries.get(invocation.id)
        if entry is None:
            return []
        if not entry.belongs_to(invocation):
            self.stop(invocation.id)
            return []
        return self._remove(invocation.id)

    def _remove(self, invocation_id: str) -> list[Step]:
        entry = self._entries.pop(invocation_id)
        entry.timer.cancel()
        return entry.steps

    def stop(self, invocation_id: str, created_ms: int | None = None) -> None:
        """Cancel an invocation's detached steps. ``created_ms`` protects a later invocation with the same id."""
        entry = self._entries.get(invocation_id)
        if entry is not None and created_ms in (None, entry.invocation.created_ms):
            for step in self._remove(invocation_id):
                self._executor.cancel(step)

    def give_up(self, invocation_id: str, created_ms: int, session: object) -> None:
        """Cancel the steps of an invocation that has ended or runs elsewhere, as the node behind ``session`` says.

        They may still belong to an attempt from a node that this process does not yet know to be gone."""
        owner = self.owners.get(invocation_id)
        if owner is not None and owner.invocation.created_ms == created_ms:
            owner.supersede(session)
        self.stop(invocation_id, created_ms)

    def stop_all(self) -> None:
        for invocation_id in list(self._entries):
            self.stop(invocation_id)

    def close(self) -> None:
        """Cancel all steps that are or become detached, because the process is about to end."""
        self._is_closed = True
        self.stop_all()

    def _expire(self, invocation_id: str) -> None:
        """Cancel the steps that still run, since their invocation probably continues in another process."""
        entry = self._entries[invocation_id]
        for step in entry.steps:
            if step.phase is RUNNING:
                logger.warning(
                    "step %s of %s (%s) is cancelled: no attempt has reached this process for %d s",
                    step.name,
                    entry.invocation.path,
                    invocation_id,
                    DETACHED_STEP_MS // 1000,
                )
                self._executor.cancel(step)
        entry.steps = [step for step in entry.steps if step.phase is not CANCELLED or step.start_token]
        if entry.steps:
            delay_ms = RESULT_KEPT_MS - DETACHED_STEP_MS
            entry.timer = self._executor.call_later(delay_ms, partial(self.stop, invocation_id))
        else:
            self.stop(invocation_id)
