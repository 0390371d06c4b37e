"""Checks the guarantees for virtual objects: one call at a time, state by scope and key, and expiry."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from tests.programs.pairs import scenario as s
from tests.programs.pairs.history import INSTANT, History, Invocation, Span, Violation, Visit

STORE_SECONDS = 0.1
"""State that is set just before a step may be stored this much later, and its time to live counts from then."""


class Write(NamedTuple):
    value: str | None
    expiry: Span  # when the value expires; a crash can make that uncertain


class Read(NamedTuple):
    name: str
    object: tuple[str, str]
    when: Span
    result: str | None
    writes: list[Write]  # those that may be the latest one


def check(history: History) -> Iterator[Violation]:
    for calls in _by_object(history).values():
        for (first, one, earlier), (second, other, later) in pairwise(calls):
            if later.started < earlier.ended - INSTANT:
                yield Violation("object.one_at_a_time", f"{second} started at {later.started:g}, before {first} ended")
            if later.accepted + other.delay < earlier.accepted + one.delay - INSTANT:
                yield Violation("object.in_order", f"{first} overtook {second}")
    for read in reads(history):
        allowed = {write.value for write in read.writes if read.when.start < write.expiry.end + INSTANT}
        allowed |= {None for write in read.writes if read.when.end > write.expiry.start - INSTANT}
        if read.result not in allowed:
            has_expired = any(write.value == read.result for write in read.writes)
            expiries = ", ".join(f"{write.value} until {write.expiry}" for write in read.writes)
            detail = f"{read.name} read {read.result} at {read.when}; stored was {expiries}"
            yield Violation("state.expires" if has_expired else "state.is_kept", detail)


def _by_object(history: History) -> dict[tuple[str, str], list[tuple[str, s.ScriptedCall, Invocation]]]:
    """The calls that started, in the order in which they did."""
    calls = defaultdict(list)
    for name, call, invocation in history.calls():
        if call.object is not None and invocation.attempts:
            calls[call.object].append((name, call, invocation))
    return {key: sorted(each, key=lambda call: call[2].attempts[0].sequence) for key, each in calls.items()}


def reads(history: History) -> Iterator[Read]:
    for key, calls in _by_object(history).items():
        stored: dict[str, list[Write]] = defaultdict(lambda: [Write(None, Span(math.inf))])
        for name, call, invocation in calls:
            for index, operation in enumerate(call.operations):
                visits = [visit for visit in invocation.visits if visit.index == index]
                if not visits or not isinstance(operation, s.Set | s.Get):
                    continue
                when, is_certain = _took_effect(history, invocation, visits)
                if isinstance(operation, s.Set):
                    ttl = operation.ttl or math.inf
                    write = Write(
                        s.secret("state", f"{name}#{index}"), Span(when.start + ttl, when.end + STORE_SECONDS + ttl)
                    )
                    stored[operation.state] = [write] if is_certain else [*stored[operation.state], write]
                elif visits[-1].is_complete:
                    yield Read(name, key, when, visits[-1].result, stored[operation.state])


def _took_effect(history: History, invocation: Invocation, visits: list[Visit]) -> tuple[Span, bool]:
    """When an operation was recorded, and whether it certainly was. What a handler does in the instant of a crash or a
    kill may be lost."""
    for visit in visits:
        is_killed = invocation.failure is not None and invocation.ended < visit.start + INSTANT
        if not history.is_disturbed(visit.start, visit.start) and not is_killed:
            return Span(visits[0].start, visit.start), True
    return Span(visits[0].start, visits[-1].start), invocation.results is not None
