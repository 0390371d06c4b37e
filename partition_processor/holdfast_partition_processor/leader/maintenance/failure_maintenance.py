"""The background work of a partition's leader for failed work; see `machine.retention.kept_failures`.

**Rules.** It copies the catalog's `FailureRules` into the partition's log when they differ from those in the tables.

**A filling disk.** While the partition refuses new work for lack of space, it deletes a share of the kept failures, the
oldest first, and then waits for the next measurement of the volume.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from holdfast_log.types import LogError, NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.retention import kept_failures
from holdfast_partition_processor.model.operations.failed_work import DropFailures, FailureRules, SetFailureRules

RETRY_SECONDS = 0.5
"""How often rules are proposed again while the log refuses them, as it does until a rolling upgrade has ended."""
DROPPED_SHARE = 0.1
DROP_PAUSE_SECONDS = 3.0
"""The time between two rounds, in which the deletions are written back and the volume is measured again."""
SPARED_BYTES = 2 * 1024 * 1024
"""So much stays in each partition. It is not what has filled the disk, and may be all that operators have to go on."""


class FailureMaintenance:
    """For one term of a partition's leader."""

    def __init__(self, processor: PartitionProcessor, catalog: Callable[[], Catalog]) -> None:
        self._processor = processor
        self._catalog = catalog
        self._proposed: FailureRules | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._next_round: asyncio.Handle | None = None  # Set from the first shortage until space is no longer low.

    def catalog_changed(self) -> None:
        """Propose the catalog's rules at once, so that they precede the calls that arrive after the change."""
        if self._retry is not None:
            self._retry.cancel()
        rules = self._catalog().failure_rules()
        if rules == (self._proposed or kept_failures.rules(self._processor.storage)):
            return
        try:
            self._processor.submit(SetFailureRules(rules))
        except NotLeader:
            return  # The next leader proposes the rules when it starts.
        except LogError:
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self.catalog_changed)
        else:
            self._proposed = rules

    def space_is_short(self) -> None:
        """Start deleting, unless that is under way."""
        if self._next_round is None:
            self._next_round = asyncio.get_running_loop().call_soon(self._start_round)

    def _start_round(self) -> None:
        if not self._processor.is_space_low:
            self._next_round = None
            return
        total = kept_failures.total_bytes(self._processor.storage)
        self._drop(max(int(total * (1 - DROPPED_SHARE)), SPARED_BYTES), total_before=total + 1)

    def _drop(self, bytes_max: int, total_before: int) -> None:
        """Propose one deletion after another, until the rest fits or the last one has found nothing to delete."""
        total = kept_failures.total_bytes(self._processor.storage)
        if bytes_max < total < total_before:
            with suppress(LogError):  # The next round tries again.
                self._processor.submit(DropFailures(bytes_max), partial(self._drop, bytes_max, total))
                return
        self._next_round = asyncio.get_running_loop().call_later(DROP_PAUSE_SECONDS, self._start_round)

    def close(self) -> None:
        for handle in (self._retry, self._next_round):
            if handle is not None:
                handle.cancel()
