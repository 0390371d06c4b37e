"""Health checks and reconnection callbacks for endpoints of any transport."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.health import EndpointHealth
from holdfast_partition_processor.endpoints.http.client import Link
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints
from holdfast_partition_processor.endpoints.http.uri import is_arn
from holdfast_partition_processor.model.command import Deployment

RETRY_SECONDS = 0.1
"""Delay between probes. It is short because `Origin` adds its own back-off."""


class EndpointWatch:
    """Reports whether a deployment's endpoint is reachable, and calls back when it is."""

    def __init__(self, sessions: EndpointSessions, http: HttpEndpoints) -> None:
        self._sessions = sessions
        self._http = http
        self._probes: dict[str, _HttpProbe] = {}
        self._closed = False

    def health(self, deployment: Deployment) -> EndpointHealth:
        if deployment.http is None:
            return self._sessions.health(deployment.address)
        return self._probe(deployment).health

    def probe(self, deployment: Deployment) -> None:
        """Attempt a connection. `health` shows the outcome shortly afterwards."""
        if self._closed:
            return
        if deployment.http is None:
            self._sessions.probe(deployment.address)
        else:
            self._probe(deployment).probe_now()

    def when_up(self, deployment: Deployment, call: Callable[[], None]) -> None:
        """Call ``call`` once when the endpoint is reachable, and keep connecting until then."""
        if self._closed:
            return
        if deployment.http is None:
            self._sessions.when_up(deployment.address, call)
        else:
            self._probe(deployment).when_up(call)

    def close(self) -> None:
        """Stop probing. Call this before the connections are closed."""
        self._closed = True
        for probe in self._probes.values():
            probe.up_callbacks.clear()

    def _probe(self, deployment: Deployment) -> _HttpProbe:
        probe = self._probes.get(deployment.address)
        if probe is None:
            probe = self._probes[deployment.address] = _HttpProbe(self._http, deployment)
        probe.deployment = deployment  # The address may have been registered again, with other settings.
        return probe


class _HttpProbe:
    """A `client.LinkUser` that requests a connection only to test reachability."""

    def __init__(self, http: HttpEndpoints, deployment: Deployment) -> None:
        self.deployment = deployment
        self.health = EndpointHealth()
        self.up_callbacks: list[Callable[[], None]] = []
        self._http = http
        self._trying = False

    def probe_now(self) -> None:
        if not self._trying and not is_arn(self.deployment.address):  # A Lambda function has no connection to test.
            self._trying = True
            self._http.target(self.deployment).connect(self)

    def when_up(self, call: Callable[[], None]) -> None:
        self.up_callbacks.append(call)
        self.probe_now()

    def connected(self, link: Link) -> None:
        self._trying = False
        self.health.reached()
        up_callbacks, self.up_callbacks = self.up_callbacks, []
        for call in up_callbacks:
            call()

    def unreachable(self, message: str) -> None:
        self._trying = False
        self.health.unreachable(message)
        if self.up_callbacks:
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self.probe_now)
