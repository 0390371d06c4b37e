"""Runs a source as a process until SIGTERM or Ctrl-C, and manages the readers of Kafka subscriptions.

A source starts an invocation for each Kafka record or outbox row. A subscription connects a topic (its ``source``) to a
handler (its ``sink``), and a `Plan` lists subscriptions with their Kafka clusters.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from holdfast_cluster.core.config.kafka_subscription import TOKEN_CALLBACK, Plan, Subscription
from holdfast_cluster.core.metrics.catalog import SOURCE_WAITS, Kind, Metric, Reading
from holdfast_cluster.core.metrics.metrics import serve
from holdfast_cluster.programs.event_loop import run_on_fastest_loop
from holdfast_cluster.programs.sources.progress import Progress, Reporter
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.platforms import on_stop_signals

if TYPE_CHECKING:
    from holdfast_cluster.programs.sources.kafka.reader import Cluster

logger = logging.getLogger(__name__)

STOP_SECONDS_MAX = 15.0
POLL_INTERVAL_SECONDS = 2.0
"""Interval at which the cluster's subscriptions are polled."""


class Source(Protocol):
    async def run(self) -> None:
        """Read until cancelled."""

    def readings(self) -> Iterable[Reading]: ...

    def progress(self) -> Iterable[Progress]:
        """Return the health of each subscription or table that is being read."""


class Client(Protocol):
    """The part of `ClusterClient` that the process itself uses."""

    async def report(self, request: pb.ReportSourcesRequest) -> None: ...

    async def close(self) -> None: ...


def main(start: Callable[[], tuple[Source, Client]], metrics: tuple[str, int] | None) -> None:
    """Run the source that ``start`` creates inside the event loop. Raise `OSError` if ``metrics`` can't be bound."""
    run_on_fastest_loop(_run(start, metrics))


async def _run(start: Callable[[], tuple[Source, Client]], metrics: tuple[str, int] | None) -> None:
    source, client = start()
    if metrics is not None:
        host, port = metrics
        logger.info("metrics are at http://%s:%d/metrics", host, serve(host, port, source.readings))
    reporter = Reporter(source.progress, client.report)
    running, reporting = asyncio.ensure_future(source.run()), asyncio.ensure_future(reporter.run())

    def stop() -> None:
        running.cancel()
        reporting.cancel()
        overdue = threading.Timer(STOP_SECONDS_MAX, _force_exit)
        overdue.daemon = True
        overdue.start()

    on_stop_signals(asyncio.get_running_loop(), stop)
    try:
        await asyncio.gather(running, reporting)
    except asyncio.CancelledError:
        # Only a requested stop is reported: after a crash the cluster must list the sources as silent.
        await reporter.report_stop()
        with suppress(asyncio.CancelledError):
            await running
        logger.info("stopped")
    finally:
        reporting.cancel()
        await client.close()


def _force_exit() -> None:
    """Exit although a library's thread still waits for a server. The cluster's deduplication makes this safe."""
    logger.warning("stopped without waiting for the source's server, which does not answer")
    logging.shutdown()
    os._exit(0)


class Subscriptions:
    """Runs one reader for each subscription in the file or in the cluster, whose list may change at any time."""

    def __init__(self, plan: Plan, fetch_plan: Callable[[], Awaitable[Plan]], cluster: Cluster) -> None:
        self._plan = plan
        self._fetch_plan = fetch_plan
        self._cluster = cluster
        self._planned: tuple[Subscription, ...] = ()  # those of the file and of the cluster
        self._orphans: dict[str, tuple[str, Progress]] = {}  # by id: sources whose Kafka cluster is not configured
        self._readers: dict[str, tuple[Subscription, Mapping[str, str], Source, asyncio.Task[None]]] = {}

    def readings(self) -> Iterator[Reading]:
        """Subscriptions of one topic have the same labels, so their counters are added and the highest gauge counts."""
        readings = [each for _, _, reader, _ in list(self._readers.values()) for each in reader.readings()]
        readings += [Reading(SOURCE_WAITS, 1, (source,)) for source, _ in list(self._orphans.values())]
        series: dict[tuple[Metric, tuple[str, ...]], list[float]] = {}
        for reading in readings:
            assert isinstance(reading.value, int | float), "sources have no histograms"
            series.setdefault((reading.metric, reading.labels), []).append(reading.value)
        for (metric, labels), values in series.items():
            yield Reading(metric, sum(values) if metric.kind is Kind.COUNTER else max(values), labels)

    def progress(self) -> Iterator[Progress]:
        for _, _, reader, _ in self._readers.values():
            yield from reader.progress()
        yield from (progress for _, progress in self._orphans.values())

    async def run(self) -> None:
        logged_idle = False
        try:
            while True:
                stored = await self._fetch_plan()
                if not (logged_idle or self._plan.subscriptions or stored.subscriptions):
                    logger.info("nothing to read yet: neither a file (--config) nor the cluster has a subscription")
                    logged_idle = True
                await self._reconcile(
                    {**stored.clusters, **self._plan.clusters}, (*self._plan.subscriptions, *stored.subscriptions)
                )
                await asyncio.sleep(POLL_INTERVAL_SECONDS)
        finally:
            for id in list(self._readers):
                await self._stop_reader(id)

    async def _reconcile(self, clusters: Mapping[str, Mapping[str, str]], desired: Iterable[Subscription]) -> None:
        from holdfast_cluster.programs.sources.kafka.reader import TopicReader

        by_id, orphans = {}, {}
        self._planned = tuple(desired)
        for item in self._planned:
            if item.cluster in clusters:
                by_id[item.id] = item, clusters[item.cluster]
            else:
                _, orphan = orphans[item.id] = self._orphans.get(item.id) or (item.source, Progress(item.name))
                orphan.standby = True  # another process may have the cluster in its file
                orphan.blocker.set(f"the cluster {item.cluster!r} is not configured")
        self._orphans = orphans
        for id, (subscription, properties, _, task) in list(self._readers.items()):
            if task.done():
                task.result()  # A crashed reader is a bug, and ends the process with its traceback.
            if by_id.get(id) != (subscription, properties):
                await self._stop_reader(id)
        for id, (subscription, properties) in by_id.items():
            if id not in self._readers:
                logger.info("reading %s into %s", subscription.source, subscription.sink)
                callback = self._token_callback(subscription)
                reader = TopicReader(subscription, properties, self._cluster, callback, lambda: self._planned)
                self._readers[id] = subscription, properties, reader, asyncio.ensure_future(reader.run())

    def _token_callback(self, subscription: Subscription) -> str:
        """Return the callback that the file names. One that the cluster has stored must not be imported."""
        options = subscription.options if subscription in self._plan.subscriptions else {}
        return {**self._plan.clusters.get(subscription.cluster, {}), **options}.get(TOKEN_CALLBACK, "")

    async def _stop_reader(self, id: str) -> None:
        subscription, _, _, task = self._readers.pop(id)
        task.cancel()
        await asyncio.wait([task])
        logger.info("stopped reading %s", subscription.source)
