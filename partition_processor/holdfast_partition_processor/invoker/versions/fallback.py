"""Decides when a new invocation *falls back* to the previous version of its service; see `catalog.previous_version`.

=========================================  ===========================================================
the version in use                         the previous version, if it has a worker and is not failing
=========================================  ===========================================================
is failing, see `version_health`           gets the invocations in its place
has no worker, soon after its release      likewise
has no room, soon after its release        may invite those that wait at its gate, see `app_capacity`
=========================================  ===========================================================

The first stored command pins the invocation as usual. Nothing records which version has written a key's state, so a
call with a key falls back only while that has no state. It holds the key's lock, so none can appear before it runs.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast_partition_processor.catalog.catalog import Catalog, ResolvedHandler, is_pinned
from holdfast_partition_processor.invoker.attempt.attempt_opening import needs_ramp
from holdfast_partition_processor.invoker.attempt.host import InvokerHost, Sessions
from holdfast_partition_processor.invoker.versions.version_health import VersionHealth
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.sessions.session import Session

OVERFLOW_MS = 15 * 60_000
"""How long after a release a lack of room counts. Without a limit, each peak would feed old workers that are kept for
their own invocations, and they would never drain."""


class Fallback:
    """The decisions for one partition. Methods that take ``previous`` expect a value of `Catalog.previous`."""

    def __init__(
        self, host: InvokerHost, sessions: Sessions, catalog: Callable[[], Catalog], health: VersionHealth
    ) -> None:
        self._host = host
        self._sessions = sessions
        self._catalog = catalog
        self._health = health

    def previous_of(self, row: Invocation) -> ResolvedHandler | None:
        """Return the previous version's handler if it may run this invocation.

        It may not if a version was chosen for the invocation or has run it, or if a checkpoint or a batch has written
        its input."""
        catalog, target = self._catalog(), row.target
        previous = catalog.previous.get((target.service, target.handler))
        if previous is None or row.deployment or row.commands > 1 or row.checkpoints or row.resets:
            return None
        if needs_ramp(row) or catalog.is_in_ramp(target, row.id) or (row.flow is not None and row.flow.is_batch):
            return None
        return None if target.key is not None and self._host.has_state(target.service, target.key) else previous

    def choose(self, previous: ResolvedHandler, inviter: Session | None) -> ResolvedHandler:
        """Return the handler at which an invocation begins now: ``previous``, or that of the version in use."""
        is_invited = inviter is not None and inviter in self._workers(previous) and self.takes_overflow(previous)
        chosen = previous if is_invited or self.takes_all(previous) else self._in_use(previous)
        self._health.began(chosen)
        if chosen is previous:
            self._health.fell_back(previous)
        return chosen

    def takes_all(self, previous: ResolvedHandler) -> bool:
        in_use = self._in_use(previous)
        has_workers = bool(self._workers(in_use))
        if self._health.is_failing(in_use, has_workers=has_workers):
            return self._is_healthy(previous)
        return not has_workers and self.takes_overflow(previous)

    def takes_overflow(self, previous: ResolvedHandler) -> bool:
        """Invocations of a pinned handler never leave their version, so they would keep its workers for longer."""
        in_use = self._in_use(previous)
        is_recent = self._host.now_ms() < in_use.deployment.created_at_ms + OVERFLOW_MS
        return is_recent and not (is_pinned(in_use) or is_pinned(previous)) and self._is_healthy(previous)

    def _in_use(self, previous: ResolvedHandler) -> ResolvedHandler:
        return self._catalog().resolve(previous.service.name, previous.handler.name)

    def _is_healthy(self, handler: ResolvedHandler) -> bool:
        return bool(self._workers(handler)) and not self._health.is_failing(handler, has_workers=True)

    def _workers(self, handler: ResolvedHandler) -> list[Session]:
        connected = self._sessions.connected(handler.deployment.address)[0]
        return [each for each in connected if not (each.peer_is_draining or each.is_stalled)]
