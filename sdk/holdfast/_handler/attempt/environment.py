"""The loop, executors, clocks and settings that the attempts of one process share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, field, replace
from threading import get_ident

from holdfast._blobs.stores import Store
from holdfast._handler.attempt.affinity import Affinity
from holdfast._handler.attempt.held_commands import HeldCommands
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.capacity.capacity import Capacity
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.diagnostics.failure import FailureLog
from holdfast._handler.diagnostics.invalid_inputs import InvalidInputLog
from holdfast._handler.diagnostics.telemetry import Telemetry
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.clock import NodeClock, monotonic_ms
from holdfast._handler.runners.time_slices import TimeSlices
from holdfast._handler.steps.model.issuer import StepWrapper
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast.codec import PLAINTEXT, Codec


@dataclass(frozen=True, slots=True)
class AttemptEnvironment:
    """The dependencies of an `Attempt`. A server, the test engine and an offline replay each supply their own."""

    loop: asyncio.AbstractEventLoop
    steps: StepExecutor
    handler_threads: WorkerThreads
    on_failure: Callable[[Invocation, BaseException, Step | None], None] = lambda invocation, error, step: None
    """Called for each non-terminal failure, with the error and the step that raised it, if any."""
    codec: Codec | None = None
    telemetry: Telemetry | None = None
    journal: Callable[[str, int, str], Journal] = Journal
    step_wrapper: Callable[[Invocation], StepWrapper] | None = None
    """Returns a wrapper for all steps of an attempt."""
    monotonic_ms: Callable[[], int] = monotonic_ms
    suspends_eagerly: bool = False
    """Suspend on request even if a step's result is about to arrive. Tests use this to replay at every await."""
    replays_always: bool = False
    """Suspend at every wait without a request, except for a retry in place: a replay would hide its faults in tests."""
    is_strict: bool = False
    """Treat an undo whose arguments have changed as a mismatch, as tests and checks do. Otherwise it is logged."""
    is_embedded: bool = False
    """No other code can take an invocation over while this process runs, and the node announces each retry."""
    on_completed: Callable[[], None] | None = None
    """Called when an attempt in a session has run its invocation to the end."""
    capacity: Capacity | None = None
    """None if the process takes all work."""
    blobs: Store | None = None
    """The store for blobs, unless HOLDFAST_BLOBS names one."""
    own_types: Callable[[], str] = str
    """Returns the types that the app declares to nodes."""
    held: HeldCommands = field(init=False)
    slices: TimeSlices = field(init=False)
    affinity: Affinity = field(default_factory=Affinity)
    failures: FailureLog = field(default_factory=FailureLog)
    invalid_inputs: InvalidInputLog = field(default_factory=InvalidInputLog)
    context: Context = field(default_factory=copy_context)
    """The context variables that were set when the program started serving. Each handler gets a copy."""
    clock: NodeClock = field(init=False)
    thread: int = field(default_factory=get_ident)
    """The id of the thread that runs `loop`."""

    def __post_init__(self) -> None:
        if self.codec is PLAINTEXT:  # Settings may be shared with a client.
            object.__setattr__(self, "codec", None)
        object.__setattr__(self, "held", HeldCommands(self.loop))
        object.__setattr__(self, "slices", TimeSlices(self.loop, self.monotonic_ms))
        object.__setattr__(self, "clock", NodeClock(self.monotonic_ms))

    def for_node(self, suspends_eagerly: bool = False) -> AttemptEnvironment:
        """Return a copy for the attempts of one node, with its own `clock` but the same time slices."""
        environment = replace(self, suspends_eagerly=suspends_eagerly or self.suspends_eagerly)
        environment.share_slices(self)
        return environment

    def share_slices(self, other: AttemptEnvironment) -> None:
        """Take the time for replays from the budget of ``other``, which has the same loop."""
        object.__setattr__(self, "slices", other.slices)
