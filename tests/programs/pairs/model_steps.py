"""Checks that a step belongs to its run until it ends: its success counts, and what follows the run comes after it.

No drawn thread runs for five minutes, or outlasts the wait of its retry, so those two exceptions never apply.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations

from tests.programs.pairs import scenario as s
from tests.programs.pairs.history import INSTANT, Execution, History, Invocation, Violation, root_of
from tests.programs.pairs.model_calls import cancellations


def check(history: History) -> Iterator[Violation]:
    for name, _, invocation in history.calls():
        for each in (_successes, _order):
            for violated, detail in each(history, name, invocation):
                yield Violation(violated, f"{name}: {detail}")
    yield from _keys(history)


def _is_let_go(history: History, name: str) -> bool:
    """Whether a kill or a second cancellation may have ended the run's wait for its steps."""
    return history.invocations[root_of(name)].killed is not None or cancellations(history, name) > 1


def _is_seen_to_time_out(execution: Execution) -> bool:
    work = execution.work
    return work.late == "last" or (work.times_out and work.attempts_max is not None)


def _successes(history: History, name: str, invocation: Invocation) -> Iterator[tuple[str, str]]:
    """Without a crash a success is recorded, whenever it comes. What a stopped step returns never is."""
    received = {tuple(each.result[1:]) for each in invocation.visits if isinstance(each.result, list)
                and each.result[:1] == [s.secret("step", name)]}  # fmt: skip
    for each in invocation.executions:
        is_kept = (each.index, each.number) in received | invocation.recorded
        if each.outcome == "stopped" and is_kept:
            yield "step.stopped_has_no_result", f"operation {each.index} was stopped at {each}, and that is its result"
        is_excused = (
            _is_seen_to_time_out(each) or _is_let_go(history, name) or history.is_disturbed(each.start, each.end)
        )
        is_forgotten = any(attempt.life > each.index for attempt in invocation.attempts)  # by a checkpoint
        if each.outcome == "succeeded" and not (is_kept or is_excused or is_forgotten):
            yield "step.success_counts", f"operation {each.index} succeeded at {each}, and that was dropped"


def _order(history: History, name: str, invocation: Invocation) -> Iterator[tuple[str, str]]:
    """The compensation and the end of a run come after its steps."""
    if _is_let_go(history, name):
        return
    for each in invocation.executions:
        if _is_seen_to_time_out(each) or history.is_disturbed(each.start, each.end):
            continue
        if any(each.start < time < each.end - INSTANT for time in invocation.undone):
            yield (
                "step.ends_before_cleanup",
                f"operation {each.index} ran at {each}, and the undo at {invocation.undone}",
            )
        elif invocation.ended < each.end - INSTANT:
            yield "step.ends_before_its_run", f"operation {each.index} ran at {each}, past {invocation.ended:g}"


def _keys(history: History) -> Iterator[Violation]:
    """No step overlaps the next run of its key or its schedule, even if its handler has seen it time out."""
    exclusive = {each.call.name for each in history.scenario.schedules if each.overlap != "parallel"}
    runs: dict[object, list[tuple[str, Invocation]]] = defaultdict(list)
    for name, call, invocation in history.calls():
        schedule = name.partition("@")[0] if "/" not in name and "@" in name else ""
        for key in filter(None, (call.object, schedule in exclusive and schedule)):
            if invocation.started < math.inf:
                runs[key].append((name, invocation))
    for key, of_key in runs.items():
        of_key.sort(key=lambda each: each[1].attempts[0].sequence)
        for (first, earlier), (second, later) in combinations(of_key, 2):
            for each in () if _is_let_go(history, first) else earlier.executions:
                if later.started < each.end - INSTANT and not history.is_disturbed(each.start, later.started):
                    detail = f"{key}: a step of {first} ran at {each}, and {second} started at {later.started:g}"
                    yield Violation("step.ends_before_next_run", detail)
