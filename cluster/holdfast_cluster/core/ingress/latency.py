"""Request latency per handler. Handlers beyond a limit share one histogram.

A handler's histogram is looked up when the handler is resolved, not for each request.
"""

from __future__ import annotations

from holdfast_log.runtime.latency import LatencyCounts

HANDLERS_MAX = 200
"""Maximum number of separate histograms. Each adds about twenty series to the metrics page."""
OTHER = ("other", "other")


class IngressLatency:
    """The latency histograms of a node's ingress, by service and handler."""

    def __init__(self) -> None:
        self.other = LatencyCounts()
        """Histogram for requests that name no handler, and for handlers beyond the limit."""
        self.handlers: dict[tuple[str, str], LatencyCounts] = {OTHER: self.other}

    def of(self, service: str, handler: str) -> LatencyCounts:
        counts = self.handlers.get((service, handler))
        if counts is None:
            if len(self.handlers) > HANDLERS_MAX:
                return self.other
            counts = self.handlers[service, handler] = LatencyCounts()
        return counts
