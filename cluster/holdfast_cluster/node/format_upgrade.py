"""Records the newest log format in every partition as soon as all nodes of the cluster can read it.

A node learns which format a peer reads only when that peer connects. A partition whose tables have recorded the format
no longer depends on this, so a majority can use every feature after a restart while another node is down. Any command
records the format; this module covers the partitions that receive none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from holdfast_partition_processor.leader.processor import PartitionProcessor

RETRY_SECONDS = 0.5
"""Interval between checks while a node runs an earlier release or has not connected."""


class FormatUpgrade:
    """Retries recording the newest format in the partitions that this node leads, until all have it."""

    def __init__(self, processors: Mapping[int, PartitionProcessor]) -> None:
        self._processors = processors
        self._timer: asyncio.Handle | None = None

    def leadership_changed(self) -> None:
        self.close()
        self._timer = asyncio.get_running_loop().call_soon(self._upgrade)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _upgrade(self) -> None:
        upgraded = [processor.record_newest_format() for processor in self._processors.values() if processor.is_leading]
        self._timer = None if all(upgraded) else asyncio.get_running_loop().call_later(RETRY_SECONDS, self._upgrade)
