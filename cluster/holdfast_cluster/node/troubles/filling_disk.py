"""Reports a volume that will be full within a day as a trouble; see `SpaceForecast`."""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_cluster.core.troubles.space_forecast import SAMPLE_SECONDS, SpaceForecast
from holdfast_cluster.node.fabric import SPACE_CHECK_SECONDS
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.space import SpaceReading
from holdfast_log.types import PUBLIC_LOG_FIRST
from holdfast_proto import admin_pb2 as pb

CHECKS_PER_SAMPLE = round(SAMPLE_SECONDS / SPACE_CHECK_SECONDS)


class FillingDisk:
    """Samples the log's periodic readings of the volume."""

    def __init__(self, log: LogNode) -> None:
        self._log = log
        self._forecast = SpaceForecast()
        self._checks = 0
        log.space.on_check = self._checked

    def _checked(self, reading: SpaceReading) -> None:
        self._checks += 1
        if self._checks % CHECKS_PER_SAMPLE == 0:
            # Old segments are given up before new work is refused, except for the records of public logs.
            kept = sum(self._log.wal.index(group).bytes for group in self._log.hosted if group >= PUBLIC_LOG_FIRST)
            self._forecast.add(reading.room_bytes + reading.old_segments_bytes - kept - reading.threshold_bytes)

    def find(self) -> Iterator[pb.Trouble]:
        seconds = self._forecast.seconds_left
        if seconds is not None and self._log.space.problem is None:
            left = f"{seconds / 3_600:.0f} hours" if seconds >= 2 * 3_600 else f"{max(2, seconds / 60):.0f} minutes"
            yield pb.Trouble(kind=pb.Trouble.DISK_FILLING, reason=f"at the present rate it is full in about {left}")
