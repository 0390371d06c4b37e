"""The observations of a scenario, made by handlers and steps, by clients, and by an operator at the end.

Times are seconds since the scenario's start. The model reads nothing else.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from tests.programs.pairs import scenario as s

INSTANT = 0.01
"""Events that are closer together than this may have happened in either order."""


class Violation(NamedTuple):
    property: str
    detail: str


@dataclass
class Span:
    start: float
    end: float = math.inf

    def covers(self, time: float) -> bool:
        return self.start <= time < self.end

    def touches(self, start: float, end: float) -> bool:
        return self.start <= end + INSTANT and start - INSTANT <= self.end

    def __str__(self) -> str:
        return f"{self.start:g}..{self.end:g}"


@dataclass(kw_only=True)
class Attempt(Span):
    sequence: int  # orders the attempts that start in the same instant
    version: int
    life: int  # the number of operations before the last checkpoint
    saw_cancellation: bool = False


@dataclass(kw_only=True)
class Visit(Span):
    """An attempt's stay at an operation, whether it is replayed or not."""

    index: int
    attempt: Attempt
    is_complete: bool = False
    result: Any = None


@dataclass(kw_only=True)
class Execution(Span):
    """One execution of a step's function."""

    index: int
    number: int  # from 1 for each operation
    work: s.Work
    fails: bool
    outcome: Literal["interrupted", "failed", "stopped", "succeeded"] = "interrupted"
    continued_from: int = 0  # the number of the execution whose progress it found


@dataclass
class Invocation:
    """Everything about one call. A run of a schedule is named ``schedule@due``, a callee ``caller/index``."""

    attempts: list[Attempt] = field(default_factory=list)
    visits: list[Visit] = field(default_factory=list)
    executions: list[Execution] = field(default_factory=list)
    undone: list[float] = field(default_factory=list)  # when its compensation ran
    # When the node tried to start an attempt. One that was sent can be lost in a crash before the handler runs.
    sent: list[float] = field(default_factory=list)
    turned_away: list[float] = field(default_factory=list)
    # What clients did and saw:
    signals: list[str] = field(default_factory=list)
    cancelled: float | None = None
    killed: float | None = None
    live_items: list[Any] | None = None  # for a reader that followed the stream from the start
    late_items: list[Any] = field(default_factory=list)  # for one that came after the end
    # What the node reports at the end:
    ids: set[str] = field(default_factory=set)
    accepted: float = math.inf
    ended: float = math.inf
    results: list[Any] | None = None
    failure: tuple[int, str] | None = None
    unconsumed: list[str] = field(default_factory=list)
    recorded: set[tuple[int, int]] = field(default_factory=set)  # the operation and execution of each step's result

    @property
    def released(self) -> float:
        """When it had ended, and so had all its threads."""
        return max([self.ended, *(each.end for each in self.executions)])

    @property
    def is_overdue(self) -> bool:
        return self.failure is not None and self.failure[1].startswith("deadline exceeded")

    @property
    def started(self) -> float:
        return self.attempts[0].start if self.attempts else math.inf

    @property
    def reached_app(self) -> float:
        """A call that is pipelined behind another one of its object starts without an entry in ``sent``."""
        return min([*self.sent, self.started])


@dataclass
class History:
    scenario: s.Scenario
    invocations: dict[str, Invocation] = field(default_factory=lambda: defaultdict(Invocation))
    actions: list[tuple[float, s.Action]] = field(default_factory=list)
    app_absences: list[Span] = field(default_factory=list)
    node_outages: list[Span] = field(default_factory=list)
    encoded: list[bytes] = field(default_factory=list)  # what the codec was given
    on_disk: set[str] = field(default_factory=set)  # the kinds of secrets that are readable there
    limit_rows: list[str] = field(default_factory=list)  # what is left in the tables of limits at the end
    attempts_started: int = 0

    @property
    def crashes(self) -> list[Span]:
        return self.app_absences + self.node_outages

    def is_disturbed(self, start: float, end: float) -> bool:
        """Whether the app or the node was killed, or was down, at some time in this period."""
        return any(crash.touches(start, end) for crash in self.crashes)

    def lost_its_app(self, span: Span) -> bool:
        """Whether an attempt or a step ended because the app was killed."""
        return any(abs(absence.start - span.end) < INSTANT for absence in self.app_absences)

    def done(self, kind: type[Any]) -> list[tuple[float, Any]]:
        return [(time, action) for time, action in self.actions if isinstance(action, kind)]

    def pauses(self, schedule: str = "") -> list[Span]:
        """When a schedule was paused, or without a name, all invocations."""
        actions = self.done(s.PauseSchedule if schedule else s.PauseAll)
        times = [time for time, action in actions if not schedule or action.schedule == schedule]
        return [Span(start, end) for start, end in zip(times[::2], times[1::2], strict=True)]

    def call(self, name: str) -> s.ScriptedCall:
        """The call and program that an invocation's name stands for."""
        caller, _, index = name.rpartition("/")
        if caller:
            operation = self.call(caller).operations[int(index)]
            assert isinstance(operation, s.Invoke)
            return operation.callee
        calls = [action.call for _, action in self.done(s.Send)] + [each.call for each in self.scenario.schedules]
        return next(call for call in calls if call.name == name.partition("@")[0])

    def calls(self) -> Iterator[tuple[str, s.ScriptedCall, Invocation]]:
        for name, invocation in list(self.invocations.items()):
            yield name, self.call(name), invocation

    def versions(self, start: float, end: float) -> set[int]:
        """The versions of the code that were the latest at some time in this period."""
        return set(values_during([(0.0, 0), *((at, each.version) for at, each in self.done(s.Deploy))], start, end))

    def describe(self) -> str:
        scenario = self.scenario
        lines = [str(replace(scenario, schedules=(), timeline=())), *map(str, scenario.schedules)]
        lines += [f"{time:g} {action}" for time, action in self.actions if not isinstance(action, s.Send)]
        for name, call, invocation in sorted(self.calls(), key=lambda each: each[2].accepted):
            outcome = invocation.failure or invocation.results
            lines.append(f"\n{name} {Span(invocation.accepted, invocation.ended)} {call}\n  outcome {outcome}")
            lines += [f"  attempt {each} version {each.version} life {each.life}" for each in invocation.attempts]
            lines += [f"  step {each} of operation {each.index} {each.outcome}" for each in invocation.executions]
        return "\n".join(lines)


def values_during(changes: list[tuple[float, int]], start: float, end: float) -> list[int]:
    """The values that held at some time in this period, given the times at which they were set."""
    before = [value for time, value in changes if time < start - INSTANT]
    return before[-1:] + [value for time, value in changes if start - INSTANT <= time <= end + INSTANT]


def root_of(name: str) -> str:
    return name.partition("/")[0]
