"""Reads and changes the rows of jobs, on the leader of partition 0."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

from holdfast_cluster.admin.commands import submit_commands
from holdfast_cluster.core.routing.admin_error import (
    NotFound,
    NotPartitionLeader,
    Refused,
    ResourceExhausted,
    Unavailable,
)
from holdfast_cluster.core.routing.subscribers import Subscribers
from holdfast_log.types import NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.machine.namespaces.deletion import being_deleted
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.operations.job import JOB_ID_BYTES_MAX, Job, JobState, PutJob

ACTIVE_MAX = 32
"""Unfinished jobs of one token in one namespace. They take turns, so more would only slow each other down."""
NAMESPACE_ACTIVE_MAX = 128
"""Unfinished jobs of a namespace without a quota. Tokens that are limited to services may have half of them."""


class JobStore:
    """All methods raise AdminError, and NotPartitionLeader unless this node leads partition 0."""

    def __init__(self, processors: Mapping[int, PartitionProcessor], catalog: Callable[[], Catalog]) -> None:
        self._processors = processors
        self._catalog = catalog
        self.created: Subscribers[[]] = Subscribers()
        self._lock = asyncio.Lock()

    @property
    def processor(self) -> PartitionProcessor:
        processor = self._processors.get(CATALOG_PARTITION)
        if processor is None or not processor.is_leading:
            raise NotPartitionLeader(NotLeader(CATALOG_PARTITION, None))
        return processor

    def get(self, job_id: str) -> Job:
        key = job_id.encode()
        job = self.processor.storage.get(t.JOBS, b"", key) if 0 < len(key) <= JOB_ID_BYTES_MAX else None
        if job is None:
            raise unknown_job(job_id)
        return job

    def newest_first(self) -> list[Job]:
        jobs = [job for _, job in self.processor.storage.scan(t.JOBS, b"")]
        return sorted(jobs, key=lambda job: job.created_ms, reverse=True)

    def active(self) -> list[Job]:
        return [job for job in self.newest_first() if not job.state.has_ended]

    def listed_ids(self, job_id: str) -> bytes:
        """Return the ids from which a job that is selecting starts, 24 bytes each."""
        return self.processor.storage.get(t.JOB_IDS, b"", job_id.encode()) or b""

    async def create(self, job: Job, ids: bytes, by_administrator: bool) -> Job:
        """Store a new job, or return the one that the same request has created before."""
        async with self._lock:
            if (earlier := self.processor.storage.get(t.JOBS, b"", job.id.encode())) is not None:
                if earlier.fingerprint != job.fingerprint:
                    raise Refused(f"the idempotency key was used for {job.id}, with a different request")
                return earlier
            deletions = {each.deleted_namespace: each for each in self.active() if each.deleted_namespace}
            if job.deleted_namespace in deletions:
                return deletions[job.deleted_namespace]
            if job.namespace in deletions:
                raise Refused(being_deleted(job.namespace))
            if not job.deleted_namespace:
                self._check_slots(job, by_administrator)
            # The callback also comes if the wait is cut short, for example because the client has disconnected.
            await self._put(job, ids, self.created.notify)
            return job

    def _check_slots(self, job: Job, by_administrator: bool) -> None:
        """Raise ResourceExhausted if there is no room for a job. The jobs of others never hold up an administrator."""
        others = [each for each in self.active() if each.namespace == job.namespace and not each.deleted_namespace]
        limits = [("this token", sum(each.creator == job.creator for each in others), ACTIVE_MAX)]
        quota = self._catalog().namespace(job.namespace).quotas.jobs
        if not by_administrator:
            limits.append(("this namespace", len(others), quota or NAMESPACE_ACTIVE_MAX))
        if job.services is not None:
            limited = sum(each.services is not None for each in others)
            limits.append(("tokens that are limited to services", limited, NAMESPACE_ACTIVE_MAX // 2))
        for owner, count, limit in limits:
            if count >= limit:
                raise ResourceExhausted(f"{count} jobs are running, the limit for {owner}; wait for one, or cancel one")

    async def cancel(self, job_id: str, caller: str) -> Job:
        """Ask a job to stop. Repeating this changes nothing."""

        def cancelled(job: Job) -> Job:
            if job.cancelled_by:
                return job
            if job.state.has_ended:
                raise Refused(f"{job.id} has already ended")
            if job.deleted_namespace:
                raise Refused(f"{job.id} can't be cancelled, because a namespace that is partly deleted can't be used")
            return replace(job, state=JobState.CANCELLING, cancelled_by=caller)

        return await self.update(job_id, cancelled)

    async def update(self, job_id: str, change: Callable[[Job], Job]) -> Job:
        """Store ``change(job)`` unless it equals the job, and return it."""
        async with self._lock:
            stored = self.get(job_id)
            if (changed := change(stored)) != stored:
                changed = replace(changed, version=stored.version + 1)
                await self._put(changed)
            return changed

    async def _put(self, job: Job, ids: bytes = b"", applied: Callable[[], None] | None = None) -> None:
        [reply] = await submit_commands(self.processor, [partial(PutJob, job, ids)], applied=applied)
        if reply.outcome is not Outcome.DONE:  # An earlier command whose wait had ended was applied meanwhile.
            raise Unavailable(f"{job.id} was changed at the same time; try again")


def unknown_job(job_id: str) -> NotFound:
    return NotFound(f"there is no job {job_id[:80]!r}; it may have been deleted after its retention")
