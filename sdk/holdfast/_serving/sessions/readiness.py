"""Decides from the nodes' reports whether a worker fails where the workers that it would replace do not.

Such a worker fails its readiness probe, so that a rollout keeps the others. It still takes work, since only a success
can show that it has recovered. Time alone never makes a failing handler ready.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import FAILED_MIN

SUCCESS_SECONDS = 10.0
"""A handler that has succeeded within this time is not failing. Under load, a few failures in a row are common."""


class ReceivedReport(NamedTuple):
    report: ep.OutcomeReport
    at: float  # When it arrived, in the event loop's time.


def find_failure(reports: Sequence[ReceivedReport]) -> str | None:
    """Return why the worker must not replace others, or None. ``reports`` has the latest report of each node."""
    if any(report.keeps_crashing for report, _ in reports):
        return "this version keeps crashing, and the previous version does not"
    failing = _failing((streak, at) for report, at in reports for streak in report.version)
    failing -= _failing((streak, at) for report, at in reports for streak in report.previous)
    if failing:
        return f"{min(failing)} keeps failing in this version, and not in the previous version"
    failed = sum((Counter(dict(report.worker_failed)) for report, _ in reports), Counter[str]())
    for handler, count in sorted(failed.items()):
        if count >= FAILED_MIN and not any(handler in report.worker_succeeded for report, _ in reports):
            return f"{handler} has only failed in this process, and succeeds in other workers of this version"
    return None


def _failing(streaks: Iterable[tuple[ep.OutcomeReport.Streak, float]]) -> set[str]:
    """Return the handlers with enough failures since their last success on any node."""
    succeeded_at = defaultdict[str, float](lambda: -inf)
    failures: list[tuple[str, float]] = []
    now = -inf
    for streak, at in streaks:
        now = max(now, at)
        failures += [(streak.handler, at - ago_ms / 1_000) for ago_ms in streak.failed_ago_ms]
        if streak.HasField("succeeded_ago_ms"):
            succeeded_at[streak.handler] = max(succeeded_at[streak.handler], at - streak.succeeded_ago_ms / 1_000)
    counts = Counter(handler for handler, at in failures if at >= succeeded_at[handler])
    return {
        name for name, count in counts.items() if count >= FAILED_MIN and now - succeeded_at[name] > SUCCESS_SECONDS
    }
