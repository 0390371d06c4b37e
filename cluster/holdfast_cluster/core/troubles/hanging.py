"""Judges whether the attempts of a handler have stopped ending.

Without a timeout, nothing declares how long a step may take, so a handler is compared with its own past. Its attempts
*hang* on a deployment if several have stood still, since the last call that succeeded there, for much longer than
nearly all of its earlier attempts took. A handler without a past is not judged: it may be meant to take a day.

A new journal entry or a heartbeat is progress. An attempt that waits for a timer, a call, a signal or a permit does not
stand still. Nine in ten of the earlier attempts must have taken less than half as long as the stopped ones, which must
also outnumber the slow earlier ones two to one. After all nodes have restarted, the past consists of the completed
invocations that are still kept.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable

import msgspec

from holdfast_cluster.core.troubles.handler_health import HandlerHealth
from holdfast_partition_processor.model.telemetry.counts import Durations

HANGING_MIN = 3
"""Fewer attempts may just have large inputs."""
RESULTS_MIN = 5
"""So many calls must have succeeded. Attempts that suspend don't show how long the handler's later steps take."""
SLOW_SHARE_MAX = 0.1
"""If more of a handler's attempts took about as long, that is its nature."""
SLOW_MARGIN = 2
"""The attempts that hang must also outnumber the rare slow ones by this factor, since those may come in batches."""
JITTER_MS = 1_000
"""The start of an attempt is converted from another clock, so it differs a little between two reports."""


class Standstill(msgspec.Struct, array_like=True, gc=False):
    """An attempt that has run the app's own code without progress for at least ``invoker.stuck_after``."""

    invocation_id: bytes
    deployment_id: str
    step: str
    """Empty if the handler is outside of any step."""
    since_ms: int


def hanging_attempts(
    standstills: Iterable[Standstill], health: HandlerHealth, now_ms: int, *, reported_since_ms: int | None
) -> list[Standstill]:
    """Return those of a handler's standstills that hang, the oldest first.

    ``reported_since_ms`` is the start of the trouble, if it is listed. Then the success of other calls does not end it.
    """
    by_deployment = defaultdict[str, list[Standstill]](list)
    for each in sorted(standstills, key=lambda each: each.since_ms):
        by_deployment[each.deployment_id].append(each)
    found: list[Standstill] = []
    for deployment_id, own in by_deployment.items():
        worked_ms, count_min = health.completed_ms.get(deployment_id, 0), HANGING_MIN
        if reported_since_ms is not None:
            worked_ms, count_min = min(worked_ms, reported_since_ms - JITTER_MS), 1
        earlier = bisect_left(own, worked_ms, key=lambda each: each.since_ms)
        ages_ms = [now_ms - each.since_ms for each in own[earlier:]]
        if _are_unusual(ages_ms, health, running_slow=earlier, count_min=count_min):
            found += own[earlier:]
    return sorted(found, key=lambda each: each.since_ms)


def is_overdue(age_ms: int, health: HandlerHealth) -> bool:
    """Return whether an attempt has taken much longer than nearly all of the handler's earlier ones."""
    past = _past(health)
    return past.results >= RESULTS_MIN and past.at_least(age_ms // 2) <= SLOW_SHARE_MAX * past.at_least(0)


def _are_unusual(ages_ms: list[int], health: HandlerHealth, *, running_slow: int, count_min: int) -> bool:
    """Return whether the handler's past fails to explain some number of the oldest attempts, which come first."""
    for count, age_ms in enumerate(ages_ms, 1):
        if not is_overdue(age_ms, health):
            break
        if count >= count_min + SLOW_MARGIN * (_past(health).at_least(age_ms // 2) + running_slow):
            return True
    return False


def _past(health: HandlerHealth) -> Durations:
    return health.durations if health.durations.results >= RESULTS_MIN else health.stored_durations
