"""Forwards requests and outbox messages to the leaders on other nodes, and serves those that other nodes forward.

The `Router` uses this module when a client's request reaches a node that does not lead its partition. Outbox messages,
which one partition sends to another (a call to a key there, or its result), take the same path. The wire messages
are defined in `messages`::

    this node                     peer
    request ──────── Asked ─────▶ its local leader, or one more hop
            ◀─────── Answered ─── the response; or `LeaderUnavailable` if it can't serve the partition
    outbox ───────── Delivery ──▶ the target partition's log
            ◀─────── Delivered ── whether the message is durable there

A `RemoteNode` lives as long as the connection to its node. All messages of one loop iteration are sent together.
Messages that the link can't take yet are queued here; the queue is bounded by the limits on client requests
(`ingress.requests_outstanding_max` and `intake`) and on deliveries.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from holdfast_cluster.core.routing.catalog_cache import CatalogCache
from holdfast_cluster.core.routing.ingress_error import RETRY_SECONDS
from holdfast_cluster.core.routing.intake import LARGE_BYTES
from holdfast_cluster.core.routing.links import Channel, Links
from holdfast_cluster.core.routing.messages import (
    Answer,
    Answered,
    Asked,
    Delivered,
    Delivery,
    Dropped,
    LeaderUnavailable,
    Message,
    Presence,
    Refused,
    decode,
    encode,
)
from holdfast_cluster.core.routing.request import Request, RequestHolder
from holdfast_cluster.core.routing.router import Router
from holdfast_log.types import LogError, LogFull, NotLeader, Overloaded
from holdfast_partition_processor.leader.messages.ordered_sender import OnDurable
from holdfast_partition_processor.model.command import Ingest
from holdfast_partition_processor.tables.overlay import approximate_bytes

logger = logging.getLogger(__name__)

SPREAD_SECONDS_MAX = 2.0
"""Longest wait for other nodes to learn of a registration. A slower node catches up when a client names the service."""
BATCH_BYTES_MAX = 1024 * 1024
"""Size at which a batch is split into several link messages."""
DELIVERING_BYTES_MAX = 32 * 1024 * 1024
"""Large messages that await a peer's acknowledgement. Each pair of partitions has a window, so those alone add up."""
RESEND_SECONDS = 0.02
"""Delay before sending again when the peer's send queue is full."""

PartitionPair = tuple[int | bytes, int]
"""The source (a partition's number, or the id of an external producer) and the target partition of a message."""


class PendingDelivery(NamedTuple):
    """An outbox message that has not been acknowledged yet, with the callbacks for its success and its failure."""

    channel: PartitionPair
    durable: OnDurable
    failed: Callable[[], None]
    size: int


class RemoteNode(RequestHolder):
    """One connected node, with the requests in flight in both directions. Implements `Peer`."""

    def __init__(self, name: str, links: Links, router: Router) -> None:
        self.name = name
        self.presence = Presence({})
        self._links = links
        self._router = router
        self._requests_sent: dict[int, Request] = {}  # requests sent to the peer that await a response, by number
        self._deliveries_sent: dict[int, PendingDelivery] = {}
        self._delivering_bytes = 0
        self._last_number = 0
        self._epochs: dict[PartitionPair, int] = {}  # the number of failed deliveries so far; see `Delivery`
        self._requests_received: dict[int, ForwardedRequest] = {}
        self._failed_epochs: dict[PartitionPair, int] = {}  # the latest epoch in which a delivery failed here
        self._outgoing: deque[bytes] = deque()
        self._flush: asyncio.Handle | None = None
        self._closed = False

    @property
    def leads(self) -> dict[int, int]:
        return self.presence.leads

    @property
    def reaches(self) -> dict[int, int]:
        return self.presence.reaches

    @property
    def rates(self) -> dict[str, int]:
        return self.presence.rates

    @property
    def is_flapping(self) -> bool | None:
        return self.presence.is_flapping

    # ------------------------------------------------------------ requests to the peer

    def ask(self, request: Request) -> None:
        """Forward a request to the peer."""
        number = self._last_number = self._last_number + 1
        request.holder, request.number = self, number
        self._requests_sent[number] = request
        self.post(Asked(number, request.partition, request.question))

    def drop(self, request: Request) -> None:
        """Cancel a forwarded request whose response is no longer needed."""
        if self._requests_sent.pop(request.number, None) is not None:
            self.post(Dropped(request.number))

    def deliver(self, target: int, ingest: Ingest, durable: OnDurable, failed: Callable[[], None]) -> None:
        """Raises Overloaded, after which the sender repeats the message."""
        if self._delivering_bytes > DELIVERING_BYTES_MAX and approximate_bytes(ingest.message) > LARGE_BYTES:
            raise Overloaded(f"{self._delivering_bytes} bytes of messages wait for node {self.name}")
        number = self._last_number = self._last_number + 1
        channel = (ingest.source, target)
        size = self.post(Delivery(number, target, self._epochs.get(channel, 0), ingest))
        self._deliveries_sent[number] = PendingDelivery(channel, durable, failed, size)
        self._delivering_bytes += size

    def reclaim_requests(self, partition: int) -> list[Request]:
        waiting = [request for request in self._requests_sent.values() if request.partition == partition]
        for request in waiting:
            del self._requests_sent[request.number]
            request.holder = None
        sent = [number for number, each in self._deliveries_sent.items() if each.channel[1] == partition]
        for number in sent:
            self._delivered(number, durable=False)
        return waiting

    # ------------------------------------------------------------ messages from the peer

    def receive(self, message: Message) -> None:
        """Handle one message from the peer."""
        match message:
            case Answered(number=number, answer=answer):
                request = self._requests_sent.pop(number, None)
                if request is not None:
                    request.holder = None
                    request.answered(answer)
            case Asked():
                self._serve(message)
            case Delivery():
                self._receive_delivery(message)
            case Delivered(number=number, durable=durable):
                self._delivered(number, durable, message.is_duplicate, message.failed_holder)
            case LeaderUnavailable(number=number, maybe_accepted=maybe_accepted, full=full):
                request = self._requests_sent.pop(number, None)
                if request is not None:
                    request.holder = None
                    request.on_leader_unavailable(
                        LogFull(full) if full else NotLeader(request.partition, None), maybe_accepted
                    )
            case Dropped(number=number):
                request = self._requests_received.pop(number, None)
                if request is not None:
                    request.withdraw()
            case Presence():
                self.presence = message

    def _delivered(self, number: int, durable: bool, is_duplicate: bool = False, failed_holder: bytes = b"") -> None:
        """Finish a delivery. A failure starts a new epoch, which separates the resent messages from those in flight."""
        sent = self._deliveries_sent.pop(number, None)
        if sent is None:
            return
        self._delivering_bytes -= sent.size
        if durable:
            sent.durable(is_duplicate, failed_holder)
        else:
            self._epochs[sent.channel] = self._epochs.get(sent.channel, 0) + 1
            sent.failed()

    # ------------------------------------------------------------ requests from the peer

    def _serve(self, message: Asked) -> None:
        """Pass the peer's request to the partition's leader, or report that this node has no direct way to one."""
        leader = self._router.direct(message.partition)
        if leader is None or leader is self:
            self.post(LeaderUnavailable(message.number, maybe_accepted=False))
            return
        request = self._requests_received[message.number] = ForwardedRequest(self, message)
        leader.ask(request)

    def done(self, message: Answered | LeaderUnavailable) -> None:
        """Send the outcome of one of the peer's requests, unless the peer has cancelled it."""
        if self._requests_received.pop(message.number, None) is not None:
            self.post(message)

    def _receive_delivery(self, message: Delivery) -> None:
        """Pass the peer's outbox message to the target's leader. It fails if an earlier one of its epoch has failed."""
        number, epoch, channel = message.number, message.epoch, (message.ingest.source, message.target)
        leader = self._router.direct(message.target)

        def failed() -> None:
            self._failed_epochs[channel] = max(epoch, self._failed_epochs.get(channel, -1))
            self.post(Delivered(number, durable=False))

        def durable(is_duplicate: bool = False, failed_holder: bytes = b"") -> None:
            self.post(Delivered(number, durable=True, is_duplicate=is_duplicate, failed_holder=failed_holder))

        if leader is None or leader is self or epoch <= self._failed_epochs.get(channel, -1):
            failed()
            return
        try:
            leader.deliver(message.target, message.ingest, durable, failed)
        except LogError:
            failed()

    def decline(self, payload: bytes) -> None:
        """Refuse a message that this release can't decode, which a newer node may send during an upgrade."""
        match msgspec.msgpack.decode(payload):
            case [Asked.__struct_config__.tag, int(number), *_]:
                why = f"node {self._links.node} runs another release, which does not support this request"
                self.post(Answered(number, Refused(503, why, RETRY_SECONDS)))
            case [Delivery.__struct_config__.tag, int(number), *_]:
                self.post(Delivered(number, durable=False))

    # ------------------------------------------------------------ sending

    def post(self, message: Message) -> int:
        """Queue a message for the next loop iteration, unless the connection has ended. Return the bytes queued."""
        if self._closed:
            return 0
        self._outgoing.append(encoded := encode(message))
        if self._flush is None:
            self._flush = asyncio.get_running_loop().call_soon(self._send)
        return len(encoded)

    def _send(self) -> None:
        self._flush = None
        outgoing = self._outgoing
        while outgoing:
            batch, size = [outgoing.popleft()], 0
            while outgoing and (size := size + len(batch[-1])) < BATCH_BYTES_MAX:
                batch.append(outgoing.popleft())
            if not self._links.send(self.name, Channel.REQUESTS, batch):
                outgoing.extendleft(reversed(batch))
                self._flush = asyncio.get_running_loop().call_later(RESEND_SECONDS, self._send)
                return

    def close(self) -> None:
        """Handle the end of the connection.

        The peer's requests are withdrawn, though they may still take effect. The router takes back this node's
        requests.
        """
        self._closed = True
        self._outgoing.clear()
        if self._flush is not None:
            self._flush.cancel()
        forwarded, self._requests_received = self._requests_received, {}
        for request in forwarded.values():
            request.withdraw()


class ForwardedRequest(Request):
    """A request from another node, which this node answers or relays."""

    def __init__(self, node: RemoteNode, message: Asked) -> None:
        super().__init__()
        self.question, self.partition = message.question, message.partition
        self._node = node
        self._remote_number = message.number

    def answered(self, answer: Answer) -> None:
        self._node.done(Answered(self._remote_number, answer))

    def on_submitted(self) -> None:
        del self.question  # Only the client's node resends it, and the body may be large.

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        self._node.done(
            LeaderUnavailable(self._remote_number, maybe_accepted, str(error) if isinstance(error, LogFull) else "")
        )


class RemoteNodes:
    """Maintains a `RemoteNode` for each connection, and reports to all of them which partitions this node leads or can
    relay to (its `Presence`). Implements `LinkReceiver`.
    """

    def __init__(
        self, links: Links, router: Router, grpc_address: Callable[[], str], catalog: CatalogCache | None = None
    ) -> None:
        """``grpc_address`` returns the address at which clients reach this node."""
        self._links = links
        self._router = router
        self._grpc_address = grpc_address
        self._catalog = catalog
        self._nodes: dict[str, RemoteNode] = {}
        self._presence_changed = asyncio.Event()  # set when a peer sends its presence or disconnects
        router.routes_changed.subscribe(self._announce)
        router.rates_changed.subscribe(self._announce)
        if catalog is not None:
            catalog.changed.subscribe(self._announce)
        links.listen(Channel.REQUESTS, self)

    def grpc_address(self, node: str) -> str:
        """Return the address at which clients reach a node, or an empty string while it is not connected."""
        if node == self._links.node:
            return self._grpc_address()
        found = self._nodes.get(node)
        return "" if found is None else found.presence.grpc_address

    async def spread_catalog(self, index: int) -> None:
        """Wait, for a limited time, until all connected nodes have the catalog as of entry ``index`` of partition 0."""
        try:
            async with asyncio.timeout(SPREAD_SECONDS_MAX):
                while any(remote.presence.catalog < index for remote in self._nodes.values()):
                    self._presence_changed.clear()
                    await self._presence_changed.wait()
        except TimeoutError:
            logger.info("some nodes do not have the new catalog yet; they will fetch it when a request needs it")

    # ------------------------------------------------------------ LinkReceiver

    def on_connected(self, node: str) -> None:
        remote = self._nodes[node] = self._router.peers[node] = RemoteNode(node, self._links, self._router)
        remote.post(self._presence())

    def on_disconnected(self, node: str) -> None:
        remote = self._nodes.pop(node)
        del self._router.peers[node]
        remote.close()
        self._presence_changed.set()
        self._router.refresh()

    def on_messages(self, node: str, payloads: Sequence[bytes]) -> None:
        remote = self._nodes[node]
        for payload in payloads:
            before = remote.presence
            try:
                message = decode(payload)
                remote.receive(message)
            except msgspec.ValidationError as error:
                logger.warning("node %s sent a message that this release can't decode: %s", node, error)
                remote.decline(payload)
                continue
            except Exception as error:  # noqa: BLE001 - reported; the others of the batch must not be lost with this one
                context = {"message": f"a message of node {node} could not be handled", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)
                continue
            if isinstance(message, Presence) and not _changes_only_rates(before, message):
                self._presence_changed.set()
                self._router.changed()
                if self._catalog is not None and message.catalog > self._catalog.index:
                    self._catalog.poll()

    def _announce(self) -> None:
        presence = self._presence()
        for remote in self._nodes.values():
            remote.post(presence)

    def _presence(self) -> Presence:
        catalog = -1 if self._catalog is None else self._catalog.index
        router = self._router
        return Presence(router.leads, router.reaches, self._grpc_address(), catalog, router.rates, router.is_flapping)


def _changes_only_rates(before: Presence, after: Presence) -> bool:
    """Rates change often, and are no reason to determine the leaders again."""
    return before.rates != after.rates and msgspec.structs.replace(before, rates=after.rates) == after
