"""Judges from the reports of all nodes whether every attempt of a handler fails, and whether it has recovered.

One node can't tell: its partitions may hold the only bad input, or none of the failing work.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.troubles.outcomes import MESSAGE_CHARACTERS_MAX, WINDOW_MS_MAX
from holdfast_partition_processor.leader.tracking.past_attempts import PastAttempts
from holdfast_partition_processor.model.telemetry.counts import FAILURES_KEPT, Durations, FailureCause

FAILING_SPAN_MS_MIN = 3_000
"""Failures within a shorter time are one event, such as the loss of a worker with all its attempts."""
RECENT_MS = 15_000
"""For this long, the end of an attempt says something about the present."""


class HandlerHealth(msgspec.Struct):
    """What one node, or the whole cluster, knows of a handler. A time of 0 means never."""

    # These are as in `HandlerAttempts`.
    failures_ms: list[int] = []
    failing_since_ms: int = 0
    last_failure: str = ""
    answered_ms: int = 0
    failed_ms: int = 0
    failed_on: str = ""
    completed_ms: dict[str, int] = {}
    failures_on: dict[str, tuple[int, ...]] = {}
    gave_up_ms: int = 0
    durations: Durations = msgspec.field(default_factory=Durations)

    stored_durations: Durations = msgspec.field(default_factory=Durations)
    """As in `PastAttempts`."""
    standstill_since_ms: int = 0
    """Since when the oldest `Standstill` lasts."""
    retrying: int = 0
    """The invocations that have failed, and have made no progress since."""
    retrying_since_ms: int = 0
    retry_causes: list[tuple[FailureCause, int, str]] = []
    """For each partition and cause, the number of those invocations and one of their failures."""
    awaits_app: bool = False
    """Whether invocations wait because their app is absent."""
    is_busy: bool = False
    """Whether invocations run, or wait for capacity."""

    @property
    def always_fails(self) -> bool:
        failures = self.failures_ms
        return len(failures) >= FAILURES_KEPT and failures[-1] - self.failing_since_ms >= FAILING_SPAN_MS_MIN

    def gives_up(self, now_ms: int) -> bool:
        """Return whether the latest call has failed after retries. That counts as long as other terminal errors do."""
        return self.gave_up_ms > max(self.answered_ms, now_ms - WINDOW_MS_MAX)

    def fails_on(self, deployment_id: str) -> bool:
        """Return whether the handler has only ever failed on a deployment, or keeps failing since its last success."""
        completed_ms = self.completed_ms.get(deployment_id, 0)
        failures = sum(ms > completed_ms for ms in self.failures_on.get(deployment_id, ()))
        return failures >= (FAILURES_KEPT if completed_ms else 1)

    def works(self, *, since_ms: int, now_ms: int) -> bool:
        """Return whether a call has succeeded since a time. A busy handler may also fail now and then."""
        completed_ms = max(self.completed_ms.values(), default=0)
        return completed_ms >= since_ms and (completed_ms >= self.failed_ms or now_ms - completed_ms < RECENT_MS)

    def has_work(self, now_ms: int) -> bool:
        """Calls that fail for good at once are never seen running, so a recent failure counts too."""
        has_failed = now_ms - self.failed_ms < RECENT_MS or self.gives_up(now_ms)
        return self.retrying > 0 or self.awaits_app or self.is_busy or has_failed


def from_rows(past: PastAttempts, now_ms: int) -> HandlerHealth:
    failures = [each for each in past.failures if now_ms < each.counts_until_ms]
    return HandlerHealth(
        failures_ms=[each.at_ms for each in failures],
        failing_since_ms=_earliest(each.at_ms for each in failures),
        last_failure=failures[-1].message[:MESSAGE_CHARACTERS_MAX] if failures else "",
        answered_ms=past.answered_ms,
        stored_durations=past.durations,
        gave_up_ms=max((each.at_ms for each in failures if each.has_given_up), default=0),
    )


def with_stored(counted: HandlerHealth, stored: HandlerHealth) -> HandlerHealth:
    """Complete the nodes' counts with the rows. Both may have the same failures, so only one series is used."""
    by_counts = combined([counted, replace(stored, failures_ms=[], failing_since_ms=0)])
    by_rows = combined([replace(counted, failures_ms=[], failing_since_ms=0), stored])
    return by_rows if by_rows.always_fails and not by_counts.always_fails else by_counts


def combined(parts: list[HandlerHealth]) -> HandlerHealth:
    """Add up the nodes' reports. An attempt that has not failed ends the series of failures of all nodes."""
    answered_ms = max(part.answered_ms for part in parts)
    failures_ms = sorted(ms for part in parts for ms in part.failures_ms if ms >= answered_ms)
    starts = (part.failing_since_ms for part in parts if part.failing_since_ms >= answered_ms)
    since_ms = _earliest([*starts, *failures_ms])
    if any(part.failing_since_ms < answered_ms <= part.failures_ms[0] for part in parts if part.failures_ms):
        since_ms = answered_ms  # That node has failed ever since, but keeps only the latest times.
    latest = max(parts, key=lambda part: part.failed_ms)
    return HandlerHealth(
        failures_ms=failures_ms,
        failing_since_ms=since_ms,
        last_failure=max(parts, key=lambda part: part.failures_ms[-1:]).last_failure,
        answered_ms=answered_ms,
        failed_ms=latest.failed_ms,
        failed_on=latest.failed_on,
        completed_ms=dict(sorted(item for part in parts for item in part.completed_ms.items())),
        failures_on={
            id: tuple(ms for part in parts for ms in part.failures_on.get(id, ()))
            for id in {id for part in parts for id in part.failures_on}
        },
        gave_up_ms=max(part.gave_up_ms for part in parts),
        durations=Durations.sum_of(part.durations for part in parts),
        stored_durations=Durations.sum_of(part.stored_durations for part in parts),
        standstill_since_ms=_earliest(part.standstill_since_ms for part in parts),
        retrying=sum(part.retrying for part in parts),
        retrying_since_ms=_earliest(part.retrying_since_ms for part in parts),
        retry_causes=[each for part in parts for each in part.retry_causes],
        awaits_app=any(part.awaits_app for part in parts),
        is_busy=any(part.is_busy for part in parts),
    )


def _earliest(times_ms: Iterable[int]) -> int:
    return min(filter(None, times_ms), default=0)
