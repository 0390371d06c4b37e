"""The rows for threads that steps have left running; see `machine.ending.left_threads`."""

from __future__ import annotations

import msgspec

from holdfast_partition_processor.model.command import ResponseSink

THREAD_WAIT_MS = 300_000
"""How long after a thread's report the next run waits for it at most. A thread may hang for ever."""


class LeftThread(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The threads that one step has left running in one process."""

    step: int  # Its completion id.
    deployment: str
    process: str  # As in `ReportedThread`.
    ticket: int  # The log index of the latest report. The answer to an earlier one may not cover all threads.
    until_ms: int
    incarnation: int  # That of the invocation at the report. After a checkpoint, the completion id is another step's.
    name: str = ""  # The step's name. It is set when the run ends, if the journal still has the step.


class ThreadWait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run that has ended before its threads, and what it still holds."""

    service: str
    object: bytes  # The group of the object whose lock it holds; empty if it holds none.
    schedules: tuple[ResponseSink, ...] = ()  # These have its result, and still count it as their active run.
