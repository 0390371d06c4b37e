"""Lets a worker's frames gather into larger messages while its node is behind with reading.

grpcio hands a node one message for each read, so a backlog of small messages never becomes a batch, and each of them
costs a log entry and part of a sync. The backlog is therefore kept in the worker, where it becomes one message::

    worker: ReadWindow ── messages ──▶ ReadCounter: the node that has received the call, even if it only relays it
                       ◀── SessionFlush.messages_read ──

A fixed delay would also slow down the calls of a node that keeps up. This module does no IO.
"""

from __future__ import annotations

from collections import deque
from functools import lru_cache
from math import inf

from holdfast_proto import endpoint_pb2 as ep

UNREAD_MAX = 2
"""With two, the node finds the next message waiting while its report of the previous one travels."""
HOLD_SECONDS_MAX = 0.05
"""The longest wait of a frame. If the worker crashes meanwhile, the steps whose results it holds run again."""
TRAVEL_ROUND_TRIPS = 2
"""A message is unread, and not merely on its way, if its report is missing after this many of the session's shortest
round trips. The second one allows for jitter, and leaves the node enough to read until the next message arrives.
"""
FAR_BEHIND_ROUND_TRIPS = 4
"""After a report that has taken this many, the distance hardly matters, and messages count as unread at once."""
TRACKED_MAX = 4_096
"""The most messages whose times a worker keeps. It bounds memory if a node stops reporting."""
EXTENDED_BYTES_MAX = 64 * 1024
"""A larger message of the node carries no report, since appending one copies the message."""


class ReadWindow:
    """The worker's end: it tracks the unread messages. It is never full before the node's first report."""

    def __init__(self) -> None:
        self._unreported = 0
        self._sent_at: deque[float] = deque(maxlen=TRACKED_MAX)  # The times of the newest unreported messages.
        self._round_trip_seconds = inf  # The shortest time from a message to its report.
        self._is_far_behind = False  # Whether the node was at its latest report.

    def on_sent(self, now: float) -> None:
        """Record a message that is not empty."""
        self._unreported += 1
        self._sent_at.append(now)

    def on_report(self, count: int, now: float) -> None:
        self._is_far_behind = self._has_waited(FAR_BEHIND_ROUND_TRIPS, now)
        self._unreported = max(0, self._unreported - count)
        while len(self._sent_at) > self._unreported:
            self._round_trip_seconds = min(self._round_trip_seconds, now - self._sent_at.popleft())

    def is_full(self, now: float) -> bool:
        return self._has_waited(0 if self._is_far_behind else TRAVEL_ROUND_TRIPS, now)

    def _has_waited(self, round_trips: int, now: float) -> bool:
        """Return whether `UNREAD_MAX` messages have been unreported for that long."""
        if len(self._sent_at) < UNREAD_MAX:
            return False
        return now >= self._sent_at[UNREAD_MAX - 1] + round_trips * self._round_trip_seconds


class ReadCounter:
    """The node's end: it counts the messages that were read, and adds the reports to those that are written."""

    def __init__(self) -> None:
        self._unreported = 0
        self._has_greeted = False  # A relay may read messages before it has the hello, which must be written first.

    def on_read(self, message: bytes) -> None:
        if message:
            self._unreported += 1

    @property
    def is_report_due(self) -> bool:
        """Whether the worker may be waiting for a report, which then needs a message even if there are no frames."""
        return self._unreported >= UNREAD_MAX and self._has_greeted

    def with_report(self, message: bytes | None) -> bytes | None:
        """Return what to write in place of the session's next message, or None if there is nothing."""
        if message is None:
            return self._take_report() if self.is_report_due else None
        self._has_greeted = True
        if self._unreported and len(message) <= EXTENDED_BYTES_MAX:
            return message + self._take_report()  # Protobuf merges joined messages, so a relay parses nothing.
        return message

    def _take_report(self) -> bytes:
        count, self._unreported = self._unreported, 0
        return _encode_report(count)


@lru_cache(maxsize=16)
def _encode_report(count: int) -> bytes:
    return ep.SessionFlush(messages_read=count).SerializeToString()
