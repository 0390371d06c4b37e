"""The ledger of what steps did, and the invariant: a step that has succeeded runs again only for a listed cause.

A piece of *work* is one step of one call, named by its place in the call's program. A restart's copy and a reset's new
run have the same input as their original, and so do the same work. Each cause below excuses a single repeat:

* An operator has restarted or reset that run by its id. A remedy that the cluster advises is no such choice.
* The step exceeded its timeout in a thread, which can't be stopped.
* The step has outlasted the shutdown deadline of its worker, or the end of its invocation, which was then reset.
* The node was refusing a command, and the worker that kept the step's result has stopped, or the invocation was resumed
  on another version. This excuses each step of an invocation only once, unless it cleans up.
* A saga has undone the step, so that its effect is gone. Likewise, an undo runs again after its step has.

Only the first and the last cause excuse the repeat of an at-most-once step.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from tests.programs.pairs.history import INSTANT, Span, Violation
from tests.programs.pairs.once import scenario as s

UNDO = "undo"
CLEANUP = "cleanup"
SHUTDOWN_SECONDS = 30


class Work(NamedTuple):
    call: str
    place: str

    def __str__(self) -> str:
        return f"{self.call} step {self.place}"

    @property
    def is_undo(self) -> bool:
        return self.place.endswith(UNDO)

    @property
    def is_cleanup(self) -> bool:
        return CLEANUP in self.place

    @property
    def counterpart(self) -> Work:
        """The undo of a step, or the step of an undo."""
        return Work(self.call, self.place.removesuffix(UNDO) if self.is_undo else self.place + UNDO)


@dataclass(kw_only=True)
class Execution(Span):
    sequence: int  # the number of executions that began before it, which orders those of one instant
    invocation_id: str
    worker: str
    is_at_most_once: bool
    has_timed_out: bool = False
    outcome: Literal["interrupted", "failed", "succeeded"] = "interrupted"

    def __str__(self) -> str:
        return f"{super().__str__()} {self.outcome} in {self.worker} as {self.invocation_id[-6:]}"


class Choice(NamedTuple):
    """An operator's restart or reset of one run."""

    sequence: int  # the number of executions that began before it
    call: str
    kept: frozenset[str]  # the places of the steps whose results the node has promised to keep
    is_beside_another_run: bool

    def covers(self, work: Work) -> bool:
        return work.place not in self.kept if work.call == self.call else is_within(work.call, self.call)


class Event(NamedTuple):
    """Something that took effect on a call, or with an empty name on none."""

    time: float
    call: str
    what: str
    detail: str = ""


@dataclass
class Ledger:
    scenario: s.Scenario
    executions: dict[Work, list[Execution]] = field(default_factory=lambda: defaultdict(list))
    executions_begun: int = 0
    attempts: dict[str, list[tuple[float, str]]] = field(default_factory=lambda: defaultdict(list))
    """By invocation id, when its handler began, and in which worker."""
    choices: list[Choice] = field(default_factory=list)
    stops: dict[str, float] = field(default_factory=dict)  # when each worker was told to stop
    ends: set[tuple[str, float]] = field(default_factory=set)  # when invocations ended, as far as advice followed
    events: list[Event] = field(default_factory=list)
    features: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))  # those that each call has used
    names: dict[str, str] = field(default_factory=dict)  # the call of each invocation, by id
    unfinished: list[str] = field(default_factory=list)  # a description of each invocation that never ended

    @property
    def last_step_start(self) -> float:
        """When the latest piece of work was begun for the first time."""
        return max((executions[0].start for executions in self.executions.values()), default=0.0)

    def times(self, call: str, what: str) -> list[float]:
        return [event.time for event in self.events if (event.call, event.what) == (call, what)]

    def describe(self) -> str:
        lines = [(event.time, " ".join(filter(None, event[1:]))) for event in self.events]
        lines += [(each.start, f"{work}: {each}") for work, found in self.executions.items() for each in found]
        return "\n".join(f"{time:10.4f} {text}" for time, text in sorted(lines, key=lambda line: line[0]))


def is_within(name: str, call: str) -> bool:
    """Whether ``name`` is this call or one of its callees."""
    return name == call or name.startswith(f"{call}/")


def check(ledger: Ledger) -> Iterator[Violation]:
    for work in list(ledger.executions):
        if repeat := next(_unexcused(ledger, work), None):
            first, again = repeat
            yield Violation(f"once.{_circumstance(ledger, work, first, again)}", f"{work}: {first}, and again {again}")
    for description in ledger.unfinished:  # Otherwise a step that never runs at all would satisfy the invariant.
        yield Violation("once.calls_end", description)


def _unexcused(ledger: Ledger, work: Work) -> Iterator[tuple[Execution, Execution]]:
    """Yield each success with the execution that repeats it. One that is interrupted or fails repeats it too."""
    executions = ledger.executions[work]
    successes = [each for each in executions if each.outcome == "succeeded"]
    choices = [each for each in ledger.choices if each.covers(work) and _asks_for_repeat(each, executions)]
    have_lost_result: set[str] = set()
    for first in successes:
        following = executions[executions.index(first) + 1 :]
        again = next((each for each in following if each.outcome == "succeeded" or each.start >= first.end), None)
        if again is None or _was_reversed(ledger, work, first, again):
            continue
        # Another run of the call may have come between a result and the execution that makes up for its loss.
        earlier = [each for each in successes if each.sequence <= first.sequence and not each.is_at_most_once]
        own = next((each for each in reversed(earlier) if each.invocation_id == again.invocation_id), None)
        if own and (own.has_timed_out or _was_cut_off(ledger, own, again)):
            continue
        if own and own.invocation_id not in have_lost_result and _has_lost_refused_result(ledger, work, own, again):
            if not work.is_cleanup:
                have_lost_result.add(own.invocation_id)
        elif choices and choices[0].sequence <= again.sequence:
            del choices[0]
        else:
            yield first, again


def _asks_for_repeat(choice: Choice, executions: list[Execution]) -> bool:
    """A choice that only takes over work that is still to be done does not allow that work to be done twice."""
    is_done = any(each.outcome == "succeeded" and each.sequence < choice.sequence for each in executions)
    return is_done or choice.is_beside_another_run


def _was_reversed(ledger: Ledger, work: Work, first: Execution, again: Execution) -> bool:
    """An undo must have succeeded. A step need only have begun, since its undo can't tell how far it got."""
    return any(
        first.sequence < each.sequence < again.sequence and (work.is_undo or each.outcome == "succeeded")
        for each in ledger.executions.get(work.counterpart, ())
    )


def _was_cut_off(ledger: Ledger, first: Execution, again: Execution) -> bool:
    if first.end >= ledger.stops.get(first.worker, math.inf) + SHUTDOWN_SECONDS - INSTANT:
        return True
    ends = (time for id, time in ledger.ends if id == first.invocation_id)
    return any(first.start < time < first.end + INSTANT and time <= again.start for time in ends)


def _has_lost_refused_result(ledger: Ledger, work: Work, first: Execution, again: Execution) -> bool:
    def has_happened(*kinds: str) -> bool:
        return any(first.start <= time <= again.start for kind in kinds for time in ledger.times(work.call, kind))

    has_stopped = ledger.stops.get(first.worker, math.inf) <= again.start
    attempts = ledger.attempts[first.invocation_id]
    versions = {_version_of(worker) for time, worker in attempts if first.start <= time <= again.start}
    was_moved = bool(versions - {_version_of(first.worker)}) and has_happened("resume", "advised resume")
    return (has_stopped or was_moved) and _was_refused(ledger, work, first, again)


def _version_of(worker: str) -> str:
    return worker.partition("#")[0]


def _was_refused(ledger: Ledger, work: Work, first: Execution, again: Execution) -> bool:
    return any(first.start - INSTANT <= time <= again.start for time in ledger.times(work.call, "refusal"))


def _circumstance(ledger: Ledger, work: Work, first: Execution, again: Execution) -> str:
    """Name what preceded a repeat, so that the search can group its findings. No name excuses anything."""
    resets = [event for event in ledger.events if event.what == "advised reset" and is_within(work.call, event.call)]
    advised = {event.call for event in resets if event.time <= again.start}
    restarted = {event.call for event in ledger.events if event.what == "restart" and is_within(work.call, event.call)}
    if advised and restarted and first.invocation_id != again.invocation_id:
        return "advice_beside_a_restart" if advised & restarted else "advice_beside_a_related_restart"
    if any(first.start <= event.time <= again.start for event in resets):
        return "advice_after_a_refusal" if _was_refused(ledger, work, first, again) else "advice"
    if not _was_refused(ledger, work, first, again):
        return "otherwise"
    return "refusal" if first.worker == again.worker else "refusal_in_another_worker"
