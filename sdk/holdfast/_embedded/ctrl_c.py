"""Discards the outcome of a step whose child process has got Ctrl-C.

A terminal sends SIGINT to the script's whole process group. A step runs outside the main task, so it gets no
KeyboardInterrupt, and may take its child's early end for success. The exit status proves nothing, since a program may
exit with 0 on that signal. A child counts as interrupted if the group has got a SIGINT between its start and its end.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any
from weakref import ref

from holdfast._embedded.sigint_counter import SigintCounter
from holdfast._embedded.spawning import observe_children
from holdfast._handler.steps.model.interruption import STEP_CHILDREN, Interrupted
from holdfast._handler.steps.model.step import RUNNING, Step, StepDone
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.system.asyncio_internals import running_loop
from holdfast_proto.system.native_threads import native_lock

logger = SdkLogger()

RESTART_DELAY_MS = 5_000
"""The back-off of an interrupted step, so that a script that is about to stop does not start its child again."""
DRAIN_POLL_MS = 50
_executions: dict[int, ref[_Children]] = {}
"""The executions that have no outcome yet, by their ids. A cancelled one never reports, so the references are weak."""


class _Children:
    """The child processes of one execution. Any thread may use it."""

    def __init__(self, counter: SigintCounter) -> None:
        self._counter = counter
        self._process = os.getpid()
        self._lock = native_lock()
        self._running: list[int] = []  # for each running child, the counter's reading before its start
        self._has_lost_child = False
        self.step: Step | None = None
        """Set until the execution has an outcome."""

    def add(self) -> Callable[[], None]:
        """Note a child that is about to start, and return what to call when it is gone."""
        with self._lock:
            self._running.append(reading := self._counter.read())
        return partial(self._remove, reading)

    def _remove(self, reading: int) -> None:
        with self._lock:
            self._has_lost_child |= self._counter.read() > reading
            self._running.remove(reading)

    def is_interrupted(self) -> bool:
        if os.getpid() != self._process:  # A fork must not take the counter's answers.
            return False
        with self._lock:
            return self._has_lost_child or (bool(self._running) and self._counter.read() > min(self._running))


class CtrlCWatch:
    """The `StepWatch` of a script. It passes each execution on to the watch that the executor had."""

    def __init__(self, executor: StepExecutor) -> None:
        self._executor = executor
        self._inner = executor.watch
        self._counter = SigintCounter()
        observe_children(_note_child)

    def close(self) -> None:
        self._counter.close()

    def step(self, step: Step, context: Context, done: StepDone) -> StepDone:
        children = _Children(self._counter)
        children.step = step
        _executions[id(children)] = ref(children, partial(_executions.pop, id(children)))
        context.run(STEP_CHILDREN.set, children)
        return partial(self._finish, children, done if self._inner is None else self._inner.step(step, context, done))

    def _finish(self, children: _Children, done: StepDone, step: Step, value: Any, error: BaseException | None) -> None:
        children.step = None
        _executions.pop(id(children), None)
        if step.thread_runs or not children.is_interrupted():  # A thread that has timed out is an ordinary failure.
            done(step, value, error)
            return
        logger.warning(
            "Ctrl-C has reached a child process of step %s of %s, so the step is not recorded. When the work "
            "continues, %s",
            step.name,
            step.invocation.path,
            "it raises OutcomeUnknown" if step.policy.at_most_once else "it runs again",
        )
        self._report_when_due(done, step, self._executor.now_ms() + RESTART_DELAY_MS)

    def _report_when_due(self, done: StepDone, step: Step, due_ms: int) -> None:
        if self._executor.is_draining or step.is_settled or self._executor.now_ms() >= due_ms:
            done(step, None, Interrupted())
        else:
            self._executor.call_later(DRAIN_POLL_MS, partial(self._report_when_due, done, step, due_ms))


def _note_child() -> Callable[[], None] | None:
    if not _executions or signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # The child would ignore it too.
        return None
    removals = [children.add() for children in _possible_parents()]

    def on_gone() -> None:
        for remove in removals:
            remove()

    return on_gone if removals else None


def _possible_parents() -> list[_Children]:
    """Return the executions for which the calling code may work.

    The threads of a step's own pool don't have its context variables, so their children count for all running steps."""
    own = STEP_CHILDREN.get()
    if isinstance(own, _Children) and own.step is not None:
        return [own]
    if threading.current_thread() is threading.main_thread() or running_loop() is not None:
        return []
    found = filter(None, (each() for each in _executions.copy().values()))
    return [each for each in found if (step := each.step) is not None and step.phase is RUNNING]


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_executions.clear)
