"""The reachability of an endpoint, for operators."""

from __future__ import annotations

from holdfast_proto.system.wall_clock import wall_clock_ms


class EndpointHealth:
    """Whether an endpoint is reachable, since when, and why not, according to this node's connection attempts."""

    __slots__ = ("failure", "has_old_workers", "is_draining", "lost_ms", "since_ms", "up")

    def __init__(self) -> None:
        self.up: bool | None = None
        """None if no connection was attempted since the node started or the last session was lost."""
        self.since_ms = 0
        self.lost_ms = 0
        """When its last session broke; 0 if that has not happened."""
        self.failure = ""
        self.is_draining = False
        """While it is not up: whether it has workers, which are all shutting down."""
        self.has_old_workers = False
        """While it is not up: whether a worker was refused for its release. `failure` then says so."""

    def reached(self) -> None:
        if self.up is not True:
            self.up, self.since_ms, self.failure = True, wall_clock_ms(), ""

    def lost(self) -> None:
        """Record that the last session broke. The endpoint may be down, or may only have restarted."""
        self.up, self.since_ms = None, wall_clock_ms()
        self.lost_ms = self.since_ms

    def unreachable(self, why: str, *, is_draining: bool = False, has_old_workers: bool = False) -> None:
        if self.up is not False:
            # If a session was lost just before, the outage dates from that loss.
            self.up, self.since_ms = False, self.since_ms if self.up is None and self.since_ms else wall_clock_ms()
        self.failure, self.is_draining, self.has_old_workers = why, is_draining, has_old_workers
