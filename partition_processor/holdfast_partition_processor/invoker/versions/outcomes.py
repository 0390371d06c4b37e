"""Records how each handler's latest invocations have fared on this node, for each version and for each worker.

Workers decide from these records whether they are ready; `outcome_reports` sends them. Unlike `version_health`, this
counts terminal errors, and covers handlers that can't fall back. Stopping a rollout is safe where sending a call to
older code is not.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from holdfast_partition_processor.catalog.catalog import Catalog, ResolvedHandler
from holdfast_proto.features.workers import FAILED_MIN, STREAK_MAX
from holdfast_proto.sessions.session import Session


@dataclass(slots=True)
class Streak:
    """A handler's last success, and its failures since then. Times are those of the event loop."""

    succeeded_at: float | None = None
    failed_at: dict[bytes, float] = field(default_factory=dict)  # By invocation id; the latest `FAILED_MIN`.
    failure_times: tuple[float, ...] = ()  # Of a worker's latest failures, with repeated ones. A success leaves them.

    @property
    def is_failing(self) -> bool:
        return bool(self.failure_times) and (self.succeeded_at is None or self.succeeded_at < self.failure_times[-1])


Streaks = defaultdict[tuple[str, str], Streak]
"""By service and handler."""


class Outcomes:
    """All partitions that the node leads share this object."""

    def __init__(self) -> None:
        self.of_versions: dict[str, Streaks] = {}
        """By deployment id."""
        self.of_workers: WeakKeyDictionary[Session, Streaks] = WeakKeyDictionary()
        self._latest: tuple[ResolvedHandler, Session | None] | None = None
        """The last change, if it was a success in this turn of the event loop. A flush brings many of the same."""

    def succeeded(self, handler: ResolvedHandler, worker: Session | None, catalog: Callable[[], Catalog]) -> None:
        """Record that an attempt has returned a result, or has suspended without a failed step."""
        latest = self._latest
        if latest is not None and latest[0] is handler and latest[1] is worker:
            return
        loop = asyncio.get_running_loop()
        if latest is None:
            loop.call_soon(self._forget_latest)
        self._latest, now = (handler, worker), loop.time()
        for streak in self._streaks(handler, worker, catalog):
            streak.succeeded_at = now
            streak.failed_at.clear()

    def _forget_latest(self) -> None:
        self._latest = None

    def failed(
        self,
        handler: ResolvedHandler,
        worker: Session | None,
        invocation_id: bytes,
        catalog: Callable[[], Catalog],
        *,
        is_repeated: bool = False,
    ) -> None:
        """Record a failure. An invocation that goes on failing while others succeed says nothing about the code."""
        self._forget_latest()
        for streak in self._streaks(handler, worker, catalog):
            if is_repeated and streak.succeeded_at is not None:
                continue
            streak.failed_at.setdefault(invocation_id, asyncio.get_running_loop().time())
            if len(streak.failed_at) > FAILED_MIN:
                del streak.failed_at[next(iter(streak.failed_at))]

    def count_for_worker(self, handler: ResolvedHandler, worker: Session, catalog: Callable[[], Catalog]) -> None:
        """Add a failure to the streak that operators see. It has no effect on readiness."""
        _, streak = self._streaks(handler, worker, catalog)
        streak.failure_times = (*streak.failure_times, asyncio.get_running_loop().time())[-STREAK_MAX:]

    def recovered(
        self, handler: ResolvedHandler, worker: Session | None, invocation_id: bytes, catalog: Callable[[], Catalog]
    ) -> None:
        """Record that an invocation has got past its failure. It may run for hours before it succeeds."""
        for streak in self._streaks(handler, worker, catalog):
            streak.failed_at.pop(invocation_id, None)

    def forget(self, deployment_id: str) -> None:
        self._forget_latest()
        self.of_versions.pop(deployment_id, None)

    def _streaks(
        self, handler: ResolvedHandler, worker: Session | None, catalog: Callable[[], Catalog]
    ) -> tuple[Streak, ...]:
        """Return the handler's streak in its version, and in the worker if its session is still up."""
        key = handler.service.name, handler.handler.name
        if (of_version := self.of_versions.get(handler.deployment.id)) is None:
            registered = catalog().deployments
            self.of_versions = {id: each for id, each in self.of_versions.items() if id in registered}
            of_version = self.of_versions[handler.deployment.id] = defaultdict(Streak)
        if worker is None:
            return (of_version[key],)
        if (of_worker := self.of_workers.get(worker)) is None:
            of_worker = self.of_workers[worker] = defaultdict(Streak)
        return of_version[key], of_worker[key]
