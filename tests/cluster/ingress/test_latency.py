"""The number of latency histograms is bounded, however many handlers clients call."""

from __future__ import annotations

from holdfast_cluster.core.ingress.latency import HANDLERS_MAX, OTHER, IngressLatency


def test_handlers_beyond_the_limit_count_as_one() -> None:
    latency = IngressLatency()
    for number in range(HANDLERS_MAX + 50):
        latency.of("service", f"handler{number}").observe(0.001)
    assert len(latency.handlers) == HANDLERS_MAX + 1
    assert sum(latency.handlers[OTHER].counts) == 50
    assert latency.of("service", "handler0") is not latency.other
