"""Compares what the steps of shop.py did with what the client was told."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

from holdfast import Unavailable
from tests.system.production.load import History


@dataclass(frozen=True)
class Entry:
    event: str
    step: str
    order: str
    reference: str
    process: str
    version: str


def read_ledger(shared: Path) -> list[Entry]:
    """Return the complete lines, so that the ledger can be read while steps write it."""
    ledger = shared / "ledger"
    return [Entry(**json.loads(line)) for line in ledger.read_text().split("\n")[:-1]] if ledger.exists() else []


def violations(ledger: list[Entry], history: History, *, upgraded_at: float) -> list[str]:
    """Return what has failed, or was lost or doubled.

    A request that began before ``upgraded_at`` may raise `Unavailable`, since earlier nodes can't recognise a
    repetition. It must then take effect once or not at all."""
    found = [
        f"{name} failed with {request.error!r}"
        for name, request in (history.orders | history.updates).items()
        if request.error is not None and not (isinstance(request.error, Unavailable) and request.began < upgraded_at)
    ]
    crashed = {entry.process for entry in ledger if entry.event == "crash"}
    entries: dict[str, list[Entry]] = defaultdict(list)
    for entry in ledger:
        entries[entry.order].append(entry)
    accepted = {order for order, request in history.orders.items() if request.error is None} | entries.keys()
    for order in sorted(accepted):
        problems = _of_order(entries[order], crashed, is_notified=history.orders[order].result)
        found += [f"{order}: {problem}: {entries[order]}" for problem in problems]
    if history.points != len(accepted):
        found.append(f"the accounts have {history.points} points for {len(accepted)} orders")
    counts = Counter(history.items)
    return found + [
        f"update {item} was applied {counts[item]} times"
        for item, request in history.updates.items()
        if counts[item] > 1 or (counts[item] == 0 and request.error is None)
    ]


def _of_order(entries: list[Entry], crashed: set[str], *, is_notified: object) -> list[str]:
    """``is_notified`` is the order's result, or None if the client has got none."""

    def processes(step: str, event: str) -> list[str]:
        return [entry.process for entry in entries if (entry.step, entry.event) == (step, event)]

    problems = []
    for step in ("charge", "book"):
        begun = processes(step, "begin")
        if not begun or begun[-1] not in processes(step, "end"):
            problems.append(f"{step} is lost")
        if not crashed.issuperset(begun[:-1]) or len(set(begun)) < len(begun):
            problems.append(f"{step} was repeated without a crash")
        if len({entry.reference for entry in entries if entry.step == step}) > 1:
            problems.append(f"{step} has changed its reference")
    begun = processes("notify", "begin")
    if len(begun) > 1:
        problems.append("notify was repeated")
    if is_notified is False:
        if crashed.isdisjoint(begun or processes("notify", "reach")):
            problems.append("the outcome of notify is unknown without a crash")
    elif not processes("notify", "end"):
        problems.append("notify is lost")
    return problems
