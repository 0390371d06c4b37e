"""The checks of a job that resumes with `AUTO`, on the leader of a partition.

A check may take longer than a job's step, so it runs as a task, for which the repeated step waits again. Its result is
kept only in memory, since a stored item has no place for it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress

from holdfast_cluster.admin.invocations.resuming import target_to_check
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.move_checks import VERDICT_SECONDS_MAX, MoveChecks, Verdict
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import admin_pb2 as pb

WAIT_SECONDS_MAX = 2.0
"""How long one step waits for its checks. The job's runner then looks for a cancellation, and repeats the step."""
UNCLAIMED_SECONDS_MAX = 3 * VERDICT_SECONDS_MAX
"""After this time, a verdict is dropped: its job was cancelled, or another node leads the partition."""
RESULTS_MAX = 20_000
"""The latest results that a node remembers. Each has up to a thousand characters."""

_Item = tuple[str, bytes]
"""The ids of a job and of an invocation."""


class JobChecks:
    def __init__(self) -> None:
        self._unclaimed: dict[_Item, tuple[asyncio.Task[Verdict], asyncio.TimerHandle]] = {}
        self._results = OrderedDict[_Item, bytes]()

    async def verdicts(
        self, job_id: str, rows: Iterable[Invocation], catalog: Catalog, checks: MoveChecks
    ) -> dict[bytes, Verdict] | None:
        """Return the verdicts for those of the invocations that would move, or None while a check is running."""
        loop, tasks = asyncio.get_running_loop(), {}
        for row in rows:
            item, target = (job_id, row.id), None
            with suppress(Refused):  # The item's command records the refusal.
                target = target_to_check(catalog, row)
            if target is None:
                continue
            if item not in self._unclaimed:
                expiry = loop.call_later(UNCLAIMED_SECONDS_MAX, self._unclaimed.pop, item)
                self._unclaimed[item] = loop.create_task(checks.verdict(row, target)), expiry
            tasks[row.id] = self._unclaimed[item][0]
        if tasks and (await asyncio.wait(tasks.values(), timeout=WAIT_SECONDS_MAX))[1]:
            return None
        return {invocation_id: task.result() for invocation_id, task in tasks.items()}

    def record(self, job_id: str, invocation_id: bytes, check: pb.CodeCheck) -> None:
        """Remember the result for an item whose action was applied."""
        if (claimed := self._unclaimed.pop((job_id, invocation_id), None)) is not None:
            for each in claimed:
                each.cancel()
        self._results[job_id, invocation_id] = check.SerializeToString()
        if len(self._results) > RESULTS_MAX:
            self._results.popitem(last=False)

    def results(self, job_id: str, ids: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return a serialized ``CodeCheck`` for each of these items that this node remembers."""
        return {each: self._results[job_id, each] for each in ids if (job_id, each) in self._results}
