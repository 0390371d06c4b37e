"""Checks the guarantees for limits: the current rule is never exceeded, no call waits while a permit is free, and the
queue is served in order.

The model sees no permits, only their consequences: which calls ran when, and which were ready but did not run.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from tests.programs.pairs import scenario as s
from tests.programs.pairs.history import (
    INSTANT,
    Attempt,
    Execution,
    History,
    Invocation,
    Span,
    Violation,
    values_during,
)

IDLE_SECONDS_MAX = 5
"""How long a call may wait although a permit is free. A call that backs off needs about 2 s to notice."""
KEPT_SECONDS = 60
"""How long a call retains its permits after its app was lost, since its steps might still be running."""
PRIORITIES = {"high": 2, "normal": 3, "low": 4}
LOWER_PRIORITY_EVERY = 10
"""One permit in ten goes to lower priorities."""
GRANTS_PER_KEY = 2
"""A call with a new fairness key waits for one or two calls of each other key."""


@dataclass(kw_only=True)
class Holder(Span):
    """Something that runs under a limit, with a permit that was granted at or after ``granted``: an attempt, a step
    with a limit of its own, or a thread that its handler has abandoned."""

    name: str
    granted: float
    kind: Literal["attempt", "step", "thread"]
    in_thread: bool = False
    continues: bool = False  # it keeps the permit of the attempt before it


@dataclass(kw_only=True)
class Waiter(Span):
    """A call that has not started, or a step, that lacks nothing but a permit of one limit."""

    name: str
    call: s.ScriptedCall
    is_step: bool
    is_served: bool


class Usage:
    """The holders, waiters and size of one limit over time."""

    def __init__(self, history: History, name: str) -> None:
        self.name = name
        self._sizes = _sizes(history, name)
        self.holders: list[Holder] = []
        self.waiters: list[Waiter] = []
        self.blocked_callers: list[tuple[str, Span]] = []
        """Holders that only wait for a call, which in turn waits for this limit."""
        self.possible_holders: list[tuple[str, Span]] = []
        """Calls that may hold a permit without running: while they wait for another limit, or have lost their app."""

    def sizes(self, start: float, end: float) -> list[int]:
        return values_during(self._sizes, start, end)

    def periods(self) -> Iterator[tuple[Span, float]]:
        """The periods in which nothing changes, each with its middle."""
        spans = [*self.holders, *self.waiters, *(span for _, span in self.blocked_callers + self.possible_holders)]
        times = {time for span in spans for time in (span.start, span.end)} | {time for time, _ in self._sizes}
        for start, end in pairwise(sorted(times - {math.inf})):
            if end - start > 2 * INSTANT:
                yield Span(start, end), (start + end) / 2

    def at(self, time: float) -> list[Holder]:
        return [holder for holder in self.holders if holder.covers(time)]

    def is_full(self, time: float) -> bool:
        return len(self.at(time)) >= min(self.sizes(time, time))


def check(history: History) -> Iterator[Violation]:
    for usage in usages(history):
        for each in (_never_exceeded, _never_idle, _in_order):
            for violated, detail in each(history, usage):
                yield Violation(violated, f"{usage.name}: {detail}")
    yield from _rate(history)
    if history.limit_rows and all(each.ended < math.inf for each in history.invocations.values()):
        yield Violation("limit.releases_all", f"all calls have ended, and there is {history.limit_rows[0]}")


# ------------------------------------------------------------ the properties

Findings = Iterator[tuple[str, str]]


def _never_exceeded(history: History, usage: Usage) -> Findings:
    """When the newest of the running holders got its permit, the others had theirs, and the rule allowed one more."""
    for holder in usage.holders:
        if holder.kind != "thread" and not holder.continues and max(usage.sizes(holder.start, holder.start)) == 0:
            yield (
                "limit.zero_stops_all",
                f"{holder.kind} of {holder.name} started at {holder.start:g} under a limit of 0",
            )
    for period, time in usage.periods():
        # A handler needs one permit, however many threads it has.
        running = {id(each) if each.kind == "step" else each.name: each for each in usage.at(time)}.values()
        size = max(usage.sizes(max(each.granted for each in running), time)) if running else 0
        if size and len(running) > size:
            names = ", ".join(f"{each.kind} of {each.name} ({history.call(each.name).handler})" for each in running)
            is_thread = sum(not each.in_thread for each in running) <= size
            yield "limit.counts_threads" if is_thread else "limit.at_once", f"{names} ran at {period}, not {size}"
            return


def _never_idle(history: History, usage: Usage) -> Findings:
    """Nothing waits for long while a permit is free. A holder whose callee waits for this limit does not count."""
    if usage.name == s.API:
        return  # its rate makes calls wait
    idle: Counter[int] = Counter()
    for period, time in usage.periods():
        blocked = {name for name, span in usage.blocked_callers if span.covers(time)}
        holders = [each.name for each in usage.at(time) if each.kind != "attempt" or each.name not in blocked]
        possible = {name for name, span in usage.possible_holders if span.covers(time)} - {
            each.name for each in usage.at(time) if each.kind == "attempt"
        }
        size = min(usage.sizes(time, time))
        is_paused = any(pause.touches(period.start, period.end) for pause in history.pauses())
        if len(holders) + len(possible) >= size or history.is_disturbed(period.start, period.end) or is_paused:
            idle.clear()
            continue
        for waiter in usage.waiters:
            if waiter.covers(time):
                idle[id(waiter)] += period.end - period.start
                if idle[id(waiter)] > IDLE_SECONDS_MAX:
                    violated = "limit.caller_yields_to_callee" if blocked else "limit.uses_its_room"
                    yield violated, f"{waiter.name} waited at {period}, when {holders} ran under a limit of {size}"
                    return


def _in_order(history: History, usage: Usage) -> Findings:
    """Calls and steps are served by priority, and round-robin by fairness key."""
    for waiter in usage.waiters:
        # After a crash or a pause the order is promised once all calls have finished backing off.
        recovered = [
            crash.end + IDLE_SECONDS_MAX
            for crash in history.crashes + history.pauses()
            if crash.start <= waiter.end + INSTANT
        ]
        during = Span(max([waiter.start, *recovered]) + INSTANT, waiter.end - INSTANT)
        exceptions = 1 + math.ceil(sum(during.covers(each.start) for each in usage.holders) / LOWER_PRIORITY_EVERY)
        peers = [each for each in usage.waiters if each is not waiter]
        ahead = [each for each in peers if each.is_served and during.covers(each.end)]
        rank, kind = PRIORITIES[waiter.call.priority], "step" if waiter.is_step else "call"
        lower = [each.name for each in ahead if PRIORITIES[each.call.priority] > rank]
        if len(lower) > exceptions:
            yield f"limit.{kind}_priority", f"{waiter.name} waited at {waiter} for less urgent {lower}"
        key = _fairness_key(waiter)
        is_first = not any(_fairness_key(each) == key and each.touches(waiter.start, waiter.end) for each in peers)
        grants = Counter(_fairness_key(each) for each in ahead if each.call.priority == waiter.call.priority)
        if is_first and max(grants.values(), default=0) > GRANTS_PER_KEY + exceptions:
            yield f"limit.{kind}_fairness", f"{waiter.name} of {key} waited at {waiter} for {dict(grants)}"


def _fairness_key(waiter: Waiter) -> str:
    """A run of a schedule has no headers to set one."""
    return "" if "@" in waiter.name and "/" not in waiter.name else waiter.call.tenant


def _rate(history: History) -> Iterator[Violation]:
    """Starts and retries after a failure count, in a sliding window. ``--at-once`` leaves the rate as it is."""
    starts: list[float] = []
    for _, call, invocation in history.calls():
        if call.limits == (s.API,):
            for before, attempt in zip([None, *invocation.attempts], invocation.attempts, strict=False):
                follows_outage = any(outage.touches(attempt.start, attempt.start) for outage in history.node_outages)
                if (before is None or _backed_off(invocation, before, attempt)) and not follows_outage:
                    starts.append(attempt.start)
    starts.sort()
    for first, last in zip(starts, starts[s.API_STARTS :], strict=False):
        if last - first < s.API_PERIOD_SECONDS - INSTANT:
            yield Violation("limit.rate", f"{s.API}: {s.API_STARTS + 1} starts from {first:g} to {last:g}")
            return


def _backed_off(invocation: Invocation, before: Attempt, attempt: Attempt) -> bool:
    """Whether a step's failure ended ``before``, so that ``attempt`` is a retry."""
    visits = [visit for visit in invocation.visits if visit.attempt is before]
    return (
        attempt.start > before.end + INSTANT
        and not before.saw_cancellation
        and any(
            each.outcome == "failed" and each.work.attempts_max is None and abs(each.end - before.end) < INSTANT
            and each.start >= before.start and each.index == visits[-1].index
            for each in invocation.executions
        )
    )  # fmt: skip


# ------------------------------------------------------------ from the history to the usage of each limit


def _sizes(history: History, name: str) -> list[tuple[float, int]]:
    """The limit's size from each change on: what operators set, or else what the latest code declares."""
    version, rule, sizes = history.scenario.versions[0], None, []
    for time, action in history.actions:
        if isinstance(action, s.Deploy):
            version = history.scenario.versions[action.version]
        elif isinstance(action, s.SetLimit) and name.startswith(action.pattern.removesuffix("*")):
            rule = action.at_once
        declared = {s.BANK: version.bank, s.OWN: version.own, **s.FIXED_AT_ONCE}
        sizes.append((time, next(n for key, n in declared.items() if name.startswith(key)) if rule is None else rule))
    return sizes


def usages(history: History) -> list[Usage]:
    found: dict[str, Usage] = {}

    def usage_of(name: str) -> Usage:
        return found.get(name) or found.setdefault(name, Usage(history, name))

    ready = _ready_times(history)
    for name, call, invocation in history.calls():
        attempts = list(_attempts_as_holders(history, name, call, invocation))
        for limit in call.limits:
            usage_of(limit).holders += [*_abandoned_threads(name, invocation, attempts), *attempts]
            if len(call.limits) > 1:
                usage_of(limit).possible_holders.append((name, Span(invocation.accepted, invocation.ended)))
        if len(call.limits) == 1 and ready[name] < (until := min(invocation.started, invocation.ended)):
            waiter = Waiter(
                ready[name], until, name=name, call=call, is_step=False, is_served=bool(invocation.attempts)
            )
            usage_of(call.limits[0]).waiters.append(waiter)
        _add_steps(history, usage_of, name, call, invocation)
        for before, after in pairwise([*invocation.attempts, Span(invocation.ended)]):
            if history.lost_its_app(before):
                kept = Span(before.end, min(after.start, before.end + KEPT_SECONDS))
                for limit in {*call.limits, *(each.work.limit for each in invocation.executions)} - {""}:
                    usage_of(limit).possible_holders.append((name, kept))
    for usage in found.values():
        usage.blocked_callers = list(_blocked_callers(history, usage))
    return list(found.values())


def _ready_times(history: History) -> dict[str, float]:
    """When each call was due to start and, if it is an object's, all calls ahead of it had ended."""
    ready, by_object = {}, defaultdict(list)
    for name, call, invocation in history.calls():
        by_object[call.object or name].append((name, invocation, invocation.accepted + call.delay))
    for calls in by_object.values():
        for name, invocation, arrival in calls:
            ahead = [
                other.released
                for _, other, other_arrival in calls
                if other is not invocation
                and other_arrival < arrival + INSTANT
                and not (invocation.attempts and other.started >= invocation.ended)
            ]
            ready[name] = max([arrival, *ahead])
    return ready


def _attempts_as_holders(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Iterator[Holder]:
    """An attempt may have got its permit before it started: from the attempt that ended in the same instant, before
    the node was restarted or the app was killed, or while it waited for another limit."""
    granted = math.inf
    for before, attempt in zip([None, *invocation.attempts], invocation.attempts, strict=False):
        start = attempt.start
        for outage in reversed(history.node_outages):
            if outage.touches(start, start):
                start = outage.start
        continues = before is not None and before.end > start - INSTANT
        was_kept = before is not None and history.lost_its_app(before) and start < before.end + KEPT_SECONDS
        if not continues and not was_kept:
            is_one_of_several = len(call.limits) > 1
            granted = (invocation.accepted if before is None else before.end) if is_one_of_several else start
        yield Holder(
            attempt.start,
            attempt.end,
            name=name,
            granted=granted,
            kind="attempt",
            continues=continues or start < attempt.start,
        )


def _abandoned_threads(name: str, invocation: Invocation, attempts: list[Holder]) -> Iterator[Holder]:
    """A thread whose step has timed out, or was cancelled, still counts under the limits of its handler."""
    for execution in invocation.executions:
        work = execution.work
        visit = next(
            each
            for each in reversed(invocation.visits)
            if each.index == execution.index and each.start <= execution.start
        )
        abandoned = min(visit.end, execution.start + work.timeout if work.timeout else math.inf)
        if work.in_thread and abandoned < execution.end:
            granted = max(each.granted for each in attempts if each.start <= execution.start)
            yield Holder(abandoned, execution.end, name=name, granted=granted, kind="thread", in_thread=True)


def _add_steps(
    history: History, usage_of: Callable[[str], Usage], name: str, call: s.ScriptedCall, invocation: Invocation
) -> None:
    """A step needs no permit of a limit that its handler holds."""
    for each in invocation.executions:
        if each.work.limit and each.work.limit not in call.limits:
            granted = _step_granted(history, invocation, each)
            holder = Holder(
                each.start, each.end, name=name, granted=granted, kind="step", in_thread=each.work.in_thread
            )
            usage_of(each.work.limit).holders.append(holder)
    for visit in invocation.visits:
        work = call.operations[visit.index]
        if isinstance(work, s.Work) and work.limit and work.limit not in call.limits:
            starts = [each.start for each in invocation.executions if each.index == visit.index]
            served = [start for start in starts if visit.start <= start <= visit.end]
            waiter = Waiter(
                visit.start, min([*served, visit.end]), name=name, call=call, is_step=True, is_served=bool(served)
            )
            usage_of(work.limit).waiters.append(waiter)


def _step_granted(history: History, invocation: Invocation, execution: Execution) -> float:
    """A step keeps its permit, or its place in the queue, when its app is killed."""
    visits = [each for each in invocation.visits if each.index == execution.index and each.start <= execution.start]
    granted = execution.start
    for later, earlier in pairwise(reversed(visits)):
        if not history.lost_its_app(earlier) or later.start > earlier.end + KEPT_SECONDS:
            break
        granted = earlier.start
    return granted


def _blocked_callers(history: History, usage: Usage) -> Iterator[tuple[str, Span]]:
    """A callee waits for the limit itself, or for an object at whose head a call does."""
    for name, callee, invocation in history.calls():
        caller = name.rpartition("/")[0]
        if not caller or usage.name not in history.call(caller).limits:
            continue
        for waiter in usage.waiters:
            if not waiter.is_step and (waiter.name == name or (callee.object and waiter.call.object == callee.object)):
                start = max(waiter.start, invocation.accepted)
                end = min(waiter.end, invocation.started, invocation.ended)
                if start < end:
                    yield caller, Span(start, end)
