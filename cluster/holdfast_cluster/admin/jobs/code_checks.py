"""The checks of a job that resumes with `AUTO`, on the leader of a partition.

A check may take longer than a job's step, so it runs as a task, for which the repeated step waits again. Its result is
kept only in memory, since a stored item has no place for it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import NamedTuple

from holdfast_cluster.admin.invocations.resuming import can_move, target_to_check
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.maintenance.move_checks import MoveChecks, Verdict
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.job import Job
from holdfast_proto import admin_pb2 as pb

WAIT_SECONDS_MAX = 0.5
"""How long one step waits for its checks. It then resumes the items that have a verdict, and is repeated."""
UNCLAIMED_SECONDS_MAX = 30.0
"""After this time without a step, a job's checks are dropped: it has ended, or other nodes lead its partitions."""
RESULTS_MAX = 20_000
"""The latest results that a node remembers. Each has up to a thousand characters."""

_Item = tuple[str, bytes]
"""The ids of a job and of an invocation."""


class _Check(NamedTuple):
    task: asyncio.Task[Verdict]
    cleanup: ExitStack
    """Cancels the task, and lets the invocation's retry timer fire again."""


class _RunningJob:
    def __init__(self, catalog: Catalog) -> None:
        self.checks: dict[bytes, _Check] = {}
        self.expiry: asyncio.TimerHandle | None = None
        self._first_catalog = catalog
        self._absent_since: dict[str, float] = {}

    def start(self, processor: PartitionProcessor, row: Invocation, catalog: Catalog, checks: MoveChecks) -> None:
        """Start the invocation's check, if it would move and has none."""
        if row.id in self.checks or (target := self._target(catalog, row)) is None:
            return
        task, cleanup = asyncio.create_task(checks.verdict_for_job(row, target, self._absent_since)), ExitStack()
        cleanup.enter_context(processor.holding_retry(row.id))
        cleanup.callback(task.cancel)
        self.checks[row.id] = _Check(task, cleanup)

    def _target(self, catalog: Catalog, row: Invocation) -> Deployment | None:
        """A version that loses its workers during the job remains the target, since the job may have stalled them."""
        with suppress(Refused):  # The present catalog then decides.
            first = target_to_check(self._first_catalog, row)
            if first is not None and first.id in catalog.deployments and catalog.deployments[first.id].has_lost_workers:
                latest = target_to_check(catalog, row)
                return first if latest is None or latest.newest_at_ms < first.newest_at_ms else latest
        with suppress(Refused):  # The item's command records the refusal.
            return target_to_check(catalog, row)
        return None


def _is_retried_since(row: Invocation, time_ms: int) -> bool:
    """Return whether a retry has begun while the item waited for its step. Its check follows that attempt."""
    is_retry = row.status is Status.INVOKED and row.retry_count > 0
    return is_retry and not row.pause_requested and row.status_ms >= time_ms


class JobChecks:
    def __init__(self) -> None:
        self._jobs: dict[str, _RunningJob] = {}
        self._results = OrderedDict[_Item, bytes]()

    async def verdicts(
        self, processor: PartitionProcessor, job: Job, rows: Iterable[Invocation], catalog: Catalog, checks: MoveChecks
    ) -> dict[bytes, Verdict | None]:
        """Return an entry for each of the invocations that would move. It is None until the check has ended."""
        running, tasks = self._jobs.setdefault(job.id, _RunningJob(catalog)), {}
        if running.expiry is not None:
            running.expiry.cancel()
        running.expiry = asyncio.get_running_loop().call_later(UNCLAIMED_SECONDS_MAX, self._drop, job.id)
        for row in rows:
            if can_move(row) or _is_retried_since(row, job.cutoffs_ms[processor.partition]):
                running.start(processor, row, catalog, checks)
            if row.id in running.checks:
                tasks[row.id] = running.checks[row.id].task
        if tasks:
            await asyncio.wait(tasks.values(), timeout=WAIT_SECONDS_MAX)
        return {each: task.result() if task.done() and not task.cancelled() else None for each, task in tasks.items()}

    def _drop(self, job_id: str) -> None:
        for check in self._jobs.pop(job_id).checks.values():
            check.cleanup.close()

    def record(self, job_id: str, invocation_id: bytes, check: pb.CodeCheck) -> None:
        """Remember the result for an item whose action was applied."""
        if job_id in self._jobs and (claimed := self._jobs[job_id].checks.pop(invocation_id, None)):
            claimed.cleanup.close()
        self._results[job_id, invocation_id] = check.SerializeToString()
        if len(self._results) > RESULTS_MAX:
            self._results.popitem(last=False)

    def results(self, job_id: str, ids: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return a serialized ``CodeCheck`` for each of these items that this node remembers."""
        return {each: self._results[job_id, each] for each in ids if (job_id, each) in self._results}
