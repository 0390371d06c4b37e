"""How long requests take, per handler: kept apart for so many of them, the rest counts as one.

A handler's counts are looked up when a client names it for the first time, not with each request.
"""

from __future__ import annotations

from holdfast_log.runtime.latency import LatencyCounts

HANDLERS_MAX = 200
"""Each makes a histogram of some twenty lines on the metrics page, and as many series in whatever keeps them."""
OTHER = ("other", "other")


class IngressLatency:
    def __init__(self) -> None:
        self.other = LatencyCounts()
        """Requests that name no handler, and handlers beyond the limit."""
        self.handlers: dict[tuple[str, str], LatencyCounts] = {OTHER: self.other}

    def of(self, service: str, handler: str) -> LatencyCounts:
        counts = self.handlers.get((service, handler))
        if counts is None:
            if len(self.handlers) > HANDLERS_MAX:
                return self.other
            counts = self.handlers[service, handler] = LatencyCounts()
        return counts
