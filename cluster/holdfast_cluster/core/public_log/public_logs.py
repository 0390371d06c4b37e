"""The public logs that a node hosts, each backed by one Raft group of its log node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from holdfast_cluster.core.config.config import Config
from holdfast_log.node.log_node import LogNode
from holdfast_log.public.errors import LogNotLed, NotReady, UnknownLog
from holdfast_log.public.options import PublicLogOptions
from holdfast_log.public.public_log import PublicLog
from holdfast_log.public.reader import LogReader
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.files import Disk
from holdfast_log.types import public_log_group
from holdfast_partition_processor.model.cluster.release import DATED_RECORDS_FORMAT
from holdfast_proto.system.wall_clock import wall_clock_ms

RECENT_BYTES_MAX = 64 * 1024 * 1024
"""The caches of all public logs together. Readers get older records from the WAL."""


def public_log_options(config: Config) -> PublicLogOptions:
    recent_bytes = min(PublicLogOptions().recent_bytes, RECENT_BYTES_MAX // max(1, config.log.public_logs))
    return PublicLogOptions(record_bytes_max=config.log.record_max_bytes, recent_bytes=recent_bytes)


class PublicLogs:
    """The hosted ones among the cluster's ``count`` public logs. Create it before the log node starts."""

    def __init__(
        self,
        node: LogNode,
        count: int,
        options: PublicLogOptions,
        *,
        leader_elsewhere: Callable[[int], str | None] = lambda number: None,
        disk: Disk | None = None,
        clock_ms: Callable[[], int] = wall_clock_ms,
        is_upgraded: Callable[[], bool] | None = None,
    ) -> None:
        """``leader_elsewhere`` returns the desired leader of a log that this node does not host. ``is_upgraded``
        returns whether the upgrade is finished; a node for logs only has no such step."""
        self._clock_ms = clock_ms
        self._may_date = is_upgraded or self._began_with_this_release
        self.options = options
        self._node = node
        self._count = count
        self._leader_elsewhere = leader_elsewhere
        self._disk = disk or FileDisk()
        self._logs: dict[int, PublicLog] = {}
        self._wal_read_lock = asyncio.Lock()
        for number in range(count):
            if public_log_group(number) in node.hosted:
                self.host(number)

    def __iter__(self) -> Iterator[PublicLog]:
        """Iterate over the logs that this node hosts."""
        return iter(self._logs.values())

    def host(self, number: int) -> None:
        """Start serving a log whose group this node hosts."""
        group, call_soon = self._node.group(public_log_group(number)), asyncio.get_running_loop().call_soon
        log = self._logs[number] = PublicLog(
            number,
            group,
            self.options,
            disk=self._disk,
            call_soon=call_soon,
            clock_ms=self._clock_ms,
            may_date=self._may_date,
        )
        log.start()

    def _began_with_this_release(self) -> bool:
        """Return whether the logs hold nothing for which an operator could go back to the previous release."""
        if any(log.state.producers.is_dated for log in self):
            return True
        is_empty = all(log.readable and not log.state.next_offset for log in self)
        return is_empty and all(self._node.format_of(peer) >= DATED_RECORDS_FORMAT for peer in self._node.peers())

    def leave(self, number: int) -> None:
        """Stop serving a log that has moved to other nodes."""
        self._logs.pop(number).close()

    def get(self, number: int) -> PublicLog:
        """Return a log that this node hosts. Raises UnknownLog or LogNotLed."""
        if number >= self._count:
            raise UnknownLog(number, self._count)
        log = self._logs.get(number)
        if log is None:
            raise LogNotLed(number, self._leader_elsewhere(number))
        return log

    def readable(self, number: int) -> PublicLog:
        """Return a log whose first and next offsets are known. Raises UnknownLog, LogNotLed or NotReady."""
        log = self.get(number)
        if not log.readable:
            raise NotReady(f"this node is still reading log {number}")
        return log

    def reader(self, log: PublicLog, offset: int) -> LogReader:
        return LogReader(log, offset, self._wal_read_lock)

    def close(self) -> None:
        """Refuse new requests, and wake the readers that wait for records."""
        for log in self._logs.values():
            log.close()
