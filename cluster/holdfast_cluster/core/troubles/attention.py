"""Detects the troubles of the work that one node can judge alone, such as an unreachable app or paused invocations.

Troubles are not stored: they are derived from the node's in-memory state, on demand for the cluster's list, and once a
second to log when one starts, grows or ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from functools import cache, partial
from itertools import islice

from holdfast_cluster.core.routing.admission import Admission
from holdfast_cluster.core.routing.failed_keys import how_it_ended
from holdfast_cluster.core.troubles.future_times import is_from_future
from holdfast_cluster.core.troubles.kinds import advise_in, has_settled
from holdfast_cluster.core.troubles.listing import TroubleLog, listed
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.handler_calls import absence_of
from holdfast_partition_processor.endpoints.health import EndpointHealth
from holdfast_partition_processor.endpoints.watch import EndpointWatch
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.invoker.queue.attempt_queue import QueueReading
from holdfast_partition_processor.leader.maintenance.mover import Mover, Origin
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.tracking.missing_code import queued_behind
from holdfast_partition_processor.leader.tracking.schedule_watch import Condition
from holdfast_partition_processor.leader.tracking.stalled import StallCause, StalledInvocations
from holdfast_partition_processor.model.command import Deployment, HandlerType
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.operations.failed_work import MessageKind
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import version_at
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.system.wall_clock import wall_clock_ms

logger = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
HANDOVER_MS_MAX, HANDOVER_GRACES = 30_000, 4
"""In every release, the invocations of the replaced version wait for ``workers.grace``, and then move."""
REASON_CHARACTERS_MAX = 500
HOLDERS_MAX = 100
"""Most stranded invocations of one handler and partition whose objects' queues are read, which happens each second."""

_SOURCE_KINDS = {pb.SourceState.BLOCKED: pb.Trouble.SOURCE_BLOCKED, pb.SourceState.SILENT: pb.Trouble.SOURCE_SILENT}
_SCHEDULE_KINDS = {condition: pb.Trouble.Kind.Value(f"SCHEDULE_{condition.name}") for condition in Condition}


class Attention:
    """Lists one node's current problems (`troubles`), and logs their changes from a background task."""

    def __init__(
        self,
        name: str,
        *,
        log: TroubleLog,
        workers_grace_ms: int,
        catalog: Callable[[], Catalog],
        processors: Mapping[int, PartitionProcessor],
        stalled: Mapping[int, StalledInvocations],
        invokers: Mapping[int, Invoker],
        movers: Mapping[int, Mover],
        admission: Admission,
        endpoints: EndpointWatch,
        sources: Callable[[], Iterable[pb.SourceState]],
        blockages: Callable[[], Iterable[pb.Trouble]],
        of_node: Callable[[], list[pb.Trouble]],
    ) -> None:
        """``blockages`` returns the stuck limits and the deadlocks."""
        self._name = name
        self._log = log
        self.handover_ms = min(HANDOVER_MS_MAX, HANDOVER_GRACES * workers_grace_ms)
        """How long a replaced or a new version may lack workers before that is a trouble."""
        self._catalog = catalog
        self._processors = processors
        self._stalled = stalled
        self._invokers = invokers
        self._movers = movers
        self._admission = admission
        self._endpoints = endpoints
        self._sources = sources
        self._blockages = blockages
        self._of_node = of_node
        self._waiting_since_ms: dict[str, int] = {}  # By id of an unreachable deployment that invocations wait for.
        self._latest_since_ms: dict[str, int] = {}  # By id of a deployment that gets new invocations.
        self._task: asyncio.Task[None] | None = None

    def catalog_changed(self) -> None:
        latest = (service.deployment.id for service in self._catalog().services.values())
        self._latest_since_ms = {id: self._latest_since_ms.get(id, wall_clock_ms()) for id in latest}

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._watch())

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def troubles(self) -> list[pb.Trouble]:
        """Return the troubles of this node, of the partitions that it leads and of the endpoints that it calls."""
        found = [*self._handler_troubles(), *self._source_troubles(), *self._schedule_troubles()]
        found += (each for each in self._unreachable() if not self._is_part_of_release(each))
        found += self._paused_partitions()
        found += self._overloaded()
        found += self._stranded()
        found += self._missing_code()
        found += self._set_aside()
        found += self._dropped_starts()
        found += map(copy, self._blockages())
        for trouble in found:
            trouble.nodes.append(self._name)
            trouble.reason = trouble.reason[:REASON_CHARACTERS_MAX]
        return listed([*self._of_node(), *found], self._catalog())

    def in_use(self) -> Iterator[Deployment]:
        """Yield the deployments in use: the latest of each service, and those that invocations are waiting for."""
        catalog = self._catalog()
        latest = {service.deployment.id for service in catalog.services.values()}
        for deployment in catalog.deployments.values():
            if deployment.id in latest or self._waiting(deployment.address):
                yield deployment

    def _waiting(self, address: str) -> int:
        """Count the invocations that are waiting for the endpoint to become reachable."""
        reconnects = (each.reconnects for each in self._stalled.values())
        spilled = sum(each.length for each in self._queues_for(address))
        return spilled + sum(each.waiting(address) for each in reconnects if each is not None)

    def _queues_for(self, address: str) -> Iterator[QueueReading]:
        queues = (queue for invoker in self._invokers.values() for queue in invoker.unreachable_queues())
        return (each for each in queues if each.deployment and each.deployment.address == address)

    def _ready_times_ms(self, address: str) -> Iterator[int]:
        """Yield the stored times since which invocations wait for the endpoint. A retry can renew such a time."""
        yield from (each.oldest_ms for each in self._queues_for(address))
        for stalled in self._stalled.values():
            if stalled.reconnects is not None:
                yield from stalled.reconnects.ready_times_ms(address)

    def _unreachable(self) -> Iterator[pb.Trouble]:
        """Yield a trouble for each deployment in use whose endpoint does not respond."""
        before, self._waiting_since_ms = self._waiting_since_ms, {}
        for deployment in self.in_use():
            health = self._endpoints.health(deployment)
            if health.up is False:
                if waiting := self._waiting(deployment.address):
                    self._waiting_since_ms[deployment.id] = before.get(deployment.id) or min(
                        self._ready_times_ms(deployment.address)
                    )
                yield pb.Trouble(
                    kind=pb.Trouble.UNREACHABLE,
                    address=deployment.address,
                    deployment_id=deployment.id,
                    invocations=waiting,
                    waiting_since_ms=self._waiting_since_ms.get(deployment.id, 0),
                    since_ms=min(health.since_ms, deployment.use.vacant_since_ms or health.since_ms),
                    reason=health.failure,
                    circumstance=_circumstance_of(health),
                    is_latest=any(each.deployment.id == deployment.id for each in self._catalog().services.values()),
                )

    def _is_part_of_release(self, unreachable: pb.Trouble) -> bool:
        """A new worker reaches the nodes one after another, and a replaced version's invocations move anyway."""
        if version_at(unreachable.address) is None:
            return False
        if unreachable.is_latest:
            return not has_settled(unreachable, wall_clock_ms()) or self._awaits_first_worker(unreachable.deployment_id)
        return self._is_within_handover(unreachable.since_ms)

    def _awaits_first_worker(self, deployment_id: str) -> bool:
        """Return whether a version has just come into use at this node, and no worker of it has been here since."""
        deployment, since_ms = self._catalog().deployments[deployment_id], self._latest_since_ms.get(deployment_id, 0)
        has_had_worker = deployment.has_lost_workers or self._endpoints.health(deployment).lost_ms >= since_ms
        return not has_had_worker and self._is_within_handover(since_ms)

    def _is_within_handover(self, since_ms: int) -> bool:
        now_ms = wall_clock_ms()
        return now_ms - since_ms < self.handover_ms and not is_from_future(since_ms, now_ms)

    def _stranded(self) -> Iterable[pb.Trouble]:
        """Return a trouble for each version and handler, with the reason of the invocation that was found first."""
        found: dict[Origin, pb.Trouble] = {}
        for partition, mover in self._movers.items():
            for origin, stays in mover.stranded.items():
                if (deployment := self._catalog().deployments.get(origin.deployment_id)) is None:
                    continue
                invocation_id, stay = next(iter(stays.items()))
                trouble = found.setdefault(origin, pb.Trouble(kind=pb.Trouble.STRANDED, address=deployment.address))
                if not trouble.invocations or stay.since_ms < trouble.since_ms:
                    trouble.deployment_id, trouble.service, trouble.handler = origin
                    trouble.since_ms, trouble.reason = stay.since_ms, stay.reason
                    trouble.invocation_id = encode_invocation_id(invocation_id)
                    use = self._catalog().uses.get(origin.service)
                    trouble.is_latest = not deployment.has_lost_workers and bool(use and use.share_of(deployment.id))
                trouble.invocations += len(stays)
                if (processor := self._processors.get(partition)) is not None:
                    trouble.queued_behind += sum(_queued_behind(processor, each) for each in islice(stays, HOLDERS_MAX))
        return found.values()

    def _missing_code(self) -> Iterator[pb.Trouble]:
        """Yield a report for each partition and handler that is not deployed, if calls wait for it."""
        absence = cache(partial(absence_of, self._catalog()))  # The search for a similar name is slow.
        for stalled in self._stalled.values():
            for (service, handler), tally in stalled.missing.read().items():
                if reason := absence(service, handler):
                    yield pb.Trouble(
                        kind=pb.Trouble.STRANDED,
                        circumstance=pb.Trouble.NOT_DEPLOYED,
                        service=service,
                        handler=handler,
                        invocations=tally.calls,
                        queued_behind=tally.queued_behind,
                        invocation_id=encode_invocation_id(tally.first_id),
                        since_ms=tally.since_ms,
                        waiting_since_ms=tally.since_ms,
                        reason=reason,
                    )

    def _set_aside(self) -> Iterator[pb.Trouble]:
        """Yield a report for each partition and handler whose invocations wait for the correction of a message."""
        for partition, stalled in self._stalled.items():
            if (processor := self._processors.get(partition)) is None:
                continue
            for (service, handler), waiting in stalled.uncorrected.read(processor.awaited_by).items():
                invocation_id, noted = next(iter(waiting.items()))
                yield pb.Trouble(
                    kind=pb.Trouble.SET_ASIDE,
                    service=service,
                    handler=handler,
                    invocations=len(waiting),
                    invocation_id=encode_invocation_id(invocation_id),
                    since_ms=noted.at_ms,
                    reason=f"a mistyped {noted.kind}",
                )

    def _dropped_starts(self) -> Iterator[pb.Trouble]:
        """Yield a report for each partition and handler whose keys have dropped starts."""
        for stalled in self._stalled.values():
            for holder, count in stalled.dropped.read():
                yield pb.Trouble(
                    kind=pb.Trouble.DROPPED_START,
                    circumstance=_why_dropped(holder),
                    service=holder.target.service,
                    handler=holder.target.handler,
                    invocations=count,
                    invocation_id=encode_invocation_id(holder.id),
                    since_ms=holder.dropped_start_ms,
                    reason="" if holder.failure is None or holder.is_record else how_it_ended(holder),
                )

    def _paused_partitions(self) -> Iterator[pb.Trouble]:
        led = ((number, each.paused_since_ms) for number, each in self._processors.items() if each.is_leading)
        paused = {number: since_ms for number, since_ms in led if since_ms is not None}
        if paused:
            yield pb.Trouble(kind=pb.Trouble.CLUSTER_PAUSED, partitions=sorted(paused), since_ms=min(paused.values()))

    def _overloaded(self) -> Iterator[pb.Trouble]:
        for service, each in self._admission.overloaded():
            yield pb.Trouble(
                kind=pb.Trouble.OVERLOADED,
                service=service,
                since_ms=each.since_ms,
                reason=each.reason,
                circumstance=pb.Trouble.AT_QUOTA if each.is_at_quota else pb.Trouble.ORDINARY,
            )

    def _source_troubles(self) -> Iterator[pb.Trouble]:
        """Yield a trouble for each Kafka subscription or outbox table that is blocked or has no reader."""
        for source in self._sources():
            if kind := _SOURCE_KINDS.get(source.status):
                yield pb.Trouble(kind=kind, source=source.name, since_ms=source.since_ms, reason=source.problem)

    def _handler_troubles(self) -> Iterator[pb.Trouble]:
        """Yield a report for each partition, handler and cause of the invocations that are paused or keep failing."""
        for partition, stalled in self._stalled.items():
            for name, of_handler in stalled.handlers.items():
                for cause, ids in of_handler.by_cause.items():
                    if not cause.is_brief:
                        yield self._stall_trouble(partition, name, cause, ids)

    def _schedule_troubles(self) -> Iterator[pb.Trouble]:
        """Yield one trouble for each condition and handler, because a handler may have a schedule per customer."""
        for stalled in self._stalled.values():
            for condition, service, handler, count, report in stalled.schedules.summary(wall_clock_ms()):
                trouble = pb.Trouble(kind=_SCHEDULE_KINDS[condition], service=service, handler=handler)
                trouble.schedule, trouble.reason, trouble.schedules = report.schedule, report.reason, count
                yield trouble

    def _stall_trouble(
        self, partition: int, name: tuple[str, str], cause: StallCause, ids: dict[bytes, int]
    ) -> pb.Trouble:
        """``ids`` has the time at which each invocation stalled. The failure of the first is the reason."""
        invocation_id, since_ms = next(iter(ids.items()))
        processor, is_held = self._processors.get(partition), cause.is_paused and cause.code is None
        row = None if processor is None else processor.invocation(invocation_id)
        failure = "" if row is None or row.last_failure is None else row.last_failure.failure.message
        return pb.Trouble(
            kind=pb.Trouble.PAUSED if cause.is_paused else pb.Trouble.BACKING_OFF,
            circumstance=pb.Trouble.BY_OPERATOR if is_held else pb.Trouble.ORDINARY,
            service=name[0],
            handler=name[1],
            failure_code=cause.code,
            failed_step=cause.step,
            invocations=len(ids),
            invocation_id=encode_invocation_id(invocation_id),
            since_ms=since_ms,
            reason="an operator paused it" if is_held else failure,
        )

    # ------------------------------------------------------------ the log

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            try:
                self._probe()
                self._log.update(advise_in(copy(each), self._catalog().namespace_names) for each in self.troubles())
            except Exception:
                logger.exception("checking for problems that need attention failed")

    def _probe(self) -> None:
        """Probe the endpoints that are not known to be up, since they may not have been called for a while."""
        for deployment in self.in_use():
            if self._endpoints.health(deployment).up is not True:
                self._endpoints.probe(deployment)


def _queued_behind(processor: PartitionProcessor, holder: bytes) -> int:
    row = processor.invocation(holder)
    return 0 if row is None else queued_behind(processor.storage, row)


def _circumstance_of(unreachable: EndpointHealth) -> pb.Trouble.Circumstance.ValueType:
    if unreachable.has_old_workers:
        return pb.Trouble.OLD_WORKERS
    return pb.Trouble.WORKERS_DRAIN if unreachable.is_draining else pb.Trouble.ORDINARY


def _why_dropped(holder: Invocation) -> pb.Trouble.Circumstance.ValueType:
    if holder.unconsumed is not None:
        return pb.Trouble.LATE_EVENT if holder.unconsumed.kind is MessageKind.EVENT else pb.Trouble.OTHER_INPUT
    if holder.failure is None:
        return pb.Trouble.LATE_REPEAT
    return pb.Trouble.OF_WORKFLOW if holder.target.type is HandlerType.WORKFLOW_RUN else pb.Trouble.ORDINARY
