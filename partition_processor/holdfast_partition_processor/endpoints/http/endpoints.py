"""HTTP endpoints: apps that use Holdfast's SDK or one of Restate's, on their own servers or on AWS Lambda.

The invoker uses `HttpEndpoints` like `EndpointSessions`: it requests a stream, and is called back when that is open.
Deployments at the same host and port share connections.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from functools import partial

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.endpoints.discovery import MANIFEST_BYTES_MAX
from holdfast_partition_processor.endpoints.http.aws_lambda import Aws
from holdfast_partition_processor.endpoints.http.client import (
    Connections,
    FetchedResponse,
    HttpOptions,
    LinkUser,
    Origin,
    Tls,
    fetch,
)
from holdfast_partition_processor.endpoints.http.manifest import ACCEPT
from holdfast_partition_processor.endpoints.http.release_check import ReleaseCheck
from holdfast_partition_processor.endpoints.http.request_identity import RequestIdentity
from holdfast_partition_processor.endpoints.http.stream import (
    HttpStream,
    HttpUser,
    LargeFrames,
    key_field,
)
from holdfast_partition_processor.endpoints.http.uri import Uri, is_arn, parse_arn, parse_uri
from holdfast_partition_processor.endpoints.sdk_release import is_old_sdk
from holdfast_partition_processor.model.command import Deployment, HttpEndpoint
from holdfast_proto.features import http_binding
from holdfast_proto.http2 import Settings
from holdfast_proto.tls import client_context

INVOCATION_TYPE = "application/vnd.restate.invocation.v{}"
LINGER_SECONDS = 5.0
"""A response that outlives its attempt is reset after one to two of these intervals."""
ATTEMPT_MEMORY_BYTES = 512 * 1024
"""Most unprocessed bytes that an endpoint may have sent for one attempt."""
FRAME_MEMORY_BYTES = 256 * 1024 * 1024
"""Memory that all attempts share for frames that exceed their own allowance."""
CONNECTION_WINDOW_BYTES = 16 * 1024 * 1024
RELEASE_CHECK_SECONDS_MAX = 30.0
"""How long an app may take to send its manifest to a `ReleaseCheck`. That includes a cold start."""


class HttpEnvironment(msgspec.Struct, frozen=True):
    """The settings that all HTTP endpoints of a node share. ``cluster`` is the name that is sent to them."""

    cluster: str = "holdfast"
    identity: RequestIdentity | None = None
    tls: Tls = client_context
    options: HttpOptions = HttpOptions()
    attempt_memory_bytes: int = ATTEMPT_MEMORY_BYTES
    frame_memory_bytes: int = FRAME_MEMORY_BYTES
    log_level: int = 0  # Handlers' log lines are stored from this level on; 0 means none.


class HttpTarget:
    """The `stream.Target` of one deployment."""

    def __init__(self, owner: HttpEndpoints, deployment: Deployment, http: HttpEndpoint) -> None:
        self.deployment = deployment
        self.name = deployment.address
        self.bidirectional = http.bidirectional
        self.native = http.native
        self.large_frames = owner.large_frames
        self._identity = owner.environment.identity
        self._connections, self._prefix = owner.place(deployment.address, http)
        self.release_check: ReleaseCheck | None = None
        if http.native and is_old_sdk(deployment.sdk):
            discover = partial(self._discover, owner, self._connections, http)
            self._connections = self.release_check = ReleaseCheck(deployment.address, self._connections, discover)
        self._common = common_fields(owner.environment.cluster, http.headers)
        self._shared = list(self._common)  # by the requests of all attempts
        if http.native:
            mode = http_binding.BIDIRECTIONAL if http.bidirectional else http_binding.REQUEST_RESPONSE
            log_level = b"%d" % owner.environment.log_level
            self._shared += [(http_binding.MODE_HEADER, mode), (http_binding.LOG_LEVEL_HEADER, log_level)]
        self._heads: dict[tuple[str, str, int], tuple[bytes, list[tuple[bytes, bytes]]]] = {}
        self.dequeued = owner.dequeued
        self.linger = owner.linger
        self.ended = owner.ended

    async def _discover(self, owner: HttpEndpoints, connections: Connections, http: HttpEndpoint) -> FetchedResponse:
        path, fields = f"{self._prefix}/discover".encode(), owner.discovery_fields(http)
        return await fetch(
            connections, b"GET", path, fields, timeout_s=RELEASE_CHECK_SECONDS_MAX, body_bytes_max=MANIFEST_BYTES_MAX
        )

    def connect(self, user: LinkUser) -> None:
        self._connections.connect(user)

    def withdraw(self, user: LinkUser) -> None:
        self._connections.withdraw(user)

    def head(self, service: str, handler: str, key: str, version: int) -> tuple[bytes, list[tuple[bytes, bytes]]]:
        head = self._heads.get((service, handler, version))
        if head is None:
            kind = http_binding.INVOCATION_TYPE if self.native else INVOCATION_TYPE.format(version).encode()
            common = [(b"content-type", kind), (b"accept", kind), *self._shared]
            path = f"{self._prefix}/invoke/{service}/{handler}".encode()
            head = self._heads[service, handler, version] = path, common
        path, fields = head
        if key:
            fields = [*fields, key_field(key)]
        if self._identity is not None:
            fields = [*fields, *self._identity.fields(f"/invoke/{service}/{handler}", key)]
        return path, fields

    def threads_head(self) -> tuple[bytes, list[tuple[bytes, bytes]]]:
        fields = [(b"content-type", http_binding.INVOCATION_TYPE), *self._common]
        if self._identity is not None:
            fields += self._identity.fields(http_binding.THREADS_PATH, "")
        return f"{self._prefix}{http_binding.THREADS_PATH}".encode(), fields


class HttpEndpoints:
    """Opens a stream per attempt at HTTP endpoints, and owns their connection pools."""

    def __init__(self, environment: HttpEnvironment | None = None, rng: random.Random | None = None) -> None:
        self.environment = environment or HttpEnvironment()
        window = self.environment.attempt_memory_bytes
        # Credit is returned in halves of the window, so a frame of up to half the window always arrives whole.
        self.large_frames = LargeFrames(self.environment.frame_memory_bytes, window // 2)
        self._settings = Settings(
            stream_window_bytes=window, connection_window_bytes=max(CONNECTION_WINDOW_BYTES, 2 * window)
        )
        self._rng = rng or random.Random()
        self._loop = asyncio.get_running_loop()
        self._origins: dict[tuple[str, str, int, bool], Origin] = {}
        self._targets: dict[str, HttpTarget] = {}
        self._opening: dict[HttpUser, HttpStream] = {}
        self._lingering: set[HttpStream] = set()
        self._sweeper: asyncio.TimerHandle | None = None
        self._aws = Aws(lambda uri: self.origin(uri, http_1=True))
        self._closed = False

    def open(self, deployment: Deployment, user: HttpUser) -> None:
        """Request a stream. ``user.opened`` or ``user.lost`` is called, possibly before this returns."""
        assert not self._closed, "attempts end before their connections are closed"
        target = self.target(deployment)
        stream = self._opening[user] = HttpStream(target, user)
        target.connect(stream)

    def target(self, deployment: Deployment) -> HttpTarget:
        target = self._targets.get(deployment.id)
        if target is None or target.deployment is not deployment:
            assert deployment.http is not None, "other deployments use sessions"
            target = self._targets[deployment.id] = HttpTarget(self, deployment, deployment.http)
        return target

    def withdraw(self, deployment: Deployment, user: HttpUser) -> None:
        """Cancel the queued request of ``user``."""
        stream = self._opening.pop(user, None)
        if stream is not None:
            stream.reset(0, "")

    def dequeued(self, user: HttpUser) -> None:
        """Record that ``user`` is no longer waiting for a connection."""
        self._opening.pop(user, None)

    def place(self, address: str, http: HttpEndpoint) -> tuple[Connections, str]:
        """Return the connections for an address, and its path prefix. Raises MalformedAddress."""
        if is_arn(address):
            return self._aws.function(parse_arn(address), http.assume_role, http.compression), ""
        uri = parse_uri(address)
        return self.origin(uri, http.http_1), uri.prefix

    def discovery_fields(self, http: HttpEndpoint) -> list[tuple[bytes, bytes]]:
        """Return the headers of a request for an app's manifest."""
        fields = [(b"accept", ACCEPT), *common_fields(self.environment.cluster, http.headers)]
        identity = self.environment.identity
        return fields if identity is None else [*fields, *identity.fields("/discover")]

    def origin(self, uri: Uri, http_1: bool) -> Origin:
        place = uri.scheme, uri.host, uri.port, http_1
        found = self._origins.get(place)
        if found is None:
            options, tls = replace(self.environment.options, settings=self._settings), self.environment.tls
            found = self._origins[place] = Origin(uri, http_1, options, tls, self._rng)
        return found

    async def close(self) -> None:
        self._closed = True
        if self._sweeper is not None:
            self._sweeper.cancel()
        for target in self._targets.values():
            if target.release_check is not None:
                target.release_check.close()
        for origin in self._origins.values():
            origin.close("this node is stopping")

    # ------------------------------------------------------------ responses that outlive their attempt

    def linger(self, stream: HttpStream) -> None:
        self._lingering.add(stream)
        if self._sweeper is None and not self._closed:
            self._sweeper = self._loop.call_later(LINGER_SECONDS, self._sweep, frozenset())

    def ended(self, stream: HttpStream) -> None:
        self._lingering.discard(stream)

    def _sweep(self, before: frozenset[HttpStream]) -> None:
        for stream in self._lingering & before:
            stream.reset(0, "")
        self._lingering -= before
        self._sweeper = None
        if self._lingering and not self._closed:
            self._sweeper = self._loop.call_later(LINGER_SECONDS, self._sweep, frozenset(self._lingering))


def common_fields(cluster: str, headers: Iterable[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    """Return the headers that every request to a deployment carries."""
    named = (b"x-restate-cluster-name", cluster.encode())
    return [named, *((name.lower().encode(), value.encode()) for name, value in headers)]
