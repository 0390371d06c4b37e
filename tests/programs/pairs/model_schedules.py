"""Checks the guarantees for schedules: which due times get a run, and which runs may overlap."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from tests.programs.pairs import scenario as s
from tests.programs.pairs.history import INSTANT, History, Invocation, Violation

ON_TIME_SECONDS = 60
"""A run less than a minute late counts as on time."""


def check(history: History) -> Iterator[Violation]:
    for schedule in history.scenario.schedules:
        for violated, detail in _check(history, schedule):
            about = f"{schedule.call.name} of {schedule.call.service}, {schedule.overlap}/{schedule.missed}"
            yield Violation(violated, f"{about}: {detail}")


def _check(history: History, schedule: s.Schedule) -> Iterator[tuple[str, str]]:
    prefix = f"{schedule.call.name}@"
    runs = {
        int(name.removeprefix(prefix)): invocation
        for name, invocation in history.invocations.items()
        if name.startswith(prefix) and "/" not in name
    }
    backfilled = _backfilled(history, schedule)
    for due, run in runs.items():
        if due not in schedule.due and due not in backfilled:
            yield "schedule.only_due_times", f"it ran for {due}"
        if run.accepted < due - INSTANT:
            yield "schedule.not_early", f"the run for {due} was accepted at {run.accepted:g}"
    if schedule.overlap != "parallel":
        for earlier, later in pairwise(sorted(runs.values(), key=lambda run: (run.accepted, run.ended))):
            if later.started < earlier.ended - INSTANT:
                yield "schedule.no_overlap", f"a run started at {later.started:g}, before the last one ended"
    for due in sorted(backfilled - runs.keys()):
        # A backfill leaves out a regular run that is queued, which ``cancel`` may still replace by the next one.
        was_latest = due > 0 and any(due <= time < due + schedule.every for time, _ in history.done(s.Backfill))
        if not (was_latest and schedule.overlap == "cancel"):
            yield "schedule.backfills", f"no run for {due}"
    regular = {due: run for due, run in runs.items() if due not in backfilled or due > 0}
    for due in schedule.due:
        if due not in backfilled:
            yield from _check_due(history, schedule, due, regular)


def _backfilled(history: History, schedule: s.Schedule) -> set[int]:
    due: set[int] = set()
    for time, backfill in history.done(s.Backfill):
        if backfill.schedule == schedule.call.name:
            due |= set(range(-backfill.count * schedule.every, 0, schedule.every))
            due |= {each for each in (0, *schedule.due) if backfill.until_now and each <= time}
    return due


def _noticed(history: History, due: int) -> float:
    """The latest time at which a node finds that a run is due."""
    time: float = due
    for outage in history.node_outages:
        if outage.touches(time, time):
            time = outage.end
    return time


def _check_due(
    history: History, schedule: s.Schedule, due: int, runs: dict[int, Invocation]
) -> Iterator[tuple[str, str]]:
    noticed = _noticed(history, due)
    pauses = history.pauses(schedule.call.name)
    if due in runs and any(pause.start + INSTANT < due < pause.end - INSTANT for pause in pauses):
        yield "schedule.pause_holds", f"it ran for {due}, when it was paused"
    if any(pause.touches(due, noticed) for pause in pauses):
        return
    is_missed = noticed - due >= ON_TIME_SECONDS
    is_latest = due == schedule.due[-1] or due + schedule.every > noticed
    if due in runs:
        is_surely_missed = any(each.start + INSTANT < due < each.end - ON_TIME_SECONDS for each in history.node_outages)
        next_is_missed = due != schedule.due[-1] and noticed - due - schedule.every > ON_TIME_SECONDS
        if is_surely_missed and (schedule.missed == "none" or (schedule.missed == "once" and next_is_missed)):
            yield "schedule.missed_policy", f"it ran for {due}, which no node saw until {noticed:g}"
        return
    if is_missed and not (schedule.missed == "all" or (schedule.missed == "once" and is_latest)):
        return
    if _may_be_dropped_for_overlap(schedule, due, runs):
        return
    if noticed > due + INSTANT:
        violated = "schedule.catches_up" if is_missed else "schedule.late_is_on_time"
    else:
        violated = "schedule.runs_when_due"
    yield violated, f"no run for {due}, which a node saw at {noticed:g}; there are runs for {sorted(runs)}"


def _may_be_dropped_for_overlap(schedule: s.Schedule, due: int, runs: dict[int, Invocation]) -> bool:
    """``skip`` drops a run only if an earlier regular run would have overlapped it even with a punctual start.
    ``cancel`` drops a run that is still waiting when the next one is due."""
    if schedule.overlap == "skip":
        return any(earlier < due < earlier + run.released - run.accepted + INSTANT for earlier, run in runs.items())
    return schedule.overlap == "cancel" and due != schedule.due[-1]
