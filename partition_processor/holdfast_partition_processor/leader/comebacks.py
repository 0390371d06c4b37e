"""Lets invocations go on as soon as the endpoint is back that they could not reach.

An invocation that fails is tried again after growing pauses, so one that waited through an outage would wait on for as
long again. Its pause is cut short here: its retry timer is fired before it is due. What an outage added to the pause is
forgotten, what failures of the handler itself added to it is not: else a handler that ends its process would do so
again at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import islice

from holdfast_log.types import NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError, ResolvedHandler
from holdfast_partition_processor.endpoints.endpoint_watch import EndpointWatch
from holdfast_partition_processor.invoker.attempt_failure import has_fixed_delay, interval_ms
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import TimerFired
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import TimerKind

WOKEN_AT_ONCE = 256
PAUSE_SECONDS = 0.01
"""Between so many and the next: an app that has just started is given its work bit by bit."""


class EndpointComebacks:
    """Of one partition, for one term."""

    def __init__(
        self,
        processor: PartitionProcessor,
        catalog: Callable[[], Catalog],
        endpoints: EndpointWatch,
    ) -> None:
        self._processor = processor
        self._catalog = catalog
        self._endpoints = endpoints
        self._cut_off: dict[str, dict[bytes, None]] = {}  # by address, in order
        self._closed = False

    def add(self, row: Invocation) -> None:
        """It backs off, and its endpoint was not there."""
        resolved = self._resolve(row)
        if resolved is None or has_fixed_delay(row):
            return
        address = resolved.deployment.address
        cut_off = self._cut_off.get(address)
        if cut_off is not None:
            cut_off[row.id] = None
            return
        self._cut_off[address] = {row.id: None}
        self._endpoints.when_up(resolved.deployment, partial(self._back, address))

    def drop(self, invocation_id: bytes) -> None:
        """It does not wait any more."""
        for cut_off in self._cut_off.values():
            cut_off.pop(invocation_id, None)

    def waiting(self, address: str) -> int:
        """How many go on when there is a session with that endpoint."""
        return len(self._cut_off.get(address, ()))

    def close(self) -> None:
        self._closed = True
        self._cut_off.clear()

    def _back(self, address: str) -> None:
        self._wake(self._cut_off.pop(address, {}))

    def _wake(self, cut_off: dict[bytes, None]) -> None:
        if self._closed:
            return
        now, later = self._processor.clock_ms(), asyncio.get_running_loop().call_later
        for invocation_id in list(islice(cut_off, WOKEN_AT_ONCE)):
            del cut_off[invocation_id]
            row = self._processor.invocation(invocation_id)
            if row is None or row.status is not Status.BACKING_OFF or has_fixed_delay(row):
                continue
            due = row.status_ms + self._own_pause_ms(row)
            if due <= now:
                self._fire(row)
            elif due < row.next_retry_ms:
                later((due - now) / 1000, self._fire, row)
        if cut_off:
            later(PAUSE_SECONDS, self._wake, cut_off)

    def _fire(self, row: Invocation) -> None:
        """If it still backs off after the same attempt, its timer has a row; else this means nothing."""
        if not self._closed:
            try:
                self._processor.submit(TimerFired(row.next_retry_ms, t.timer(TimerKind.RETRY, row.id, row.attempt)))
            except NotLeader:
                self.close()

    def _own_pause_ms(self, row: Invocation) -> int:
        """After as many failures as were not those of the outage."""
        failures, resolved = row.retry_count - row.unreached, self._resolve(row)
        return int(interval_ms(resolved.settings, failures - 1)) if failures > 0 and resolved is not None else 0

    def _resolve(self, row: Invocation) -> ResolvedHandler | None:
        """Where its next attempt goes; None when nobody has its handler."""
        catalog, target = self._catalog(), row.target
        try:
            if row.deployment:
                return catalog.resolve_at(row.deployment, target.service, target.handler)
            return catalog.resolve(target.service, target.handler)
        except CatalogError:
            return None
