"""Drives the job that deletes a namespace, on the leader of partition 0.

::

    close all partitions ─▶ delete its jobs ─▶ sweep, and wait for the outboxes ─▶ reopen, partition 0 last
                                                 ▲___ until nothing is found ___│

Every step may be repeated, so after an error or a change of leader the job starts from the beginning.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from holdfast_cluster.admin.jobs.runner import PAUSED, REPORT_SECONDS, RETRY_SECONDS
from holdfast_cluster.admin.jobs.store import JobStore
from holdfast_cluster.admin.namespaces.steps import (
    NamespaceSteps,
    ReadOutbox,
    Step,
    StepResult,
    Submit,
    Sweep,
)
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_partition_processor.leader.maintenance.pace import Pace
from holdfast_partition_processor.model.operations.job import Job, JobProgress, JobState
from holdfast_partition_processor.model.operations.namespace import (
    CloseNamespace,
    Content,
    ReopenNamespace,
)

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.05


class NamespaceDeletion:
    def __init__(
        self, job: Job, node: NodeCore, store: JobStore, pace: Pace, delete_job: Callable[[Job], Awaitable[None]]
    ) -> None:
        self._job = job
        self._namespace = job.deleted_namespace
        self._node = node
        self._steps = NamespaceSteps(node)
        self._store = store
        self._pace = pace
        self._delete_job = delete_job
        self._partitions = range(node.router.partitions)
        self._deleted = dict.fromkeys(self._partitions, 0)
        self._report_at = 0.0  # By the loop's time.

    async def run(self) -> None:
        """Run the job to its end. Raises AdminError; a new runner then continues."""
        for partition in self._partitions:
            await self._step(partition, Submit(CloseNamespace(self._job.id, self._namespace)))
        await self._node.spread_catalog()
        await self._delete_jobs()
        while await self._round():
            continue
        for partition in reversed(self._partitions):
            await self._step(partition, Submit(ReopenNamespace(self._job.id, self._namespace)))
        await self._node.spread_catalog()
        await self._report(state=JobState.COMPLETED, problem="", ended_ms=self._store.processor.clock_ms())
        logger.info("%s has deleted the namespace %s", self._job.id, self._namespace)

    async def _delete_jobs(self) -> None:
        def cancelled(job: Job) -> Job:
            return (
                job if job.state.has_ended else replace(job, state=JobState.CANCELLING, cancelled_by=self._job.creator)
            )

        while jobs := [job for job in self._store.newest_first() if job.namespace == self._namespace]:
            for job in jobs:
                if (await self._store.update(job.id, cancelled)).state.has_ended:
                    await self._delete_job(job)
            await asyncio.sleep(POLL_SECONDS)

    async def _round(self) -> int:
        """Sweep all tables once, and return how much was found."""
        found = 0
        for content in Content:
            for partition in self._partitions:
                start: bytes | None = b""
                while start is not None:
                    result = await self._step(partition, Sweep(self._namespace, content, start, self._job.id))
                    start, found = result.next, found + result.found
        # A call that a node with an old catalog accepts, or that is on its way, must arrive while it is refused.
        await self._node.spread_catalog()
        latest = [(await self._step(partition, ReadOutbox())).sent for partition in self._partitions]
        for partition, sent in enumerate(latest):
            while (await self._step(partition, ReadOutbox())).delivered < sent:  # noqa: ASYNC110 - on another node
                await asyncio.sleep(POLL_SECONDS)
        return found

    async def _step(self, partition: int, step: Step) -> StepResult:
        """Carry out a step, and repeat it until it succeeds."""
        while isinstance(answer := await self._attempt(partition, step), str):
            await self._report(problem=answer)
            await asyncio.sleep(RETRY_SECONDS)
        self._deleted[partition] = max(self._deleted[partition], answer.deleted)
        if asyncio.get_running_loop().time() >= self._report_at:
            await self._report(problem="")
        return answer

    async def _attempt(self, partition: int, step: Step) -> StepResult | str:
        """Return the step's result, or why it has to be repeated."""
        if (self._store.processor.paused_since_ms or 0) > self._job.created_ms:
            return PAUSED
        try:
            return await self._steps.step_in_turn(self._pace, partition, step)
        except AdminError as error:
            return error.message

    async def _report(self, **changes: Any) -> None:
        self._report_at = asyncio.get_running_loop().time() + REPORT_SECONDS
        done = max(sum(self._deleted.values()), self._job.progress.done)
        await self._store.update(self._job.id, lambda job: replace(job, progress=JobProgress(done, done), **changes))
