"""Compares the starts that the workers saw with the reference queue's.

The tolerances are those of docs/reference/settings.md#tolerances-of-the-queue.

For the pace, the reference runs alone. For the order, it starts a call whenever a worker did. Otherwise a start that
is a millisecond late, and so misses a worker's departure, would shift all that follows.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from tests.simulation.starts.reference import ReferenceQueue, start_times, starts_allowed
from tests.simulation.starts.run import CATCH_UP_SECONDS, Start, play
from tests.simulation.starts.scenario import Call, Rules, Scenario

RATE_SECONDS = 1.0
PACE_SECONDS, PACE_SHARE = 1.0, 0.1
SETTLE_SECONDS = 2.0
STARTED_NODE_SECONDS = 4.0
ORDER_STARTS, ORDER_SHARE = 2, 0.1
ORDER_RULES = ("priority", "fairness", "age")


class Deviation(NamedTuple):
    rule: str
    found: float
    allowed: float
    where: str


def compare(scenario: Scenario) -> list[Deviation]:
    """Return, for each rule, the deviation that is the largest for its tolerance."""
    expected = list(start_times(scenario))
    starts = play(scenario, seconds_max=2 * expected[-1] + 30)
    firsts: dict[Call, float] = {}
    for start in starts:
        firsts.setdefault(start.call, start.at)
    times = list(firsts.values())
    checks = (
        _limit(scenario, starts),
        _rate(scenario, times),
        _pace(scenario, times, expected),
        _priority(scenario, firsts),
        _fairness(scenario, firsts),
        _age(scenario, firsts),
    )
    return [max(found, key=lambda each: each.found / each.allowed) for found in map(list, checks) if found]


def violations(scenario: Scenario) -> list[Deviation]:
    return [each for each in compare(scenario) if each.found > each.allowed]


def is_promised(rule: str, rules: Rules) -> bool:
    """The manual promises no order under a plain rate; see the expected failures in test_scripts.py."""
    return not (rules.is_plain_rate and rule in ORDER_RULES)


def _limit(scenario: Scenario, starts: list[Start]) -> Iterator[Deviation]:
    for start in starts:
        running = sum(each.at <= start.at < each.until for each in starts)
        yield Deviation("limit", running, scenario.rules.limit or sum(scenario.workers), f"at {start.at:.2f} s")


def _rate(scenario: Scenario, times: list[float]) -> Iterator[Deviation]:
    for position, first in enumerate(times if scenario.rules.rate else ()):
        for count, last in enumerate(times[position : position + 3 * scenario.rules.rate], start=1):
            allowed = starts_allowed(scenario.rules, last - first + RATE_SECONDS)
            yield Deviation("rate", count, allowed, f"from {first:.2f} to {last:.2f} s")


def _pace(scenario: Scenario, times: list[float], expected: list[float]) -> Iterator[Deviation]:
    """Time in which workers are away or full does not count as a delay."""
    for number, due in enumerate(expected):
        at = times[number] if number < len(times) else math.inf
        begun = [each for each in scenario.disturbances if each.at < at]
        lost = sum(max(0, min(at, each.until) - max(due, each.at)) for each in begun if each.kind != "failover")
        allowed = PACE_SECONDS + PACE_SHARE * due + SETTLE_SECONDS * len(begun)
        if scenario.rules.rate and any(each.kind in ("kill", "failover") for each in begun):
            allowed += scenario.rules.period  # The crash may have used up the last starts of a period.
        yield Deviation("pace", at - due - lost, allowed, f"start {number} was due at {due:.2f} s")


def _priority(scenario: Scenario, firsts: dict[Call, float]) -> Iterator[Deviation]:
    for choices in _choices(scenario, firsts, queue_of=lambda call: None):
        yield from _shares("priority", scenario, choices, lambda call: call.priority)


def _fairness(scenario: Scenario, firsts: dict[Call, float]) -> Iterator[Deviation]:
    for choices in _choices(scenario, firsts, queue_of=lambda call: (_home(scenario, call), call.priority)):
        yield from _shares("fairness", scenario, choices, lambda call: call.tenant)


def _age(scenario: Scenario, firsts: dict[Call, float]) -> Iterator[Deviation]:
    for choices in _choices(scenario, firsts, queue_of=lambda call: (call.partition, call.priority, call.tenant)):
        positions = {choice.seen: position for position, choice in enumerate(choices)}
        for position, choice in enumerate(choices):
            late = positions.get(choice.expected, len(choices)) - position
            meanwhile = position + late - bisect_left(choices, choice.expected.at, key=lambda each: each.at)
            allowed = _slack(scenario) + ORDER_SHARE * meanwhile
            yield Deviation("age", late, allowed, f"{choice.expected} was due at {choice.at:.2f} s")


def _home(scenario: Scenario, call: Call) -> int | None:
    """A limit has one queue for the cluster. Otherwise each partition has its own."""
    return None if scenario.rules.limit or scenario.rules.rate else call.partition


class _Choice(NamedTuple):
    at: float
    seen: Call
    expected: Call


def _choices(
    scenario: Scenario, firsts: dict[Call, float], queue_of: Callable[[Call], Hashable]
) -> Iterator[list[_Choice]]:
    """For each queue and each settled period, let the reference choose among the calls that were left."""
    for begin, end in _settled_periods(scenario):
        queues = defaultdict[Hashable, list[Call]](list)
        for call, at in firsts.items():
            if at >= begin:
                queues[queue_of(call)].append(call)
        for calls in queues.values():
            reference = ReferenceQueue(calls)
            yield [_Choice(at, call, reference.take(at)) for call in calls if (at := firsts[call]) < end]


def _settled_periods(scenario: Scenario) -> Iterator[tuple[float, float]]:
    """Leave out the time after each change of leaders, and the time for which a started node awaits its workers."""
    begin = 0.0
    for each in scenario.disturbances:
        if each.kind == "failover":
            yield from ((begin, each.at), (each.at + SETTLE_SECONDS, each.until))
            begin = each.until + max(SETTLE_SECONDS, STARTED_NODE_SECONDS - CATCH_UP_SECONDS)
    yield begin, math.inf


def _shares(
    rule: str, scenario: Scenario, choices: list[_Choice], group_of: Callable[[Call], Hashable]
) -> Iterator[Deviation]:
    """Yield by how many starts each group is behind the reference.

    A tenth of all starts is the whole share of a low priority, so that tolerance alone would let it starve."""
    behind, even_at, due = Counter[Hashable](), Counter[Hashable](), Counter[Hashable]()
    for position, choice in enumerate(choices):
        group = group_of(choice.expected)
        if behind[group] <= 0:
            even_at[group], due[group] = position, 0
        due[group] += 1
        behind[group] += 1
        behind[group_of(choice.seen)] -= 1
        allowed = _slack(scenario) + min(ORDER_SHARE * (position - even_at[group]), due[group] / 2)
        yield Deviation(rule, behind[group], allowed, f"{group!r} at {choice.at:.2f} s")


def _slack(scenario: Scenario) -> int:
    return sum(scenario.workers) + scenario.rules.limit + ORDER_STARTS
