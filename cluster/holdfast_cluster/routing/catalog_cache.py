"""This node's copy of the catalog of deployments.

Partition 0 holds the authoritative catalog. A node with a replica of that partition follows the replica; any other node
polls the leader every second. Either can lag briefly, which matters only for a service that was just registered: a
request that does not find its service waits until this node has caught up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_cluster.routing.messages import Answer, Deployed, Deployments
from holdfast_cluster.routing.request import Request
from holdfast_cluster.routing.router import Router
from holdfast_log.types import LogError
from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION, CatalogRows

POLL_SECONDS = 1.0

CaughtUp = Callable[[], None]


class CatalogCache:
    """Holds the latest catalog that this node knows, and calls the `on_change` callbacks when it is replaced."""

    def __init__(self, router: Router, defaults: Settings) -> None:
        self.catalog = Catalog.of((), defaults)
        self.index = -1
        """Index of the last entry of partition 0's log that the catalog reflects."""
        self.on_change: list[Callable[[], None]] = []
        self._router = router
        self._pending: _CatalogRequest | None = None
        self._waiting: list[CaughtUp] = []  # These arrived after the pending poll was sent, so they need the next one.
        self._timer: asyncio.TimerHandle | None = None

    def update(self, index: int, rows: CatalogRows) -> None:
        """Replace the catalog with the ``rows`` as of entry ``index`` of partition 0, unless they are older."""
        if index > self.index:
            self.index = index
            self.catalog = Catalog.of(rows.deployments, self.catalog.defaults, rows.overrides, rows.limits, index)
            for changed in self.on_change:
                changed()

    def poll(self) -> None:
        """Poll the leader now, unless this node has a replica of partition 0, whose log delivers the changes."""
        if not self._router.hosts(CATALOG_PARTITION) and self._pending is None:
            self._ask()

    def start(self) -> None:
        """Poll the leader of partition 0 periodically, whenever this node has no replica of it."""
        self.poll()
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self.start)

    def catch_up(self, done: CaughtUp) -> None:
        """Call ``done`` once the catalog holds everything that was registered before this call."""
        self._waiting.append(done)
        if self._pending is None:
            self._ask()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._pending is not None:
            self._pending.withdraw()

    def _ask(self) -> None:
        """Request the catalog from the leader of partition 0, on behalf of all callers that are waiting now."""
        waiting, self._waiting = self._waiting, []
        self._pending = _CatalogRequest(self._router, lambda answer: self._answered(answer, waiting))
        self._pending.question = Deployments(self.index)
        self._router.ask(self._pending)

    def _answered(self, answer: Answer, waiting: list[CaughtUp]) -> None:
        self._pending = None
        if isinstance(answer, Deployed) and answer.rows is not None:
            self.update(answer.index, answer.registered())
        for done in waiting:
            done()
        if self._waiting and self._pending is None:
            self._ask()


class _CatalogRequest(Request):
    """A request for the catalog, which is retried until a leader responds."""

    def __init__(self, router: Router, answered: Callable[[Answer], None]) -> None:
        super().__init__()
        self.partition = CATALOG_PARTITION
        self._router = router
        self._answered = answered

    def answered(self, answer: Answer) -> None:
        self._answered(answer)

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        self._router.resend(self)
