"""Renders metrics in Prometheus's text format.

No Prometheus object is touched on the hot path: each component has plain counters, which `metrics_readings` collects
for each scrape. Rendering is slower than collecting, so `page` is called in a thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate

from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector, generate_latest, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.core import Metric as Family
from prometheus_client.exposition import CONTENT_TYPE_LATEST as CONTENT_TYPE

from holdfast_cluster.core.metrics.catalog import Kind, Metric, Reading
from holdfast_log.runtime.latency import BUCKETS_SECONDS, LatencyCounts

__all__ = ["CONTENT_TYPE", "merge_pages", "page", "serve"]

_BOUNDS = [*(str(bound) for bound in BUCKETS_SECONDS), "+Inf"]


def page(readings: Sequence[Reading], process: str | None = None) -> bytes:
    """Render the readings together with the process's own metrics. This may be called from any thread.

    ``process`` becomes a label of every sample that has no such label yet.
    """
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    GCCollector(registry=registry)
    registry.register(_ReadingsCollector(readings))
    return generate_latest(registry if process is None else _LabelledCollector(registry, process))


def merge_pages(pages: Iterable[bytes]) -> bytes:
    """Combine the pages of several processes. The format requires that each family appears once, in one piece."""
    families: dict[bytes, list[bytes]] = {}
    for text in pages:
        for family in (b"\n" + text.rstrip(b"\n")).split(b"\n# HELP ")[1:]:
            meaning, kind, *samples = family.split(b"\n")
            families.setdefault(kind, [b"# HELP " + meaning, kind]).extend(samples)
    return b"".join(line + b"\n" for lines in families.values() for line in lines)


class _LabelledCollector:
    """A prometheus_client Collector that adds the label ``process`` to the samples of a registry."""

    def __init__(self, registry: CollectorRegistry, process: str) -> None:
        self._registry = registry
        self._labels = {"process": process}

    def collect(self) -> Iterable[Family]:
        for family in self._registry.collect():
            family.samples = [sample._replace(labels=self._labels | sample.labels) for sample in family.samples]
            yield family


def serve(host: str, port: int, readings: Callable[[], Iterable[Reading]]) -> int:
    """Serve metrics at every path from a background thread, for a process that is not a node.

    Return the bound port; port 0 picks a free one. Raises OSError.
    """
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(_LiveCollector(readings))
    server, _ = start_http_server(port, host, registry)
    return int(server.server_port)


class _LiveCollector:
    """A prometheus_client Collector that takes new readings for each scrape."""

    def __init__(self, readings: Callable[[], Iterable[Reading]]) -> None:
        self._readings = readings

    def describe(self) -> Iterable[Family]:
        return ()

    def collect(self) -> Iterable[Family]:
        return _ReadingsCollector(self._readings()).collect()


class _ReadingsCollector:
    """A prometheus_client Collector for readings that were already taken."""

    def __init__(self, readings: Iterable[Reading]) -> None:
        self._readings = readings

    def describe(self) -> Iterable[Family]:
        return ()

    def collect(self) -> Iterable[Family]:
        families: dict[Metric, Family] = {}
        for reading in self._readings:
            family = families.get(reading.metric)
            if family is None:
                family = families[reading.metric] = _family(reading.metric)
            _add(family, reading)
        return families.values()


def _family(metric: Metric) -> Family:
    match metric.kind:
        case Kind.COUNTER:
            return CounterMetricFamily(metric.name, metric.meaning, labels=metric.labels)
        case Kind.GAUGE:
            return GaugeMetricFamily(metric.name, metric.meaning, labels=metric.labels)
        case Kind.HISTOGRAM:
            return HistogramMetricFamily(metric.name, metric.meaning, labels=metric.labels)


def _add(family: Family, reading: Reading) -> None:
    value = reading.value
    if isinstance(value, LatencyCounts):
        assert isinstance(family, HistogramMetricFamily), reading.metric.name
        buckets = list(zip(_BOUNDS, accumulate(value.counts), strict=True))
        family.add_metric(reading.labels, buckets=buckets, sum_value=value.sum_seconds)
    else:
        assert isinstance(family, CounterMetricFamily | GaugeMetricFamily), reading.metric.name
        family.add_metric(reading.labels, float(value))
