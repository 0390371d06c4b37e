"""The handler of the admin port: probes and metrics, with the REST interface for all other paths.

::

    GET /health   200 while the process is alive and its disk works; otherwise it should be restarted
    GET /ready    200 if it can serve every partition, has disk space, and its public logs take appends; otherwise the
                  body explains why. With ?for=routing only the first counts: disks and logs tend to fail on all nodes
                  at once, and a load balancer would then cut off reads, workers and operators too
    GET /metrics  Prometheus text
    GET /version
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, NotRequired, Protocol, TypedDict
from urllib.parse import parse_qs

from holdfast_cluster.core.http.message import JSON_TYPE, HttpLimits, Request, Responder
from holdfast_cluster.core.metrics.catalog import Reading
from holdfast_cluster.core.security.denials import Denial
from holdfast_cluster.core.security.guards import http_caller, route_of
from holdfast_cluster.core.security.security import Security
from holdfast_cluster.core.troubles.kinds import Probe, failing
from holdfast_cluster.core.troubles.node_troubles import NodeTroubles
from holdfast_proto.version import VERSION

logger = logging.getLogger(__name__)

LIMITS = HttpLimits(connections_max=256, configurable=False)
PROBES = (b"/health", b"/ready")
"""The paths that a supervisor or load balancer may request without a token."""
_FOR_ANY_TOKEN = (*PROBES, b"/version")
"""The paths that reveal nothing about services, so that a token that is limited to some may request them."""
_PREFIX = re.compile(rb"^/v[2-5](?=/)")


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """The status that a node of any role reports about itself."""

    name: str
    cluster: str
    security: Security
    fatal: asyncio.Future[BaseException]
    ingress_url: Callable[[], str | None]
    """Returns None if the node has no ingress."""
    readiness: Callable[[], tuple[bool, dict[str, str]]]
    """Returns whether the node is ready, and its role in each partition or log."""
    troubles: NodeTroubles
    readings: Callable[[], list[Reading]]
    outdated_peers: Mapping[str, str] = field(default_factory=dict)
    """The refusal of each node that runs too old a release."""
    why_waiting: Callable[[], str] | None = None
    """Returns why the node does not start its log, or an empty string."""
    is_electing: Callable[[], bool] = lambda: False
    """Returns whether ``readiness`` overlooks an election. Requests wait for that, but no other node should stop."""

    def write_problems(self) -> list[str]:
        """Describe the troubles that fail ``/ready``."""
        problems = failing(Probe.READY, self.troubles.find())
        if self.outdated_peers and not self.readiness()[0]:  # A majority stays ready beside one outdated node.
            problems = [*self.outdated_peers.values(), *problems]
        if self.is_electing():
            problems = [*problems, "a partition is electing its leader"]
        return [reason, *problems] if self.why_waiting and (reason := self.why_waiting()) else problems


class ServerReadiness(NamedTuple):
    is_ready: bool  # as in `NodeStatus.readiness`, for all processes
    partitions: dict[str, str]  # the server's role in each
    problems: list[str]  # as in `NodeStatus.write_problems`
    processes: dict[str, str] | None = None  # the state of each, if there are several


class ServerStatus(Protocol):
    """The combined status of a server that runs several processes."""

    async def readiness(self) -> ServerReadiness: ...

    async def metrics_page(self) -> bytes: ...


class Health(TypedDict):
    status: Literal["ok", "failed"]
    node: str
    failure: str | None


class Readiness(TypedDict):
    status: Literal["ready", "not ready"]
    node: str
    partitions: dict[str, str]
    processes: NotRequired[dict[str, str]]
    problems: NotRequired[list[str]]


class Version(TypedDict):
    version: str
    node: str
    cluster: str
    min_admin_api_version: int
    max_admin_api_version: int
    ingress_endpoint: str | None
    features: dict[str, bool]


Fallback = Callable[[Request, Responder], bool]
"""Serves a request and returns True, or returns False if it has no route for the path."""


class AdminHttp:
    """Handles the requests of the admin port."""

    def __init__(
        self, node: NodeStatus, rest: Fallback = lambda request, responder: False, server: ServerStatus | None = None
    ) -> None:
        self._node = node
        self._server = server
        self._tasks: set[asyncio.Task[None]] = set()
        self._rest = rest
        self._readers: list[Responder] = []  # The requests that wait for the metrics page.
        self._rendering: asyncio.Task[tuple[bytes, bytes]] | None = None
        self._handlers: dict[bytes, Callable[[Responder], None]] = {
            b"/health": self._health,
            b"/ready": self._ready,
            b"/metrics": self._metrics,
            b"/version": self._version,
        }

    def __call__(self, request: Request, responder: Responder) -> None:
        path = _PREFIX.sub(b"", request.target.partition(b"?")[0].removesuffix(b"/"))
        handler = self._handlers.get(path)
        if handler is None:
            if not self._rest(request, responder):
                responder.refuse(404, f"there is no route {path.decode('latin-1')[:200]}; /openapi lists the routes")
        elif request.method not in (b"GET", b"HEAD"):
            responder.refuse(405, f"method {request.method.decode('latin-1')} is not allowed here, use GET")
        elif path not in _FOR_ANY_TOKEN and not (caller := http_caller(request)).reaches_cluster:
            denial = Denial(caller, route_of(request), caller.needs_cluster(path.decode()))
            self._node.security.deny(denial)
            responder.refuse(403, denial.reason)
        elif path == b"/ready":
            self._ready_for(request.target.partition(b"?")[2].decode("latin-1"), responder)
        else:
            handler(responder)

    def _health(self, responder: Responder) -> None:
        node = self._node
        failure = str(node.fatal.result()) if node.fatal.done() else None
        failure = failure or "; ".join(failing(Probe.HEALTH, node.troubles.find())) or None
        body: Health = {"status": "ok" if failure is None else "failed", "node": node.name, "failure": failure}
        responder.respond(200 if failure is None else 503, JSON_TYPE, json.dumps(body).encode())

    def _ready_for(self, query: str, responder: Responder) -> None:
        purposes = parse_qs(query, keep_blank_values=True).get("for")
        if purposes not in (None, ["routing"]):
            responder.refuse(400, "the parameter `for` must be `routing`, or be left out")
        else:
            self._ready(responder, for_routing=purposes is not None)

    def _ready(self, responder: Responder, for_routing: bool = False) -> None:
        if self._server is None:
            found = ServerReadiness(*self._node.readiness(), self._node.write_problems())
            self._respond_readiness(responder, found, for_routing)
        else:
            task = asyncio.create_task(self._server_ready(self._server, responder, for_routing))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _server_ready(self, server: ServerStatus, responder: Responder, for_routing: bool) -> None:
        self._respond_readiness(responder, await server.readiness(), for_routing)

    def _respond_readiness(self, responder: Responder, found: ServerReadiness, for_routing: bool) -> None:
        ready = found.is_ready and (for_routing or not found.problems)
        body: Readiness = {
            "status": "ready" if ready else "not ready",
            "node": self._node.name,
            "partitions": found.partitions,
        }
        if found.processes is not None:
            body["processes"] = found.processes
        if found.problems:
            body["problems"] = found.problems
        responder.respond(200 if ready else 503, JSON_TYPE, json.dumps(body).encode())

    def _metrics(self, responder: Responder) -> None:
        """Render the metrics in a worker thread. Requests that arrive meanwhile share the result."""
        self._readers.append(responder)
        if len(self._readers) == 1:
            self._rendering = asyncio.create_task(self._render_metrics())
            self._rendering.add_done_callback(self._on_metrics_rendered)

    async def _render_metrics(self) -> tuple[bytes, bytes]:
        """Return the content type header and the page."""
        if self._server is None:
            return await asyncio.to_thread(_metrics_page, self._node.readings())
        page = await self._server.metrics_page()
        return _metrics_header(), page

    def _on_metrics_rendered(self, rendering: asyncio.Future[tuple[bytes, bytes]]) -> None:
        if rendering.cancelled():
            return  # The event loop is closing.
        readers, self._readers = self._readers, []
        error = rendering.exception()
        if error is not None:
            logger.error("rendering the metrics failed", exc_info=error)
        for responder in readers:
            if error is None:
                responder.respond(200, *rendering.result())
            else:
                responder.refuse(500, "internal error; the node's log has the details")

    def _version(self, responder: Responder) -> None:
        """Report the release, and the supported API versions, which clients of Restate's admin API check first."""
        body: Version = {
            "version": VERSION,
            "node": self._node.name,
            "cluster": self._node.cluster,
            "min_admin_api_version": 2,
            "max_admin_api_version": 5,
            "ingress_endpoint": self._node.ingress_url(),
            "features": {},
        }
        responder.respond(200, JSON_TYPE, json.dumps(body).encode())


def _metrics_page(readings: list[Reading]) -> tuple[bytes, bytes]:
    """Return the content type header and the page. The library is imported on first use, to speed up a node's start."""
    from holdfast_cluster.core.metrics.metrics import page

    return _metrics_header(), page(readings)


def _metrics_header() -> bytes:
    from holdfast_cluster.core.metrics.metrics import CONTENT_TYPE

    return f"content-type: {CONTENT_TYPE}\r\n".encode()


LEADING = "leading"
NO_LEADER = "without leader"


def role(leads: bool, leader: str | None, *, recovered: bool = True) -> str:
    """Describe a node's role in a Raft group."""
    if leads:
        return LEADING
    if leader and not recovered:
        return f"following {leader}, not yet counted for a majority"
    return f"following {leader}" if leader else NO_LEADER
