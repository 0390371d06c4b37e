"""Reads and changes the rows of jobs, on the leader of partition 0."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from holdfast_cluster.admin.commands import submit_commands
from holdfast_cluster.admin.node_requests import AdminNode
from holdfast_cluster.routing.admin_error import NotFound, NotPartitionLeader, Refused, ResourceExhausted, Unavailable
from holdfast_log.types import NotLeader
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.job import JOB_ID_BYTES_MAX, Job, JobState, PutJob

ACTIVE_MAX = 32
"""Jobs that have not ended. They take turns, so more would only slow each other down."""


class JobStore:
    """All methods raise AdminError, and NotPartitionLeader unless this node leads partition 0."""

    def __init__(self, node: AdminNode, on_created: Callable[[], None]) -> None:
        self._node = node
        self._on_created = on_created
        self._lock = asyncio.Lock()

    @property
    def processor(self) -> PartitionProcessor:
        processor = self._node.processors.get(CATALOG_PARTITION)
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

    def listed_ids(self, job_id: str) -> bytes:
        """Return the ids from which a job that is selecting starts, 24 bytes each."""
        return self.processor.storage.get(t.JOB_IDS, b"", job_id.encode()) or b""

    async def create(self, job: Job, ids: bytes) -> Job:
        """Store a new job, or return the one that the same request has created before."""
        async with self._lock:
            if (earlier := self.processor.storage.get(t.JOBS, b"", job.id.encode())) is not None:
                if earlier.fingerprint != job.fingerprint:
                    raise Refused(f"the idempotency key was used for {job.id}, with a different request")
                return earlier
            if sum(not each.state.has_ended for each in self.newest_first()) >= ACTIVE_MAX:
                raise ResourceExhausted(f"{ACTIVE_MAX} jobs are running, the limit; wait for one, or cancel one")
            # The callback also comes if the wait is cut short, for example because the client has disconnected.
            await self._put(job, ids, self._on_created)
            return job

    async def cancel(self, job_id: str, caller: str) -> Job:
        """Ask a job to stop. Repeating this changes nothing."""

        def cancelled(job: Job) -> Job:
            if job.cancelled_by:
                return job
            if job.state.has_ended:
                raise Refused(f"{job.id} has already ended")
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
