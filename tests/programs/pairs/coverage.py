"""Measures which pairs of features met. A pair counts when both took effect on one call or its callees."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations

from tests.programs.pairs import model_limits, model_state
from tests.programs.pairs import scenario as s
from tests.programs.pairs.history import Execution, History, Invocation, root_of
from tests.programs.pairs.model_calls import CANCELLED

FEATURES = (
    "limits", "schedules", "streams", "checkpoints", "state expiry", "codecs", "scopes", "retries", "cancellation",
    "redeployment", "absent app", "deadlines", "slow threads",
)  # fmt: skip
PAIRS = tuple(combinations(FEATURES, 2))

Pairs = Counter[tuple[str, str]]


def pairs_in(history: History) -> Pairs:
    """For each pair, the number of calls in which it met."""
    features = defaultdict(set)
    for name, feature in (*_of_limits(history), *_of_state(history)):
        features[root_of(name)].add(feature)
    encoded = b"".join(history.encoded)
    for name, call, invocation in history.calls():
        features[root_of(name)].update(_of_call(history, name, call, invocation, encoded))
    return Counter(pair for found in features.values() for pair in PAIRS if found.issuperset(pair))


def _of_limits(history: History) -> Iterator[tuple[str, str]]:
    """A limit took effect when a call or a step waited while it was full."""
    for usage in model_limits.usages(history):
        for _, time in usage.periods():
            if usage.is_full(time) and not history.is_disturbed(time, time):
                for waiter in usage.waiters:
                    if waiter.covers(time):
                        yield waiter.name, "limits"
                        if usage.name.startswith(s.SCOPE):
                            yield waiter.name, "scopes"


def _of_state(history: History) -> Iterator[tuple[str, str]]:
    """Expiry took effect when a read found nothing where a value had been stored."""
    for read in model_state.reads(history):
        if read.result is None and all(write.value and write.expiry.end < math.inf for write in read.writes):
            yield read.name, "state expiry"


def _of_call(
    history: History, name: str, call: s.ScriptedCall, invocation: Invocation, encoded: bytes
) -> Iterator[str]:
    attempts = invocation.attempts
    observed = {
        "schedules": "@" in name and attempts,
        "streams": invocation.late_items,
        "checkpoints": any(attempt.life for attempt in attempts),
        "codecs": attempts and f":{name};".encode() in encoded,
        "scopes": _ran_beside_its_namesake(history, call, invocation),
        "retries": any(each.number > 1 and each.work.failures for each in invocation.executions),
        "cancellation": invocation.failure == CANCELLED,
        "redeployment": any(
            {attempt.version} != history.versions(attempt.start, attempt.start)
            or attempt.version != attempts[0].version
            for attempt in attempts
        ),
        "deadlines": invocation.is_overdue and attempts,
        "slow threads": any(_was_asked_to_stop(call, invocation, each) for each in invocation.executions),
        "absent app": invocation.turned_away,
    }
    return (feature for feature, evidence in observed.items() if evidence)


def _was_asked_to_stop(call: s.ScriptedCall, invocation: Invocation, execution: Execution) -> bool:
    """Whether a thread ran at its timeout, at a cancellation or at a deadline."""
    deadline = invocation.accepted + call.delay + (call.deadline_seconds or math.inf)
    times = (execution.start + (execution.work.timeout or math.inf), invocation.cancelled or math.inf, deadline)
    return execution.work.in_thread and any(map(execution.covers, times))


def _ran_beside_its_namesake(history: History, call: s.ScriptedCall, invocation: Invocation) -> bool:
    """Whether an object with the same key was busy in another scope, which would otherwise have excluded this call."""
    return call.object is not None and any(
        other.object is not None
        and (other.key, other.scope != call.scope) == (call.key, True)
        and max(each.started, invocation.started) < min(each.ended, invocation.ended)
        for _, other, each in history.calls()
    )


def missing(pairs: Pairs) -> list[tuple[str, str]]:
    return [pair for pair in PAIRS if not pairs[pair]]


def matrix(pairs: Pairs) -> str:
    """The lower half of a table with a row and a column for each feature."""
    lines = [" " * 13 + "".join(f"{feature[:7]:>8}" for feature in FEATURES[:-1])]
    for row, feature in enumerate(FEATURES[1:], 1):
        lines.append(f"{feature:<13}" + "".join(f"{pairs[other, feature] or 'NEVER':>8}" for other in FEATURES[:row]))
    return "\n".join(lines)
