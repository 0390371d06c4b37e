"""Finds the troubles that no single node can judge: failing or hanging handlers, stuck queues, crashing releases.

A node sees only the partitions that it leads. So each reports its `Activity`, and `troubles_in` judges the sum.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.troubles.causes import most_common
from holdfast_cluster.core.troubles.future_times import is_from_future, not_from_future
from holdfast_cluster.core.troubles.handler_health import RECENT_MS, HandlerHealth, combined, from_rows, with_stored
from holdfast_cluster.core.troubles.hanging import Standstill, hanging_attempts, is_overdue
from holdfast_cluster.core.troubles.kinds import OF_FAILING_HANDLER
from holdfast_cluster.core.troubles.outcomes import (
    MESSAGE_CHARACTERS_MAX,
    Handler,
    HandlerOutcomes,
    Outcomes,
    mostly_failing,
)
from holdfast_log.types import server_of
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.in_use import is_replaced, uses_of
from holdfast_partition_processor.endpoints.grpc.workers import WorkerPool
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.invoker.versions.version_health import FAILING_SECONDS
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.model.telemetry.counts import ONE_CRASH_MS, AttemptCounts, FailureCause
from holdfast_partition_processor.model.telemetry.step_families import family_of
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import FAILED_MIN, version_at
from holdfast_proto.names.identifiers import encode_invocation_id

NO_SLOT = "its partition runs the maximum number of attempts (invoker.concurrent_attempts_max)"
CRASHES_MIN, CRASH_GAP_MS = 3, 7 * 60_000
"""A longer gap ends a series of crashes. Kubernetes waits up to five minutes before a restart."""
NEW_RELEASE_MS = 3_600_000
"""How long a release is suspected although no node remembers a success of its predecessor."""
JUDGED_BY_WINDOW = (pb.Trouble.MOSTLY_FAILING, pb.Trouble.RELEASE_CRASHING, pb.Trouble.HANGING)
"""The kinds that may have begun before their ``since_ms``."""


class Queued(msgspec.Struct):
    """The invocations of one handler that wait for capacity in one partition."""

    service: str
    handler: str
    length: int
    oldest_ms: int
    """Since when the oldest waits on this node. The time before a restart or during a pause does not count."""
    reason: str


class Activity(msgspec.Struct):
    """What one node reports. A field that is added later needs a default."""

    outcomes: list[HandlerOutcomes] = []
    queues: list[Queued] = []
    running: set[Handler] = set()
    """The handlers that have an attempt at their app."""
    ended_ms: dict[Handler, int] = {}
    """When an attempt of each handler was last seen to have ended, or a step reported progress."""
    crashes: dict[str, list[int]] = {}
    """As in `AttemptCounts.crashes`."""
    paused_ms: dict[str, int] | None = None
    """Since when each service is paused in the node's catalog. None if the node does not say."""
    returned_ms: dict[str, int] = {}
    """When each deployment in `crashes` last got workers again after it was vacant."""
    joined_ms: dict[str, int] = {}
    goodbye_ms: dict[str, int] = {}
    """Like ``joined_ms``, as in `WorkerPool`, by address."""
    handlers: dict[Handler, HandlerHealth] = {}
    stored: dict[int, dict[Handler, HandlerHealth]] = {}
    """What the rows showed when the node began to lead, for each partition that it has scanned."""
    standstills: dict[Handler, list[Standstill]] = {}
    open_since_ms: dict[tuple[Handler, str], int] = {}
    """By handler and deployment id, the start of the oldest open attempt that `hanging_in` may not have judged yet."""
    read_ms: int = 0
    """The node's wall clock when it made the report. 0 stands for the reader's own clock."""


class ActivityMeter:
    """Reads a node's counters. It notices an event when it is next read, which happens every few seconds."""

    def __init__(
        self,
        *,
        history: History,
        outcomes: Outcomes,
        attempts: AttemptCounts,
        processors: Mapping[int, PartitionProcessor],
        invokers: Mapping[int, Invoker],
        stalled: Mapping[int, StalledInvocations],
        pools: Mapping[str, WorkerPool],
    ) -> None:
        self._history = history
        self._outcomes = outcomes
        self._attempts = attempts
        self._processors = processors
        self._invokers = invokers
        self._stalled = stalled
        self._pools = pools
        self._vacant: set[str] = set()  # Like the keys of the next, deployment ids.
        self._returned_ms: dict[str, int] = {}
        self._ended_counts: dict[Handler, int] = {}
        self._heartbeats_ms: dict[Handler, int] = {}
        self._ended_ms: dict[Handler, int] = {}
        self._queued_ms: dict[Handler, int] = {}  # Since when each handler has had a queue on this node.

    def catalog_changed(self, catalog: Catalog, now_ms: int) -> None:
        """Note the versions that have workers again, because the catalog keeps no trace of a past vacancy."""
        before, self._vacant = self._vacant, {each.id for each in catalog.deployments.values() if each.has_lost_workers}
        returned_ms = self._returned_ms | dict.fromkeys(before - self._vacant, now_ms)
        self._returned_ms = {id: returned_ms[id] for id in returned_ms.keys() & self._attempts.crashes.keys()}
        for attempts in self._attempts.handlers.values():
            attempts.keep_deployments(catalog.deployments)

    def read(self, now_ms: int) -> Activity:
        self._ended_ms = {name: not_from_future(ms, now_ms) for name, ms in self._ended_ms.items()}
        self._queued_ms = {name: not_from_future(ms, now_ms) for name, ms in self._queued_ms.items()}
        for name, attempts in self._attempts.handlers.items():
            count = attempts.succeeded + attempts.terminal_errors + attempts.failed
            if count != self._ended_counts.get(name, 0):
                self._ended_counts[name], self._ended_ms[name] = count, now_ms
            elif attempts.heartbeat_ms != self._heartbeats_ms.get(name, 0):
                self._ended_ms[name] = max(self._ended_ms.get(name, 0), not_from_future(attempts.heartbeat_ms, now_ms))
            self._heartbeats_ms[name] = attempts.heartbeat_ms
        invokers = [invoker for partition, invoker in self._invokers.items() if self._is_active(partition)]
        lanes = [((lane.service, lane.handler), lane) for invoker in invokers for lane in invoker.queue_readings()]
        self._queued_ms = queued_ms = {name: self._queued_ms.get(name, now_ms) for name, _ in lanes}
        running = {name for invoker in invokers for name in invoker.running_handlers()}
        return Activity(
            handlers=self._health(invokers, busy=running | queued_ms.keys()),
            stored={
                partition: {name: from_rows(past, now_ms) for name, past in stalled.past.items()}
                for partition, stalled in self._stalled.items()
                if stalled.recent.is_scanned
            },
            outcomes=self._outcomes.sample(self._history.totals(), now_ms),
            queues=[
                Queued(
                    *name, lane.length, _waits_since_ms(lane.oldest_ms, queued_ms[name], now_ms), lane.reason or NO_SLOT
                )
                for name, lane in lanes
            ],
            running=running,
            ended_ms=dict(self._ended_ms),
            crashes={
                deployment_id: list(times)
                for deployment_id, times in self._attempts.crashes.items()
                if now_ms - times[-1] < CRASHES_MIN * CRASH_GAP_MS  # Other nodes may have seen the later ones.
            },
            returned_ms=dict(self._returned_ms),
            joined_ms={address: pool.joined_ms for address, pool in self._pools.items() if pool.processes_up},
            goodbye_ms={address: pool.goodbye_ms for address, pool in self._pools.items() if pool.goodbye_ms},
            read_ms=now_ms,
        )

    def _health(self, invokers: Iterable[Invoker], busy: Iterable[Handler]) -> dict[Handler, HandlerHealth]:
        parts = defaultdict[Handler, list[HandlerHealth]](list)
        for name, attempts in self._attempts.handlers.items():
            parts[name].append(
                HandlerHealth(
                    failures_ms=list(attempts.failures_ms),
                    failing_since_ms=attempts.failing_since_ms if attempts.failures_ms else 0,
                    last_failure=attempts.last_failure[:MESSAGE_CHARACTERS_MAX] if attempts.failures_ms else "",
                    answered_ms=attempts.answered_ms,
                    failed_ms=attempts.failed_ms,
                    failed_on=attempts.failed_on,
                    completed_ms=attempts.completed_ms,
                    failures_on=attempts.failures_on,
                    gave_up_ms=attempts.gave_up_ms,
                    durations=attempts.durations,
                )
            )
        for name, stalls in (each for stalled in self._stalled.values() for each in stalled.handlers.items()):
            times_ms = [*stalls.failing.values(), *stalls.failing_persistently.values()]
            since_ms, awaits_app = min(times_ms, default=0), bool(stalls.unreachable)
            causes = [
                (FailureCause(cause.code, cause.step), len(ids), stalls.messages[cause][:MESSAGE_CHARACTERS_MAX])
                for cause, ids in stalls.by_cause.items()
                if cause.code is not None and not cause.is_paused
            ]
            parts[name].append(
                HandlerHealth(
                    retrying=len(times_ms), retrying_since_ms=since_ms, retry_causes=causes, awaits_app=awaits_app
                )
            )
        for queue in (each for invoker in invokers for each in invoker.unreachable_queues()):
            parts[queue.service, queue.handler].append(HandlerHealth(awaits_app=True))
        for name in busy:
            parts[name].append(HandlerHealth(is_busy=True))
        return {name: combined(each) for name, each in parts.items()}

    def _is_active(self, partition: int) -> bool:
        processor = self._processors.get(partition)
        return processor is not None and processor.is_leading and processor.paused_since_ms is None


def _waits_since_ms(oldest_ms: int, queued_ms: int, now_ms: int) -> int:
    """The oldest invocation has the time of its partition's log. If that is ahead, only the queue's age is known."""
    return queued_ms if is_from_future(oldest_ms, now_ms) else max(oldest_ms, queued_ms)


def _on_own_clock(report: Activity, now_ms: int) -> Activity:
    """Convert the times that a report has taken from its node's wall clock, if that is far from this node's."""
    if not report.read_ms or not (is_from_future(report.read_ms, now_ms) or is_from_future(now_ms, report.read_ms)):
        return report
    shift_ms = now_ms - report.read_ms
    return replace(
        report,
        outcomes=[
            replace(each, slots=[replace(slot, start_ms=slot.start_ms + shift_ms) for slot in each.slots])
            for each in report.outcomes
        ],
        queues=[replace(each, oldest_ms=each.oldest_ms + shift_ms) for each in report.queues],
        ended_ms={name: ms + shift_ms for name, ms in report.ended_ms.items()},
    )


def troubles_in(reports: Sequence[Activity], catalog: Catalog, *, now_ms: int, stuck_after_ms: int) -> list[pb.Trouble]:
    reports = [_on_own_clock(each, now_ms) for each in reports]
    outcomes = (each for report in reports for each in report.outcomes if each.service in catalog.services)
    return [
        *mostly_failing(outcomes, now_ms),
        *(each for each in _queues(reports, catalog) if now_ms - each.since_ms >= stuck_after_ms),
        *_crashing(reports, catalog, now_ms),
    ]


def health_in(reports: Sequence[Activity], partitions: int) -> dict[Handler, HandlerHealth]:
    """The rows count only when all partitions are scanned, because any of them may hold the latest success."""
    standing = {
        name: HandlerHealth(standstill_since_ms=min(each.since_ms for each in own))
        for name, own in _standstills(reports).items()
    }
    handlers = _by_handler([standing, *(report.handlers for report in reports)])
    scanned = {partition: each for report in reports for partition, each in report.stored.items()}
    if len(scanned) == partitions:
        for name, stored in _by_handler(scanned.values()).items():
            handlers[name] = with_stored(handlers.get(name, HandlerHealth()), stored)
    return handlers


def _by_handler(reports: Iterable[Mapping[Handler, HandlerHealth]]) -> dict[Handler, HandlerHealth]:
    parts = defaultdict[Handler, list[HandlerHealth]](list)
    for name, part in (each for report in reports for each in report.items()):
        parts[name].append(part)
    return {name: combined(each) for name, each in parts.items()}


def with_failing_handlers(
    troubles: Iterable[pb.Trouble], handlers: Mapping[Handler, HandlerHealth], catalog: Catalog, now_ms: int
) -> list[pb.Trouble]:
    """Complete the reports with the handlers whose attempts all fail, and with the releases that are to blame."""
    found, by_handler = [], defaultdict[Handler, list[pb.Trouble]](list)
    for trouble in troubles:
        is_excused = trouble.circumstance in (pb.Trouble.BY_OPERATOR, pb.Trouble.BAD_REQUESTS)
        if trouble.kind in OF_FAILING_HANDLER and not is_excused and (trouble.service, trouble.handler) in handlers:
            by_handler[trouble.service, trouble.handler].append(trouble)
        else:
            found.append(trouble)
    for name, health in handlers.items():
        own = by_handler[name]
        if health.always_fails and (own or health.retrying or name[0] in catalog.services):
            own = _always_failing(name, health, own, now_ms)
        for trouble in own:
            trouble.previous_version = _rollback_target(name, health, catalog, now_ms)
            if trouble.kind == pb.Trouble.MOSTLY_FAILING or health.fails_on(health.failed_on):
                trouble.deployment_id = health.failed_on
        found += own
    return found


def _always_failing(name: Handler, health: HandlerHealth, reports: list[pb.Trouble], now_ms: int) -> list[pb.Trouble]:
    """Make a handler's failures an error, whether its invocations are retried, are paused or have given up."""
    if not health.retrying:
        paused = [each for each in reports if each.kind == pb.Trouble.PAUSED]
        for trouble in paused:
            trouble.circumstance = pb.Trouble.ALWAYS_FAILS
        if paused or not (now_ms - health.failed_ms < RECENT_MS or health.gives_up(now_ms)):
            return reports
    failing = pb.Trouble(
        kind=pb.Trouble.FAILING,
        circumstance=pb.Trouble.ORDINARY,
        service=name[0],
        handler=name[1],
        invocations=health.retrying,
        since_ms=health.failing_since_ms,
        reason=health.last_failure,
    )
    if health.retry_causes:
        _set_main_cause(failing, health.retry_causes)
    replaced = sorted((each for each in reports if _is_part_of(each, failing)), key=lambda each: each.since_ms)
    failing.invocation_id = replaced[0].invocation_id if replaced else ""
    return [failing, *(each for each in reports if not _is_part_of(each, failing))]


def _set_main_cause(failing: pb.Trouble, causes: Sequence[tuple[FailureCause, int, str]]) -> None:
    counts = Counter[FailureCause]()
    for cause, count, _ in causes:
        counts[cause] += count
    main, members = most_common(counts)
    failing.MergeFrom(pb.Trouble(failure_code=main.code, failed_step=main.step))
    failing.invocations_with_cause = sum(counts[each] for each in members)
    failing.reason = next(message for cause, _, message in causes if cause in members)


def _is_part_of(report: pb.Trouble, failing: pb.Trouble) -> bool:
    """Retries with another cause than the main one remain a trouble of their own."""
    has_codes = report.HasField("failure_code") and failing.HasField("failure_code")
    has_steps = report.HasField("failed_step") and failing.HasField("failed_step")
    return (
        report.kind == pb.Trouble.BACKING_OFF
        and (not has_codes or failing.failure_code == report.failure_code)
        and (not has_steps or failing.failed_step in (report.failed_step, family_of(report.failed_step)))
    )


def _rollback_target(name: Handler, health: HandlerHealth, catalog: Catalog, now_ms: int) -> str:
    """Return the previous version, if the handler fails on a release in use on which it has never succeeded."""
    release, use = catalog.deployments.get(health.failed_on), catalog.uses.get(name[0])
    if release is None or use is None or not use.share_of(release.id) or release.id in health.completed_ms:
        return ""
    is_suspect = bool(health.completed_ms) or now_ms - release.newest_at_ms < NEW_RELEASE_MS
    previous = _previous_version(release, catalog, [health])
    fails_too = any(
        health.fails_on(each.id) for each in catalog.deployments.values() if version_at(each.address) == previous
    )
    return previous if is_suspect and not fails_too else ""


def hanging_in(
    reports: Sequence[Activity],
    handlers: Mapping[Handler, HandlerHealth],
    catalog: Catalog,
    *,
    listed: Iterable[pb.Trouble],
    now_ms: int,
) -> Iterator[pb.Trouble]:
    """Yield a trouble for each handler whose attempts hang, with the step of most. ``listed`` is the previous list."""
    reported = {(each.service, each.handler): each.since_ms for each in listed if each.kind == pb.Trouble.HANGING}
    for name, standstills in _standstills(reports).items():
        hanging = hanging_attempts(standstills, handlers[name], now_ms, reported_since_ms=reported.get(name))
        if not hanging:
            continue
        [(step, _)] = Counter(each.step for each in hanging).most_common(1)
        trouble = pb.Trouble(
            kind=pb.Trouble.HANGING,
            service=name[0],
            handler=name[1],
            step=step,
            invocations=len(hanging),
            invocation_id=encode_invocation_id(next(each.invocation_id for each in hanging if each.step == step)),
            since_ms=hanging[0].since_ms,
        )
        deployment_id, *others = {each.deployment_id for each in hanging}
        if not others and (release := catalog.deployments.get(deployment_id)) is not None:
            _blame_release(trouble, release, handlers[name], catalog)
        yield trouble


def needed_for_rollback(
    reports: Sequence[Activity], handlers: Mapping[Handler, HandlerHealth], catalog: Catalog, now_ms: int
) -> set[str]:
    """Return the previous versions whose successor may fail or hang, although it is too early for a trouble."""
    found = {
        _rollback_target(name, health, catalog, now_ms)
        for name, health in handlers.items()
        if len(health.failures_on.get(health.failed_on, ())) >= FAILED_MIN
        and now_ms - health.failed_ms < 1_000 * FAILING_SECONDS
    }
    for (name, release), since_ms in (each for report in reports for each in report.open_since_ms.items()):
        previous, health = catalog.previous.get(name), handlers.get(name)
        if previous is None or health is None or release != catalog.resolve(*name).deployment.id:
            continue
        if release not in health.completed_ms and is_overdue(now_ms - since_ms, health):
            found.add(version_at(previous.deployment.address) or "")
    return found - {""}


def _standstills(reports: Sequence[Activity]) -> dict[Handler, list[Standstill]]:
    found = defaultdict[Handler, list[Standstill]](list)
    for name, own in (each for report in reports for each in report.standstills.items()):
        found[name] += own
    return found


def _blame_release(trouble: pb.Trouble, release: Deployment, health: HandlerHealth, catalog: Catalog) -> None:
    """Name the release if the handler has never succeeded on it but works on another, and offer a rollback to that."""
    working = [
        each for id, each in catalog.deployments.items() if id in health.completed_ms and not health.fails_on(id)
    ]
    if release.id in health.completed_ms or not working:
        return
    trouble.deployment_id, trouble.address = release.id, release.address
    use, previous = catalog.uses.get(trouble.service), _previous_version(release, catalog, [health])
    if use is not None and use.share_of(release.id) and any(version_at(each.address) == previous for each in working):
        trouble.previous_version = previous


def paused_in(reports: Mapping[str, Activity], troubles: Iterable[pb.Trouble]) -> Iterator[pb.Trouble]:
    """Yield the paused services of the first node whose disk does not hang, because a hang freezes the catalog."""
    hung = {server_of(each.subject) for each in troubles if each.kind == pb.Trouble.DISK_HUNG}
    known = {node: each.paused_ms for node, each in reports.items() if each.paused_ms is not None}
    for service, since_ms in known[min(known, key=lambda node: server_of(node) in hung)].items():
        yield pb.Trouble(kind=pb.Trouble.SERVICE_PAUSED, service=service, since_ms=since_ms)


def _queues(reports: Sequence[Activity], catalog: Catalog) -> Iterator[pb.Trouble]:
    """Yield each handler's queue, with the time since which it has not moved. Its length and age don't count.

    A handler without a running attempt may only be waiting for its turn, so any attempt at its app counts for it.
    """
    by_handler: dict[Handler, list[Queued]] = {}
    for queued in (each for report in reports for each in report.queues):
        by_handler.setdefault((queued.service, queued.handler), []).append(queued)
    for name, parts in by_handler.items():
        is_running = any(name in report.running for report in reports)
        registered = catalog.services.get(name[0])
        app = () if is_running or registered is None else {each.name for each in registered.deployment.services}
        ends = (ms for report in reports for other, ms in report.ended_ms.items() if other == name or other[0] in app)
        oldest = min(parts, key=lambda part: part.oldest_ms)
        yield pb.Trouble(
            kind=pb.Trouble.QUEUE_STUCK,
            service=oldest.service,
            handler=oldest.handler,
            invocations=sum(part.length for part in parts),
            since_ms=max(oldest.oldest_ms, max(ends, default=0)),
            reason=oldest.reason,
        )


def _crashing(reports: Sequence[Activity], catalog: Catalog, now_ms: int) -> Iterator[pb.Trouble]:
    """Yield the deployments that keep crashing, unless a rollback, a newer release or an undo has replaced them."""
    handlers = [health for report in reports for health in report.handlers.values()]
    for deployment_id in {each for report in reports for each in report.crashes} & catalog.deployments.keys():
        deployment = catalog.deployments[deployment_id]
        seen = (ms for report in reports for ms in report.crashes.get(deployment_id, ()))
        crashes = _latest_series(_distinct(seen), now_ms)
        if (
            len(crashes) >= CRASHES_MIN
            and _is_in_use_when_up(deployment, catalog)
            and not _is_undone(deployment, crashes[0], reports, catalog)
        ):
            has_stand_in = _has_working_stand_in(deployment, crashes[-1], reports, catalog)
            yield pb.Trouble(
                kind=pb.Trouble.RELEASE_CRASHING,
                circumstance=pb.Trouble.HAS_STAND_IN if has_stand_in else pb.Trouble.ORDINARY,
                address=deployment.address,
                deployment_id=deployment_id,
                since_ms=crashes[0],
                reason=f"at least {len(crashes)} times so far",
                is_latest=True,
                previous_version=_previous_version(deployment, catalog, handlers),
            )


def _is_in_use_when_up(deployment: Deployment, catalog: Catalog) -> bool:
    """Between a crash and the restart, an older version stands in. That does not end the trouble."""
    restarted = replace(deployment, use=replace(deployment.use, vacant_since_ms=0))
    uses = uses_of({**catalog.deployments, deployment.id: restarted}.values())
    return any(uses[each.name].share_of(deployment.id) for each in deployment.services)


def _has_working_stand_in(deployment: Deployment, crash_ms: int, reports: Sequence[Activity], catalog: Catalog) -> bool:
    """Return whether a version is vacant, and the one in its place has completed a call since the last crash.

    The release may be undone or wait for a restart: a pod that is deleted between two crashes leaves no trace.
    """
    if not is_replaced(deployment, catalog.uses):
        return False
    in_use = {each.name: catalog.services[each.name].deployment for each in deployment.services}
    return any(
        health.completed_ms.get(in_use[service].id, 0) > crash_ms
        for report in reports
        for (service, _), health in report.handlers.items()
        if service in in_use and not in_use[service].has_lost_workers
    )


def _is_undone(deployment: Deployment, first_crash_ms: int, reports: Sequence[Activity], catalog: Catalog) -> bool:
    """Return whether a version is vacant because its release was undone, and not because it waits for a restart.

    An undo stops its workers, or starts those of the version that takes over. Either counts only until the version
    returns, so an unrelated start or stop hides the trouble for one pause at most.
    """
    if not is_replaced(deployment, catalog.uses):
        return False
    since_ms = max(first_crash_ms, *(report.returned_ms.get(deployment.id, 0) for report in reports))
    successors = {catalog.services[each.name].deployment.address for each in deployment.services} - {deployment.address}
    # A new worker joins all nodes. The old ones join only a node that has restarted.
    joined_ms = (
        min((report.joined_ms[address] for report in reports if address in report.joined_ms), default=0)
        for address in successors
    )
    goodbye_ms = (report.goodbye_ms.get(deployment.address, 0) for report in reports)
    return max(0, *joined_ms, *goodbye_ms) >= since_ms


def _latest_series(times_ms: list[int], now_ms: int) -> list[int]:
    """Return the sorted times that follow the last long gap."""
    series: list[int] = []
    for ms in reversed(times_ms):
        if (series[0] if series else now_ms) - ms >= CRASH_GAP_MS:
            break
        series.insert(0, ms)
    return series


def _distinct(times_ms: Iterable[int]) -> list[int]:
    """Return one time for each crash, which several nodes may have seen."""
    found: list[int] = []
    for ms in sorted(times_ms):
        if not found or ms - found[-1] >= ONE_CRASH_MS:
            found.append(ms)
    return found


def _previous_version(release: Deployment, catalog: Catalog, handlers: Iterable[HandlerHealth]) -> str:
    """Return the earlier version of the same app to roll back to, or nothing.

    One that has completed no call of the ``handlers``, while another went on to do so, counts as rolled back.
    Of the others, one with workers comes first, then one that has completed a call, and then the newest.
    """
    names = {service.name for service in release.services}
    earlier = [
        each
        for each in catalog.deployments.values()
        if version_at(each.address)
        and each.first_seen_ms < release.first_seen_ms
        and any(service.name in names for service in each.services)
    ]
    if not earlier or not version_at(release.address):
        return ""
    completed_ms = dict(sorted(item for health in handlers for item in health.completed_ms.items()))
    latest_ms = max(completed_ms.get(each.id, 0) for each in earlier)
    candidates = (each for each in earlier if each.id in completed_ms or each.first_seen_ms >= latest_ms)
    chosen = max(candidates, key=lambda each: (not each.has_lost_workers, each.id in completed_ms, each.first_seen_ms))
    return version_at(chosen.address) or ""
