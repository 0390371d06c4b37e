"""Finds the reasons why a node's disk or public logs take no writes or can't spare another node, as troubles."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator

from holdfast_log.node.log_node import LogNode
from holdfast_log.public.public_log import PublicLog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_proto import admin_pb2 as pb

STALLED_SECONDS = 5.0
"""A public log is stalled if its leader has committed nothing for this long, although entries wait."""


class WriteTroubles:
    """It samples the logs when it is asked, so that appends pay nothing. A stall therefore takes two probes to show."""

    def __init__(self, log: LogNode, logs: Iterable[PublicLog], processors: Iterable[PartitionProcessor] = ()) -> None:
        """``logs`` and ``processors`` yield those that the node hosts at the time."""
        self._log = log
        self._logs = logs
        self._processors = processors
        self._waiting: dict[int, tuple[int, float]] = {}  # by log with waiting entries: its commit index, since when

    def find(self, *, with_logs: bool = True) -> Iterator[pb.Trouble]:
        if (lack := self._log.space.problem) is not None:
            yield pb.Trouble(kind=pb.Trouble.DISK_FULL, reason=lack)
        for processor in self._processors:
            if processor.tables_full is not None:
                yield pb.Trouble(kind=pb.Trouble.DISK_FULL, reason=processor.tables_full)
        for problem in self._log_problems() if with_logs else ():
            yield pb.Trouble(kind=pb.Trouble.LOG_UNAVAILABLE, reason=problem)

    def _log_problems(self) -> Iterator[str]:
        now, before, self._waiting = time.monotonic(), self._waiting, {}
        for log in self._logs:
            group = log.group
            if not log.serves and log.leader is None:
                yield f"log {log.number} has no leader"
            elif not group.recovered:
                yield f"log {log.number} can't rely on this node's vote yet"
            elif group.is_leader and group.last_index > group.commit_index:
                index, since = before.get(log.number, (None, now))
                since = since if index == group.commit_index else now
                self._waiting[log.number] = group.commit_index, since
                if now - since >= STALLED_SECONDS:
                    yield f"log {log.number} has committed nothing for {now - since:.0f} s, although appends wait"
