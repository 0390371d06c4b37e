"""Decides when a node requests chunks of the snapshots that it downloads from one peer.

All groups share the connection, so they share one window. It follows the link's speed: a fast link stays full, and on
a narrow one little is queued in front of heartbeats and entries. The download that lacks the least goes first, which
restores a partition's redundancy soonest, and loses only one partial file if leaders change.

A connection delivers in order for as long as it lasts, so a late chunk is no lost chunk. Requests are repeated after a
reconnection or a dropped message. A timeout covers only what nobody reports, such as a chunk that the peer has dropped.
"""

from __future__ import annotations

from collections import deque

from holdfast_log.node.snapshot_files import SnapshotFetch

WINDOW_CHUNKS_MIN = 2
"""Chunks that may always be requested and not yet written, so that the link is busy while one is written."""

WINDOW_CHUNKS_MAX = 32
"""Bounds the memory that a slow disk costs. It fills 2 Gbit/s at a round trip of 30 ms."""

QUEUE_TICKS = 6
"""The window grows by the chunks that have arrived within this time, which is thus about how long one is queued."""

TIMEOUT_TICKS = 100
"""The first timeout. It doubles each time, so that even the slowest link carries only a few chunks twice."""


class SnapshotWindow:
    def __init__(self) -> None:
        self.fetches: dict[int, SnapshotFetch] = {}
        """The downloads from this peer, by group."""
        self._arrivals = deque([0], maxlen=QUEUE_TICKS)  # The chunks of each recent tick.
        self._waited_ticks = 0
        self._timeout_ticks = TIMEOUT_TICKS

    def fill(self) -> None:
        """Request as many chunks as the window allows."""
        fetches = sorted(self.fetches.values(), key=lambda fetch: fetch.missing_bytes)
        room = min(WINDOW_CHUNKS_MAX, WINDOW_CHUNKS_MIN + sum(self._arrivals))
        room -= sum(fetch.pending_chunks for fetch in fetches)
        for fetch in fetches:
            while room > 0 and fetch.ask_next():
                room -= 1

    def chunk_arrived(self) -> None:
        self._arrivals[-1] += 1
        self._waited_ticks = 0

    def ask_again(self) -> None:
        """Repeat the unanswered requests."""
        self._waited_ticks = 0
        for fetch in self.fetches.values():
            fetch.forget_requests()
        self.fill()

    def tick(self) -> bool:
        """Advance by one tick, and return whether the timeout has passed. Time spent on local writes does not count."""
        self._arrivals.append(0)
        if any(fetch.awaits_chunk for fetch in self.fetches.values()):
            self._waited_ticks += 1
        if self._waited_ticks < self._timeout_ticks:
            return False
        self._timeout_ticks *= 2
        return True
