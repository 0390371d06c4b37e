"""Lets the ``async def`` step in which a framework calls a plain ``def``, such as a tool, stop like a ``def`` step.

Unlike other steps (see `present_wait`), it has nothing to do afterwards but the framework's own work, which may take
further waits and threads. So the execution first waits for the thread, and then gives the coroutine a moment to return.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import partial
from math import inf
from time import monotonic

from holdfast._handler.capacity.threads import Job, when_all_ended

RETURN_SECONDS = 1.0
"""The time in which a framework passes the result of such a function on."""


class FunctionCalls:
    """Those of one execution."""

    def __init__(self) -> None:
        self.running: set[Job] = set()
        self._ended_at = -inf
        self.is_asked_to_stop = False
        self.is_cut_short = False
        """Whether `step_cancelled` has said yes to one of them."""

    def add(self, job: Job) -> None:
        """Take a call that has got its thread."""
        self.running.add(job)
        job.on_end.append(partial(self._note_end, job))

    def _note_end(self, job: Job) -> None:
        self.running.discard(job)
        self._ended_at = monotonic()

    @property
    def may_have_result(self) -> bool:
        """Whether a function runs, or has just ended, so that the framework may still be passing its result on."""
        return bool(self.running) or monotonic() - self._ended_at < RETURN_SECONDS

    def stop(self, interrupt: Callable[[], None]) -> None:
        """Ask the functions to stop. Call ``interrupt`` when they have ended, unless the step is about to return."""
        self.is_asked_to_stop, loop = True, asyncio.get_running_loop()

        def ended() -> None:
            if self.is_cut_short:
                interrupt()
            else:
                loop.call_later(RETURN_SECONDS, interrupt, context=Context())

        when_all_ended(self.running, ended)


FUNCTION_CALLS: ContextVar[FunctionCalls | None] = ContextVar("holdfast_function_calls", default=None)


def expect_function_calls() -> None:
    """In an ``async def`` step: let it stop like a plain ``def`` step while a framework runs a function for it, in
    `StepThreads` with ``calls_functions``. Its success then counts also after a timeout or a cancellation."""
    if FUNCTION_CALLS.get() is None:
        FUNCTION_CALLS.set(FunctionCalls())
