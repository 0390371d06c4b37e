"""Admin requests to a specific node, about its own replicas or observations, regardless of leadership.

They use the same messages as requests to a partition's leader (see `leader_requests`), on a separate channel.

A request is called a *question*, and travels in `Asked`; its *answer* returns in `Answered`, with the same number.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import Protocol

import grpc
import msgspec

from holdfast_cluster.admin.leader_requests import error_from_refusal
from holdfast_cluster.admin.node_methods import NodeMethod, RequestT, ResponseT
from holdfast_cluster.core.coordination.metadata import Metadata, NodeState
from holdfast_cluster.core.metrics.attention import Attention
from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.placement.reconciler import Reconciler
from holdfast_cluster.core.routing.admin_error import AdminError, Unavailable
from holdfast_cluster.core.routing.links import Channel, Links
from holdfast_cluster.core.routing.local_leader import Administration
from holdfast_cluster.core.routing.messages import (
    Administer,
    Administered,
    Answer,
    Answered,
    Asked,
    Refused,
    decode,
    encode,
)
from holdfast_cluster.core.routing.router import Router
from holdfast_log.node.log_node import LogNode
from holdfast_log.types import server_of
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.watch import EndpointWatch
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.mover import Mover
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.stalled import StalledInvocations

logger = logging.getLogger(__name__)

SECONDS_MAX = 25.0
"""Shorter than the deadline of the original request, so that its error can name the node that did not respond."""


class AdminNode(Protocol):
    """The part of `Node` that admin operations use."""

    @property
    def name(self) -> str: ...
    @property
    def cluster(self) -> str: ...
    @property
    def started_at_ms(self) -> int: ...
    @property
    def processors(self) -> Mapping[int, PartitionProcessor]: ...
    @property
    def invokers(self) -> Mapping[int, Invoker]: ...
    @property
    def movers(self) -> Mapping[int, Mover]: ...
    @property
    def catalog(self) -> Catalog: ...
    @property
    def may_have_namespaces(self) -> bool: ...
    async def confirm_catalog(self) -> bool:
        """Wait briefly until the catalog holds all that was registered before this call. Return whether it does."""

    async def spread_catalog(self) -> None:
        """Wait until each other node has the same catalog or is found to be unreachable."""

    @property
    def router(self) -> Router: ...
    @property
    def others(self) -> NodeRequests | None:
        """None in a cluster of one node, and until the node is connected."""

    @property
    def log(self) -> LogNode | None: ...
    @property
    def metadata(self) -> Metadata | None: ...
    @property
    def reconciler(self) -> Reconciler | None: ...
    @property
    def attention(self) -> Attention: ...
    @property
    def history(self) -> History: ...
    @property
    def stalled(self) -> Mapping[int, StalledInvocations]: ...
    @property
    def endpoints(self) -> EndpointWatch: ...
    @property
    def sessions(self) -> EndpointSessions: ...


def check_started(node: AdminNode) -> None:
    """Raise Unavailable while a sole node applies its log. After a crash, its tables lack acknowledged writes."""
    if not all(each.has_led or each.failure is not None for each in node.processors.values()):
        raise Unavailable("this node is starting, and has not applied its log yet")


class NodeRequests:
    """Sends admin requests to other nodes, and serves theirs. Implements `LinkReceiver`."""

    def __init__(self, links: Links, administration: Administration) -> None:
        """``administration`` runs the requests that other nodes send to this one."""
        self._links = links
        self._administration = administration
        self._numbers = itertools.count(1)
        self._pending: dict[int, tuple[str, asyncio.Future[Answer]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        links.listen(Channel.ADMINISTRATION, self)

    async def call(self, node: str, method: NodeMethod[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Run a method that concerns no particular partition on another node. Raises AdminError."""
        return method.response.decode(await self.ask(node, 0, method.name, method.request.encode(request)))

    async def ask(self, node: str, partition: int, method: str, request: bytes) -> bytes:
        """Run a method on another node and return the serialized response. Raises AdminError."""
        number = next(self._numbers)
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._pending[number] = node, answer
        try:
            if not self._send(node, Asked(number, partition, Administer(method, request))):
                raise Unavailable(f"{node} can't be reached")
            async with asyncio.timeout(SECONDS_MAX):
                received = await answer
        except TimeoutError:
            raise Unavailable(
                f"{node} did not answer within {SECONDS_MAX:g} s; it may still apply the request"
            ) from None
        finally:
            del self._pending[number]
        if isinstance(received, Refused):
            raise error_from_refusal(received)
        assert isinstance(received, Administered), received
        return received.response

    # ------------------------------------------------------------ LinkReceiver

    def on_connected(self, node: str) -> None:
        """Do nothing, because requests fail instead of waiting for a connection."""

    def on_disconnected(self, node: str) -> None:
        for target, answer in self._pending.values():
            if target == node and not answer.done():
                answer.set_exception(Unavailable(f"{node} has disconnected; the request may still have been applied"))

    def on_messages(self, node: str, payloads: Sequence[bytes]) -> None:
        for payload in payloads:
            try:
                message = decode(payload)
            except msgspec.ValidationError as error:
                logger.warning("node %s sent a message that this release does not support: %s", node, error)
                continue
            if isinstance(message, Answered) and message.number in self._pending:
                _, answer = self._pending[message.number]
                if not answer.done():
                    answer.set_result(message.answer)
            elif isinstance(message, Asked) and isinstance(message.question, Administer):
                task = asyncio.get_running_loop().create_task(self._serve(node, message.number, message.question))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def _serve(self, node: str, number: int, question: Administer) -> None:
        answer: Answer
        try:
            answer = Administered(await self._administration(question.method, question.request))
        except AdminError as error:
            answer = Refused(error.status.value[0], error.message)
        except Exception:
            logger.exception("%s, requested by node %s, failed", question.method, node)
            answer = Refused(grpc.StatusCode.INTERNAL.value[0], "internal error; the node's log has the details")
        self._send(node, Answered(number, answer))

    def _send(self, node: str, message: Asked | Answered) -> bool:
        return self._links.send(node, Channel.ADMINISTRATION, [encode(message)])


ANSWER_SECONDS_MAX = 2.0


async def ask_other_nodes(
    node: AdminNode,
    method: NodeMethod[RequestT, ResponseT],
    request: RequestT,
    *,
    server: str = "",
) -> dict[str, ResponseT | None]:
    """Run a method on all other nodes, or only on the processes of ``server``, and return the responses by node name.

    The response is None for a node that does not respond or does not have the method.
    """
    others = node.others
    if others is None or node.metadata is None:
        return {}
    rows = [row for row in node.metadata.view.nodes.values() if row.name != node.name]
    names = [row.name for row in rows if row.state is not NodeState.REMOVED and server in ("", server_of(row.name))]

    async def ask(name: str) -> ResponseT | None:
        try:
            async with asyncio.timeout(ANSWER_SECONDS_MAX):
                return await others.call(name, method, request)
        except (AdminError, TimeoutError):
            return None

    return dict(zip(names, await asyncio.gather(*map(ask, names)), strict=True))
