"""Keeps a runner for each unfinished job, and deletes old jobs, while this node leads partition 0."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from holdfast_cluster.admin.jobs.parts import JobParts, Submit
from holdfast_cluster.admin.jobs.runner import RETRY_SECONDS, JobRunner
from holdfast_cluster.admin.jobs.store import JobStore
from holdfast_cluster.admin.namespaces.deletion import NamespaceDeletion
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.core.routing.admin_error import AdminError, NotPartitionLeader
from holdfast_partition_processor.leader.maintenance.pace import Pace
from holdfast_partition_processor.model.operations.job import DeleteJob, Job

logger = logging.getLogger(__name__)

ENDED_MAX = 500
"""Ended jobs that are kept. Beyond this, the oldest are deleted before their retention ends."""
CHECK_SECONDS_MAX = 60.0
"""Longest time between two searches for jobs whose retention has ended."""


class JobSupervisor:
    def __init__(self, node: NodeCore, store: JobStore, parts: JobParts, retention_ms: int) -> None:
        self._node = node
        self._store = store
        self._parts = parts
        self._retention_ms = retention_ms
        self._pace = Pace(node.has_calls)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The task that runs or deletes each job."""
        self._timer: asyncio.Handle | None = None
        self._closed = False
        store.created.subscribe(self.wake)

    def wake(self) -> None:
        """Look at the jobs soon. Call this when the leadership may have changed."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if self._closed else asyncio.get_running_loop().call_soon(self._check)

    async def close(self) -> None:
        self._closed = True
        self.wake()
        for task in (tasks := list(self._tasks.values())):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _check(self) -> None:
        try:
            jobs, now_ms = self._store.newest_first(), self._store.processor.clock_ms()
        except NotPartitionLeader:
            for task in self._tasks.values():
                task.cancel()
            return
        ended = 0
        for job in jobs:
            ended += job.state.has_ended
            if not job.state.has_ended:
                self._start(job, self._run)
            elif ended > ENDED_MAX or job.ended_ms + self._retention_ms <= now_ms:
                self._start(job, self._delete)
        if jobs:
            seconds = min(CHECK_SECONDS_MAX, self._retention_ms / 1_000)
            self._timer = asyncio.get_running_loop().call_later(seconds, self._check)

    def _start(self, job: Job, work: Callable[[Job], Coroutine[Any, Any, None]]) -> None:
        if job.id not in self._tasks:
            self._tasks[job.id] = task = asyncio.get_running_loop().create_task(self._guarded(job, work))
            task.add_done_callback(partial(self._ended, job.id))

    def _ended(self, job_id: str, _: asyncio.Task[None]) -> None:
        del self._tasks[job_id]
        self.wake()

    async def _guarded(self, job: Job, work: Callable[[Job], Coroutine[Any, Any, None]]) -> None:
        """Do the work for a job. After an error, wait before the next check starts it again."""
        try:
            await work(job)
        except AdminError as error:
            logger.debug("%s is interrupted: %s", job.id, error.message)
            await asyncio.sleep(RETRY_SECONDS)
        except Exception:
            logger.exception("%s failed, and will be retried", job.id)
            await asyncio.sleep(CHECK_SECONDS_MAX)

    async def _run(self, job: Job) -> None:
        pace = self._pace.share(job.namespace).share(job.creator)
        if job.deleted_namespace:
            await NamespaceDeletion(job, self._node, self._store, pace, self._delete).run()
        else:
            await JobRunner(job, self._store, self._parts, pace).run()

    async def _delete(self, job: Job) -> None:
        """Delete a job in partition 0 last, because its row there is what leads to the others."""
        for partition in reversed(range(len(job.cutoffs_ms))):
            while (await self._parts.step_in_turn(self._pace, partition, Submit(DeleteJob(job.id)))).next is not None:
                continue
