"""Measures which disturbances met which features. They meet when both took effect on one call or its callees."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import product
from typing import get_args

from tests.programs.pairs.coverage import Pairs
from tests.programs.pairs.history import root_of
from tests.programs.pairs.once import scenario as s
from tests.programs.pairs.once.ledger import Ledger

FEATURES = (
    *get_args(s.Kind), "steps", "long steps", "thread steps", "gather", "asyncio tasks", "updates", "sagas", "undos",
    "at most once", "step limits", "retries", "checkpoints", "state", "clock", "calls", "sends", "codec",
    "cleanups", *get_args(s.Fault),
)  # fmt: skip
DISTURBANCES = (
    "refusal", "long refusal", "resumed refusal", "canary", "promotion", "rollback", "replacement", "second worker",
    "limit", "pause", "resume", "cancel", "kill", "restart", "reset", "advised resume", "advised reset",
)  # fmt: skip
LONG_REFUSAL_SECONDS = 600
_IMPOSSIBLE = {
    *product(("task", "def_task"), ("refusal", "long refusal", "resumed refusal")),  # A task issues no commands.
    ("updates", "advised reset"),  # The workflows that fail in numbers get no updates.
}
PAIRS = tuple(pair for pair in product(FEATURES, DISTURBANCES) if pair not in _IMPOSSIBLE)


def pairs_in(ledger: Ledger) -> Pairs:
    """For each pair, the number of calls in which it met."""
    found: dict[str, set[str]] = defaultdict(set)
    for call, features in ledger.features.items():
        found[root_of(call)].update(features, _of_refusals(ledger, call), ["codec"] * ledger.scenario.has_codec)
    for event in ledger.events:
        found[root_of(event.call)].add(event.what)
        if event.what == "refusal":
            found[root_of(event.call)].add(event.detail)
    return Counter(pair for each in found.values() for pair in PAIRS if each.issuperset(pair))


def _of_refusals(ledger: Ledger, call: str) -> Iterator[str]:
    if times := ledger.times(call, "refusal"):
        if times[-1] - times[0] > LONG_REFUSAL_SECONDS:
            yield "long refusal"
        if any(time > times[0] for what in ("resume", "advised resume") for time in ledger.times(call, what)):
            yield "resumed refusal"


def missing(pairs: Pairs) -> list[tuple[str, str]]:
    return [pair for pair in PAIRS if not pairs[pair]]


def unused(pairs: Pairs) -> list[str]:
    """Return the features and disturbances that met nothing. Unlike a rare pair, none is left out by mere chance."""
    return [each for each in (*FEATURES, *DISTURBANCES) if not any(each in pair for pair in pairs)]


def matrix(pairs: Pairs) -> str:
    """A table with a row for each feature, and a column for each disturbance."""

    def cell(pair: tuple[str, str]) -> object:
        return "-" if pair in _IMPOSSIBLE else pairs[pair] or "NEVER"

    words = [each.rpartition(" ") for each in DISTURBANCES]
    lines = [" " * 23 + "".join(f"{each[part][:7]:>8}" for each in words) for part in (0, 2)]
    lines += [f"{row:<23}" + "".join(f"{cell((row, column)):>8}" for column in DISTURBANCES) for row in FEATURES]
    return "\n".join(lines)
