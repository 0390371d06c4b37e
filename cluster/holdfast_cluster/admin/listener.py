"""The admin's HTTP listener: probes, metrics, and behind them the REST interface.

::

    GET /health   200 while the process is alive and its disk works: restart it otherwise
    GET /ready    200 when it can serve every partition: send it no clients otherwise; the body says what is missing
    GET /metrics  Prometheus text
    GET /version
    …             what `rest` has
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Callable
from typing import Literal, Protocol, TypedDict

from holdfast_cluster.admin.display import release
from holdfast_cluster.http.message import JSON_TYPE, HttpLimits, Request, Responder
from holdfast_cluster.metrics.catalog import Reading
from holdfast_cluster.security.security import Security

logger = logging.getLogger(__name__)

LIMITS = HttpLimits(connections_max=256, configurable=False)
PROBES = (b"/health", b"/ready")
"""What whoever watches over the process may ask without a token."""
_PREFIX = re.compile(rb"^/v[2-5](?=/)")


class Watched(Protocol):
    """What a node of any role tells about itself."""

    name: str
    cluster: str
    security: Security
    fatal: asyncio.Future[BaseException]

    @property
    def ingress_url(self) -> str | None:
        """Where clients call services; None: nowhere."""

    def readiness(self) -> tuple[bool, dict[str, str]]:
        """Whether it can do its work, and what it is to each partition or log."""

    def readings(self) -> list[Reading]: ...


class Health(TypedDict):
    status: Literal["ok", "failed"]
    node: str
    failure: str | None


class Readiness(TypedDict):
    status: Literal["ready", "not ready"]
    node: str
    partitions: dict[str, str]


class Version(TypedDict):
    version: str
    node: str
    cluster: str
    min_admin_api_version: int
    max_admin_api_version: int
    ingress_endpoint: str | None
    features: dict[str, bool]


Further = Callable[[Request, Responder], bool]
"""Answers what is asked of it, and says whether it knows the path."""


class AdminHttp:
    """The handler of the listener."""

    def __init__(self, node: Watched, rest: Further = lambda request, responder: False) -> None:
        self._node = node
        self._rest = rest
        self._readers: list[Responder] = []  # of the metrics page that is being written
        self._answers = {
            b"/health": self._health,
            b"/ready": self._ready,
            b"/metrics": self._metrics,
            b"/version": self._version,
        }

    def __call__(self, request: Request, responder: Responder) -> None:
        path = _PREFIX.sub(b"", request.target.partition(b"?")[0].removesuffix(b"/"))
        answer = self._answers.get(path)
        if answer is None:
            if not self._rest(request, responder):
                responder.refuse(
                    404, f"there is nothing at {path.decode('latin-1')[:200]}; docs/admin-api.md lists what there is"
                )
        elif request.method not in (b"GET", b"HEAD"):
            responder.refuse(405, f"method {request.method.decode('latin-1')} is not allowed here, use GET")
        else:
            answer(responder)

    def _health(self, responder: Responder) -> None:
        node = self._node
        failure = str(node.fatal.result()) if node.fatal.done() else None
        body: Health = {"status": "ok" if failure is None else "failed", "node": node.name, "failure": failure}
        responder.respond(200 if failure is None else 503, JSON_TYPE, json.dumps(body).encode())

    def _ready(self, responder: Responder) -> None:
        ready, partitions = self._node.readiness()
        body: Readiness = {
            "status": "ready" if ready else "not ready",
            "node": self._node.name,
            "partitions": partitions,
        }
        responder.respond(200 if ready else 503, JSON_TYPE, json.dumps(body).encode())

    def _metrics(self, responder: Responder) -> None:
        """Who asks while a page is being written gets the same."""
        self._readers.append(responder)
        if len(self._readers) == 1:
            writing = asyncio.get_running_loop().run_in_executor(None, _metrics_page, self._node.readings())
            writing.add_done_callback(self._written)

    def _written(self, writing: asyncio.Future[tuple[bytes, bytes]]) -> None:
        readers, self._readers = self._readers, []
        error = writing.exception()
        if error is not None:
            logger.error("the metrics can't be written", exc_info=error)
        for responder in readers:
            if error is None:
                responder.respond(200, *writing.result())
            else:
                responder.refuse(500, "internal error; the node's log has the details")

    def _version(self, responder: Responder) -> None:
        """With what clients of Restate's admin API look at first."""
        body: Version = {
            "version": release(),
            "node": self._node.name,
            "cluster": self._node.cluster,
            "min_admin_api_version": 2,
            "max_admin_api_version": 5,
            "ingress_endpoint": self._node.ingress_url,
            "features": {},
        }
        responder.respond(200, JSON_TYPE, json.dumps(body).encode())


def _metrics_page(readings: list[Reading]) -> tuple[bytes, bytes]:
    """Its type and itself. The library is imported by the first who asks: a node that starts has better things to
    do."""
    from holdfast_cluster.metrics.metrics import CONTENT_TYPE, page

    return f"content-type: {CONTENT_TYPE}\r\n".encode(), page(readings)


NO_LEADER = "without leader"


def role(leads: bool, leader: str | None, *, recovered: bool = True) -> str:
    """What a node is to a group, for people."""
    if leads:
        return "leading"
    if leader and not recovered:
        return f"following {leader}, not yet counted for a majority"
    return f"following {leader}" if leader else NO_LEADER
