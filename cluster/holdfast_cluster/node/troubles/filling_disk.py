"""Reports a volume that will be full within a day as a trouble, and what fills it; see `SpaceForecast`."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from holdfast_cluster.core.troubles.space_forecast import SAMPLE_SECONDS, TRENDS, SpaceForecast
from holdfast_cluster.node.fabric import SPACE_CHECK_SECONDS
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.space import SpaceReading
from holdfast_log.types import PUBLIC_LOG_FIRST
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.chunked_table import chunks_of
from holdfast_partition_processor.tables.large_values import JOURNAL_VALUES
from holdfast_proto import admin_pb2 as pb

CHECKS_PER_SAMPLE = round(SAMPLE_SECONDS / SPACE_CHECK_SECONDS)
JOURNAL_SHARE_MIN = 0.2
"""While journals accumulate, even the shortest grow by more than this share of their invocations' rows."""
NAMED_SHARE_MIN = 0.25
"""Tables that explain less of the lost space are not named, because other files are filling the disk."""
_JOURNALS = (t.JOURNAL, chunks_of(t.JOURNAL), JOURNAL_VALUES, chunks_of(t.COMPLETED_COMMANDS), t.LOGS, t.EVENTS)
_ROWS = (t.INVOCATIONS, t.TIMERS, chunks_of(t.OUTPUT), t.ATTRIBUTES, t.RUN_COUNTS)
_EVENTS = (t.EVENTS_KEPT, t.EVENT_TOPICS, t.EVENT_PUBLICATIONS, t.EVENT_CURSORS, t.EVENT_RUNS)
_STATE = (t.STATE, t.LISTS, t.LIST_ITEMS, t.PROMISES)


class Sizes(NamedTuple):
    """The bytes of each kind of data, and the volume's room."""

    journals: int
    rows: int
    events: int
    state: int
    room: int


def growing(before: Sizes, now: Sizes) -> str:
    """Name the data that has grown most, and its retention; nothing if the tables don't explain the lost room."""
    journals, rows, events, state, room = (later - earlier for earlier, later in zip(before, now, strict=True))
    grown = {
        "events (the retention of each Event)": events,
        "state (workflow_completion_retention, or an object's ttl)": state,
    }
    if journals > JOURNAL_SHARE_MIN * rows:
        grown["journals (journal_retention)"] = journals + rows
    else:  # Rows that outlast their journals are those of keys.
        grown["keys and their results (idempotency_retention, workflow_completion_retention)"] = rows
    most = max(grown, key=grown.__getitem__)
    return most if grown[most] > max(NAMED_SHARE_MIN * -room, 0) else ""


class FillingDisk:
    """Samples the log's periodic readings of the volume."""

    def __init__(self, log: LogNode) -> None:
        self._log = log
        self._forecast = SpaceForecast()
        self._checks = 0
        self._sizes: deque[Sizes] = deque(maxlen=int(max(each.part_seconds for each in TRENDS) / SAMPLE_SECONDS) + 1)
        self.table_bytes: Callable[[], Counter[str]] = Counter
        """Returns the size of each table. A node with partitions sets it."""
        log.space.on_check = self._checked

    def _checked(self, reading: SpaceReading) -> None:
        self._checks += 1
        if self._checks % CHECKS_PER_SAMPLE == 0:
            # Old segments are given up before new work is refused, except for the records of public logs.
            kept = sum(self._log.wal.index(group).bytes for group in self._log.hosted if group >= PUBLIC_LOG_FIRST)
            room = reading.room_bytes + reading.old_segments_bytes - kept - reading.threshold_bytes
            self._forecast.add(room)
            sizes = self.table_bytes()
            kinds = (sum(sizes[table.name] for table in kind) for kind in (_JOURNALS, _ROWS, _EVENTS, _STATE))
            self._sizes.append(Sizes._make((*kinds, room)))

    def find(self) -> Iterator[pb.Trouble]:
        seconds = self._forecast.seconds_left
        if seconds is not None and self._log.space.problem is None:
            left = f"{seconds / 3_600:.0f} hours" if seconds >= 2 * 3_600 else f"{max(2, seconds / 60):.0f} minutes"
            reason = f"at the present rate it is full in about {left}"
            if cause := growing(self._sizes[-1 - self._forecast.part_samples], self._sizes[-1]):
                reason += f", mostly with {cause}"
            yield pb.Trouble(kind=pb.Trouble.DISK_FILLING, reason=reason)
