"""This node's copy of the catalog of deployments.

Partition 0 holds the authoritative catalog. A node with a replica of that partition follows the replica; any other node
polls the leader every second, as does one whose replica is held up by its disk. Either can lag briefly, which matters
only for a service that was just registered: a request that does not find its service waits until this node has caught
up.

After a start the copy is empty, or as old as the replica's last write-back. It is *loaded* once the leader of partition
0 has confirmed it, and until then the partitions that this node leads start no attempts and fire no timers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_cluster.core.routing.messages import Answer, Deployed, Deployments
from holdfast_cluster.core.routing.request import Request
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.routing.subscribers import Subscribers
from holdfast_log.types import LogError
from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION, CatalogRows
from holdfast_partition_processor.model.cluster.cluster_id import derive_cluster_id

POLL_SECONDS = 1.0
CONFIRM_SECONDS_MAX = 1.0
UNCONFIRMED_POLLS_MAX = 10
"""A node with a replica of partition 0 relies on it after this many intervals without a leader, so that the loss of
that partition does not stop the others."""

CaughtUp = Callable[[], None]


class CatalogCache:
    """Holds the latest catalog that this node knows, and notifies ``changed`` when it is replaced."""

    def __init__(self, router: Router, defaults: Settings, is_disk_healthy: Callable[[], bool] = lambda: True) -> None:
        self._defaults = defaults
        self.catalog = Catalog.of((), defaults)
        self.cluster_id = 0
        """0 until the catalog has had a deployment; see `model.cluster.cluster_id`."""
        self.format = 0
        """See `CatalogRows.format`. It is 0 until that is known."""
        self.index = -1
        """Index of the last entry of partition 0's log that the catalog reflects."""
        self.changed: Subscribers[[]] = Subscribers()
        self._router = router
        self._is_disk_healthy = is_disk_healthy
        self._pending: _CatalogRequest | None = None
        self._waiting: list[CaughtUp] = []  # These arrived after the pending poll was sent, so they need the next one.
        self._timer: asyncio.TimerHandle | None = None
        self._until_loaded: list[CaughtUp] | None = []  # None once the catalog is loaded.
        self._polls = 0
        router.refreshed.subscribe(self.load)

    def current(self) -> Catalog:
        return self.catalog

    @property
    def is_loaded(self) -> bool:
        return self._until_loaded is None

    def when_loaded(self, done: CaughtUp) -> None:
        """Call ``done`` once the catalog is loaded, or at once if it is."""
        if self._until_loaded is None:
            done()
        else:
            self._until_loaded.append(done)

    def load(self) -> None:
        """Have the catalog confirmed, if that is still needed and possible."""
        if self._until_loaded is not None and self._pending is None and self._router.is_led(CATALOG_PARTITION):
            self._ask()

    def _set_loaded(self) -> None:
        waiting, self._until_loaded = self._until_loaded, None
        for done in waiting or ():
            done()

    def update(self, index: int, rows: CatalogRows) -> None:
        """Replace the catalog with the ``rows`` as of entry ``index`` of partition 0, unless they are older."""
        if index > self.index:
            self.index, self.format = index, rows.format
            self.cluster_id = rows.cluster_id or derive_cluster_id(rows.deployments)
            self.catalog = Catalog.of(
                rows.deployments,
                self._defaults,
                overrides=rows.overrides,
                limits=rows.limits,
                version=index,
                namespaces=rows.namespaces,
                format=rows.format,
            )
            self.changed.notify()

    def poll(self) -> None:
        """Poll the leader now, unless this node has a replica of partition 0, whose log delivers the changes."""
        if not (self._router.hosts(CATALOG_PARTITION) and self._is_disk_healthy()) and self._pending is None:
            self._ask()

    def start(self) -> None:
        """Poll the leader of partition 0 periodically, whenever this node has no replica of it."""
        self.poll()
        self.load()
        self._polls += 1
        if self._polls > UNCONFIRMED_POLLS_MAX and self._router.hosts(CATALOG_PARTITION):
            self._set_loaded()
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self.start)

    def catch_up(self, done: CaughtUp) -> None:
        """Call ``done`` once the catalog holds everything that was registered before this call."""
        self._waiting.append(done)
        if self._pending is None:
            self._ask()

    async def confirm(self) -> bool:
        """Like `catch_up`, but return False if the leader of partition 0 does not send its catalog soon."""
        return self._router.is_led(CATALOG_PARTITION) and await self.ask_leader(CONFIRM_SECONDS_MAX)

    async def ask_leader(self, seconds_max: float) -> bool:
        """Like `confirm`, but wait so long, also for an election."""
        answered: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        request = _CatalogRequest(self._router, answered.set_result)
        request.question = Deployments(self.index)
        try:
            self._router.ask(request)
            await asyncio.wait((answered,), timeout=seconds_max)
        finally:
            request.withdraw()
        return answered.done() and self._accept(answered.result())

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

    def _accept(self, answer: Answer | None) -> bool:
        """Adopt the leader's catalog. Return False if the answer is a refusal."""
        if not isinstance(answer, Deployed):
            return False
        if answer.rows is not None:
            self.update(answer.index, answer.registered())
        self._set_loaded()
        return True

    def _answered(self, answer: Answer | None, waiting: list[CaughtUp]) -> None:
        self._pending = None
        self._accept(answer)
        for done in waiting:
            done()
        if self._waiting and self._pending is None:
            self._ask()


class _CatalogRequest(Request):
    """A request for the catalog, which is retried until a leader responds."""

    def __init__(self, router: Router, answered: Callable[[Answer | None], None]) -> None:
        super().__init__()
        self.partition = CATALOG_PARTITION
        self._router = router
        self._answered = answered

    def answered(self, answer: Answer) -> None:
        self._answered(answer)

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        if self._router.alone:
            self._answered(None)
        else:
            self._router.resend(self)
