"""Decides whether the app of a call is *absent*, so that the call waits in the tables instead of being retried.

An app is absent only while this node has found it unreachable, and will notice its return. A Lambda function has no
connection to watch, and an app that declines requests is reachable, so their calls back off with timers.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.catalog.journal_shape import same_shape_successor
from holdfast_partition_processor.endpoints.health import EndpointHealth
from holdfast_partition_processor.endpoints.http.uri import is_arn
from holdfast_partition_processor.invoker.attempt.attempt_opening import handler_of
from holdfast_partition_processor.invoker.attempt.host import Sessions
from holdfast_partition_processor.invoker.versions.fallback import Fallback
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto.features.workers import version_at


class Endpoints(Protocol):
    """The operations of `EndpointWatch` that an invoker needs."""

    def health(self, deployment: Deployment) -> EndpointHealth:
        """Return what this node has last found out about the deployment's endpoint."""

    def when_up(self, deployment: Deployment, call: Callable[[], None]) -> None:
        """Call ``call`` once when the endpoint is reachable, and keep connecting until then."""


class Destination(NamedTuple):
    """Where an invocation's next attempt would go."""

    deployment: Deployment | None = None
    """None if the catalog lacks the handler, in which case the attempt fails."""
    is_up: bool | None = True
    """None until this node has tried to reach it."""
    is_expected: bool = False
    """Whether it is not up, but its processes may still be reconnecting."""
    successor: str = ""
    """While it is absent: a deployment with the same journal shape, to which the invocation may move."""


class Absence:
    """The decisions for one partition. Without ``endpoints``, no app is ever absent."""

    def __init__(
        self, endpoints: Endpoints | None, sessions: Sessions, catalog: Callable[[], Catalog], fallback: Fallback
    ) -> None:
        self._endpoints = endpoints
        self._sessions = sessions
        self._catalog = catalog
        self._fallback = fallback
        self._watched: set[str] = set()

    def destination(self, row: Invocation, *, follows_loss: bool) -> Destination:
        catalog = self._catalog()
        try:
            handler = handler_of(row, catalog)
        except CatalogError:
            return Destination()
        deployment, previous = handler.deployment, self._fallback.previous_of(row)
        if previous is not None and not follows_loss and self._fallback.takes_all(previous):
            return Destination(previous.deployment)
        if self._endpoints is None or is_arn(deployment.address) or (is_up := self._endpoints.health(deployment).up):
            return Destination(deployment)
        connected, is_expected = self._connected(deployment)
        if follows_loss and (connected or (previous is not None and self._connected(previous.deployment)[0])):
            return Destination(deployment)  # A draining worker, or one of the previous version, may have its steps.
        successor = same_shape_successor(catalog, handler) if is_up is False and row.deployment else None
        return Destination(deployment, is_up, is_expected, successor or "")

    def is_absent(self, row: Invocation, *, follows_loss: bool) -> bool:
        return self.destination(row, follows_loss=follows_loss).is_up is False

    def lacks_worker(self, row: Invocation) -> bool:
        """Return whether an attempt of the invocation has found no worker, and its version still has none."""
        if row.status is not Status.BACKING_OFF or not row.unreached:
            return False
        found = self.destination(row, follows_loss=False)
        return not found.is_up and found.deployment is not None and version_at(found.deployment.address) is not None

    def reason_for(self, row: Invocation) -> str:
        """Return why the app of a spilled call is absent now, or nothing. The call has only stored its first reason."""
        found = self.destination(row, follows_loss=row.may_have_detached_steps)
        if self._endpoints is None or found.deployment is None or found.is_up is not False:
            return ""
        return self._endpoints.health(found.deployment).failure

    def watch(self, deployment: Deployment, call: Callable[[], None]) -> None:
        """Call ``call`` when an app that is not up may have returned, unless that app is watched already."""
        assert self._endpoints is not None, "otherwise every app is up"
        if deployment.address not in self._watched:
            self._watched.add(deployment.address)
            self._endpoints.when_up(deployment, partial(self._on_up, deployment.address, call))

    def _on_up(self, address: str, call: Callable[[], None]) -> None:
        self._watched.discard(address)
        call()

    def _connected(self, deployment: Deployment) -> tuple[bool, bool]:
        """Return whether the app has a session, and whether others are about to connect."""
        if deployment.http is not None:
            return False, False
        sessions, is_expected = self._sessions.connected(deployment.address)
        return bool(sessions), is_expected
