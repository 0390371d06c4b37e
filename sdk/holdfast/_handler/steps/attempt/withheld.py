"""The steps and retries that a stopping process leaves to another, and the way out if a running step waits for them.

::

    withholding ── steps still run after five minutes ──▶ released ── those steps have ended ──▶ withholding

Each further release takes twice as long. Otherwise two loops of long steps could keep each other here for ever.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.steps.attempt.owner import StepSet
from holdfast._handler.steps.model.step import RUNNING, Cancellable, Step, StepExecution
from holdfast._handler.steps.process.executor import STALLED_DRAIN_SECONDS, StepExecutor
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()


class WithheldSteps:
    """Created when an attempt first withholds a step because its process drains."""

    def __init__(
        self, steps: StepSet, executor: StepExecutor, invocation: Invocation, start: Callable[[list[Step]], None]
    ) -> None:
        self._steps = steps
        self._executor = executor
        self._invocation = invocation
        self._start = start
        self._withheld: list[Step] = []
        self._holders: dict[Step, StepExecution | None] = {}  # those that ran at the last release
        self._releases = 0
        self._timer: Cancellable | None = None  # while steps are withheld

    @property
    def is_released(self) -> bool:
        """Whether steps may begin, although the process drains."""
        return any(step.phase is RUNNING and step.execution is execution for step, execution in self._holders.items())

    def add(self, step: Step) -> None:
        """Keep a step that is about to be cancelled."""
        self._withheld.append(step.reissued())
        if self._timer is None:
            passed_ms = 0 if self._releases else self._executor.now_ms() - self._executor.drain_began_ms
            delay_ms = int(STALLED_DRAIN_SECONDS * 1000) * 2**self._releases - passed_ms
            self._timer = self._executor.call_later(max(delay_ms, 0), self._release)

    def _release(self) -> None:
        self._timer = None
        self._holders = {step: step.execution for step in self._steps.executing if step.phase is RUNNING}
        if not self._holders:
            return  # The attempt is about to leave.
        withheld, self._withheld = self._withheld, []
        if wanted := sorted((step for step in withheld if not step.is_settled), key=attrgetter("completion_id")):
            self._releases += 1
            logger.warning(
                "%s (%s) still runs steps in this stopping process, and they may be waiting for %s, which now begins",
                self._invocation.path,
                self._invocation.id,
                ", ".join(dict.fromkeys(step.name for step in wanted)),
            )
            self._start(wanted)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
