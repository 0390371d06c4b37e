"""Gives the handler the changes of the steps that succeed after their run has failed.

A framework cancels the tasks of the other calls when one fails, so nothing would apply their records. An undo that
reads ``deps`` would then miss a charge. So a failed run waits for those steps before it raises its error, and applies
their records in the order of the journal.

Waiting where the call fails would be simpler. But a hook may yet handle that failure, and then nothing must be stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar, copy_context
from itertools import count
from typing import TypeVar

from holdfast import Cancelled, Future, TerminalError
from holdfast.adapters import FrameworkRun, began_on_earlier_sdk, current_context, on_late_result, wait_for_given_up
from holdfast.agents._shared_data.changes import Changes
from holdfast.agents._shared_data.shared import Loan
from holdfast.errors import FinalError

T = TypeVar("T")

LATE_CHANGE_RULES = 6
"""The SDK's rules from which a failed run waits for the steps that may change the handler's data."""
CANCEL_TURNS_MAX = 100
"""The turns of the event loop in which a framework's cancellation must reach a step. Each nested run takes a few."""

_RUNS: ContextVar[tuple[SharingRun, ...]] = ContextVar("holdfast_sharing_runs", default=())
"""The runs around the current code, with the innermost one last."""
_CALL: ContextVar[_Call | None] = ContextVar("holdfast_sharing_call", default=None)
_ARRIVALS = count(1)


class _Call:
    """A step whose record has not been applied to the object that it may change."""

    def __init__(self, loan: Loan, read: Callable[[bytes], Changes]) -> None:
        self.loan = loan
        self._read = read
        self._runs = _RUNS.get()
        self.step: Future[bytes] | None = None  # None until it is issued
        self.arrival = 0  # the place of its record among the late ones, once that has come
        self._record: bytes | None = None  # from then until it is applied
        self.on_record: Callable[[], object] | None = None  # None until its run has failed

    def begin(self, step: Future[bytes]) -> None:
        self.step = step
        on_late_result(step, self._receive)
        for run in self._runs:
            run.calls[self] = None

    def end(self) -> None:
        for run in self._runs:
            run.calls.pop(self, None)

    def _receive(self, record: bytes) -> None:
        self._record, self.arrival = record, next(_ARRIVALS)
        if self.on_record is not None:
            self.on_record()

    def apply(self) -> None:
        """Apply the record, if it has come. Raises TerminalError."""
        record, self._record = self._record, None
        if record is not None:
            self.loan.apply(self._read(record))


class SharingRun(FrameworkRun):
    """A run whose steps may change an object of the handler."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: dict[_Call, None] = {}
        """Those that are running or were cancelled, also in the runs inside this one."""

    @contextmanager
    def entered(self) -> Generator[None]:
        token = _RUNS.set((*_RUNS.get(), self))
        try:
            with super().entered():
                yield
        finally:
            _RUNS.reset(token)

    @asynccontextmanager
    async def keeping_late_changes(self) -> AsyncGenerator[None]:
        """Use this around `entered`. Only a final error waits, as corrected code would not repeat the wait's step."""
        try:
            yield
        except FinalError as error:
            if self.calls and not isinstance(error, Cancelled):
                await self._wait_for_calls()
            raise

    def cancelled_calls(self) -> dict[_Call, Future[bytes]]:
        return {call: call.step for call in self.calls if call.step is not None and call.step.cancelled()}

    async def _wait_for_calls(self) -> None:
        for _ in range(CANCEL_TURNS_MAX):
            if len(self.cancelled_calls()) < len(self.calls):
                await asyncio.sleep(0)
        calls = self.cancelled_calls()
        loop, variables = asyncio.get_running_loop(), copy_context()
        for call in sorted(calls, key=lambda call: call.arrival):
            call.apply()
            # A saga's undo may wait for longer than this run does.
            call.on_record = lambda call=call: loop.call_soon(_apply_late, call, context=variables)
        with ExitStack() as loans:
            for call in calls:
                loans.enter_context(call.loan)
            await wait_for_given_up(step for call, step in calls.items() if not call.arrival)
        for call in calls:
            call.end()


def _apply_late(call: _Call) -> None:
    """The run has its error already."""
    try:
        call.apply()
    except TerminalError as error:
        if (ctx := current_context()) is not None:
            ctx.log.error("a step has succeeded after its run failed, but %s", error.message)


async def with_late_changes(loan: Loan, read: Callable[[bytes], Changes], start: Awaitable[T]) -> T:
    """Await ``start``, which issues the step that uses ``loan``. ``read`` finds the changes in that step's result."""
    if began_on_earlier_sdk(LATE_CHANGE_RULES) or not loan.has_data:
        return await start
    call = _Call(loan, read)
    token = _CALL.set(call)
    try:
        return await start
    finally:
        _CALL.reset(token)
        if call.step is None or not call.step.cancelled():
            call.end()


def note_step(step: Future[bytes]) -> Future[bytes]:
    """Pass each step of an agent through this."""
    if (call := _CALL.get()) is not None:
        call.begin(step)
    return step


def note_progress() -> None:
    """Note that the run goes on without its cancelled steps. Their changes could undo later ones if it fails."""
    for run in _RUNS.get()[-1:]:
        if not run.has_failed:
            for call in run.cancelled_calls():
                call.end()
