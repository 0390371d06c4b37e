"""Measures how long each handler's calls occupy a worker, so that a node can send short ones together.

The worker measures, because the time that a node sees is mostly that of the network, the log and the node's own load.
A call's time is the longest that it took to respond to a message, divided by the calls that this message advanced.
The time of a heavy call is neither divided nor averaged, so that short calls can't hide it.
"""

from __future__ import annotations

from dataclasses import dataclass
from time import monotonic

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import HEAVY_CALL_SECONDS

REPORT_SECONDS = 0.02
"""The shortest interval between two reports. They travel with the results, and need no message of their own."""


@dataclass(slots=True)
class Arrival:
    """When a message from the node arrived, and how many calls it advanced."""

    at: float
    calls: int = 1


class CallTimer:
    """The times of the calls that have ended in one session since its last report."""

    def __init__(self) -> None:
        self._seconds: dict[tuple[str, str], tuple[float, int]] = {}  # By service and handler: sum and count.
        self._report_at = 0.0

    def record(self, handler: tuple[str, str], seconds: float) -> None:
        total, calls = self._seconds.get(handler, (0.0, 0))
        if seconds >= HEAVY_CALL_SECONDS or total > HEAVY_CALL_SECONDS * calls:
            self._seconds[handler] = max(seconds, total / (calls or 1)), 1
        else:
            self._seconds[handler] = total + seconds, calls + 1

    def take_report(self) -> list[ep.CallTime] | None:
        """Return the mean time of each handler, or None if no report is due."""
        if not self._seconds or (now := monotonic()) < self._report_at:
            return None
        measured, self._seconds, self._report_at = self._seconds, {}, now + REPORT_SECONDS
        return [
            ep.CallTime(service=service, handler=handler, microseconds=int(1e6 * total / calls))
            for (service, handler), (total, calls) in measured.items()
        ]
