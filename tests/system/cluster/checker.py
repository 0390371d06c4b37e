"""Checks the clients' history and the final state against Holdfast's guarantees. This module does no IO.

An operation without a response is a violation in itself. It may or may not have taken effect, so the other rules allow
both.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

from tests.system.cluster.history import NEVER, Kind, Operation

Effect = tuple[str, str]
"""An operation's name, and the unique mark that one run of one of its steps recorded."""


@dataclass(frozen=True)
class FinalState:
    """The state of the app after all invocations have ended."""

    counters: Mapping[str, int]
    lines: Mapping[str, Sequence[int]]
    effects: Sequence[Effect]


def check(history: Iterable[Operation], found: FinalState) -> list[str]:
    """Return a one-line description of each violation."""
    requests = list(history)
    unanswered = [each for each in requests if not _answered(each)]
    violations = [
        f"{each.kind} {each.name} on {each.target} was {each.refusal or 'never answered'}" for each in unanswered
    ]
    violations += _check_repetitions(requests)
    operations = _merge_repetitions(requests)
    violations += _check_sums(operations, found.counters)
    for target, each in _by_target(operations, Kind.ADD, Kind.READ):
        violations += _check_linearizable(target, each)
    violations += _check_effects(operations, found.effects)
    for target, each in _by_target(operations, Kind.APPEND):
        violations += _check_line(target, each, found.lines.get(target, []))
    return violations


def _answered(operation: Operation) -> bool:
    return operation.answered_at < NEVER


def _check_repetitions(requests: Sequence[Operation]) -> Iterator[str]:
    """Check that all requests with one name got the same result: retries, other clients, a workflow's second start."""
    results: dict[str, object] = {}
    for each in requests:
        if _answered(each) and results.setdefault(each.name, each.answer) != each.answer:
            yield f"{each.kind} {each.name} on {each.target} returned {results[each.name]!r}, and then {each.answer!r}"


def _merge_repetitions(requests: Sequence[Operation]) -> list[Operation]:
    """Merge the requests that share a name into one operation, which lasts from the first request to the first
    response.
    """
    merged: dict[str, Operation] = {}
    for each in requests:
        known = merged.get(each.name, each)
        first = min(known, each, key=lambda one: one.answered_at)
        merged[each.name] = replace(first, requested_at=min(known.requested_at, each.requested_at))
    return list(merged.values())


def _check_sums(operations: Sequence[Operation], counters: Mapping[str, int]) -> Iterator[str]:
    """Check that each change was applied exactly once, so that each counter holds the sum of its changes."""
    least, most = Counter[str](), Counter[str]()
    for each in operations:
        for counter, n in each.changes.items():
            least[counter] += n if _answered(each) else min(n, 0)
            most[counter] += n if _answered(each) else max(n, 0)
    for counter in sorted({*least, *counters}):
        holds = counters.get(counter, 0)
        if not least[counter] <= holds <= most[counter]:
            yield f"counter {counter} holds {holds} instead of {least[counter]}: a change was lost or duplicated"


def _check_linearizable(counter: str, operations: Sequence[Operation]) -> Iterator[str]:
    """Check that a counter is linearizable.

    Each addition adds one and returns the new sum. So the sums define the order of the operations, with a read
    following the addition that it saw. That order must not contradict real time.
    """
    answered = [each for each in operations if _answered(each)]
    sums = Counter(each.answer for each in answered if each.kind is Kind.ADD)
    yield from (f"counter {counter}: {n} additions returned the sum {sum}" for sum, n in sums.items() if n > 1)
    additions = sum(each.kind is Kind.ADD for each in operations)
    answered.sort(key=_rank)
    if answered and _rank(answered[-1])[0] > additions:
        yield f"counter {counter} reached {answered[-1].answer} with {additions} additions"
    latest: Operation | None = None  # among the operations earlier in the order, the one that was requested last
    for _, group in groupby(answered, key=_rank):
        at_once = list(group)
        for each in at_once:
            if latest is not None and each.answered_at < latest.requested_at:
                yield (
                    f"counter {counter}: {each.kind} {each.name} returned {each.answer} before "
                    f"{latest.kind} {latest.name} was requested, which returned {latest.answer}"
                )
        latest = max([*at_once, *([latest] if latest else [])], key=lambda one: one.requested_at)


def _rank(operation: Operation) -> tuple[int, bool]:
    assert isinstance(operation.answer, int), operation
    return operation.answer, operation.kind is Kind.READ


def _check_effects(operations: Sequence[Operation], effects: Sequence[Effect]) -> Iterator[str]:
    """Check that each step run named in a result happened, and that no step ran without a request.

    A step may run more than once, since a run can be interrupted.
    """
    happened = set(effects)
    for each in operations:
        if each.kind is Kind.STEPS and _answered(each):
            assert isinstance(each.answer, list), each
            yield from (
                f"{each.name} returned run {m}, which never happened"
                for m in each.answer
                if (each.name, m) not in happened
            )
    names = {each.name for each in operations}
    yield from (f"a step of {name} ran without a request" for name, _ in effects if name not in names)


def _check_line(line: str, operations: Sequence[Operation], items: Sequence[int]) -> Iterator[str]:
    """Check that a list holds its numbers once and in order. Each was sent after the previous one was accepted."""
    accepted = sum(_answered(each) for each in operations)
    if list(items) != list(range(len(items))) or not accepted <= len(items) <= len(operations):
        yield f"line {line} holds {list(items)}; {accepted} were accepted in order"


def _by_target(operations: Sequence[Operation], *kinds: Kind) -> Iterator[tuple[str, list[Operation]]]:
    found: dict[str, list[Operation]] = defaultdict(list)
    for each in operations:
        if each.kind in kinds:
            found[each.target].append(each)
    yield from found.items()
