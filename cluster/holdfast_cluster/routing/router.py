"""Which partition an invocation belongs to, and who leads it: this node, or another that says so.

Whoever leads says it to all nodes that it is connected with, as soon as it is ready to serve; of several the one with
the highest term is believed. Who is not connected with the leader asks by way of a node that is.

A question to a partition without a leader waits here, and so does one whose leader vanished: it is asked again when
there is the next one. Commands are made so that being asked twice does no harm. When there is none for long, this node
may be the one that is cut off: then whoever asks is told, see `Request.stranded`. On a cluster of one nobody else can
lead, so questions are refused at once.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Protocol, TypeAlias, cast

from holdfast_cluster.routing.admin_error import Unavailable
from holdfast_cluster.routing.ingress_error import RETRY_SECONDS, IngressError
from holdfast_cluster.routing.local_leader import Administration, LocalLeader, refusal
from holdfast_cluster.routing.request import Place, Request
from holdfast_log.types import NotLeader
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import Ingest
from holdfast_partition_processor.model.ids import partition_of_id

ASK_AGAIN_SECONDS = 0.1
"""Should it not be noticed that a partition has a leader again."""
LEADERLESS_SECONDS_MAX = 5.0
"""Several times as long as an election takes when a node has vanished."""


class Peer(Protocol):
    """Another node, as far as it leads."""

    @property
    def leads(self) -> dict[int, int]:
        """Terms by partition."""

    @property
    def reaches(self) -> dict[int, int]:
        """The same of leaders that it can ask for this node."""

    def ask(self, request: Request) -> None: ...

    def deliver(self, target: int, ingest: Ingest, durable: Callable[[], None], failed: Callable[[], None]) -> None:
        """Raises LogError when the message was not taken."""

    def take_back(self, partition: int) -> list[Request]:
        """Questions that wait there; their answers won't be heard. Messages to the partition have failed."""


Leader: TypeAlias = LocalLeader | Peer


class Router(Place):
    """The place of requests that wait for a leader."""

    def __init__(self, partitions: int, *, alone: bool = True) -> None:
        self.peers: dict[str, Peer] = {}
        self.on_leading: Callable[[], None] = lambda: None
        """What this node leads or reaches has changed."""
        self.administration: Administration = _no_administration
        """Of what this node leads, when it is asked for by way of `ask`."""
        self.is_private: Callable[[str, str], bool] = lambda service, handler: False
        """Whether clients are kept from the invocations of a handler."""
        self.on_looked: Callable[[], None] = lambda: None
        """Who leads what may have changed."""
        self.alone = alone
        """Nobody else can ever lead."""
        self._local: dict[int, LocalLeader] = {}
        self._leaders: list[Leader | None] = [None] * partitions
        self._leaderless_since = [time.monotonic()] * partitions
        self._given_up: set[int] = set()  # partitions that have had no leader for too long
        self._parked: list[dict[Request, bool]] = [{} for _ in range(partitions)]
        self._again: asyncio.TimerHandle | None = None
        self._looking = False

    # ------------------------------------------------------------ who leads

    @property
    def partitions(self) -> int:
        return len(self._leaders)

    @property
    def ready(self) -> bool:
        """Every partition has a leader that this node can reach."""
        return None not in self._leaders

    @property
    def waiting(self) -> int:
        """Questions for which there is no leader at the moment."""
        return sum(map(len, self._parked))

    def is_led(self, partition: int) -> bool:
        return self._leaders[partition] is not None

    def is_stranded(self, partition: int) -> bool:
        """It has had no leader for so long that another node may be a better place to ask."""
        leaderless = self._leaders[partition] is None and not self.alone
        return leaderless and time.monotonic() - self._leaderless_since[partition] > LEADERLESS_SECONDS_MAX

    @property
    def leads(self) -> dict[int, int]:
        """What this node leads: terms by partition."""
        return {
            number: local.processor.term for number, local in self._local.items() if self._leaders[number] is local
        }  # fmt: skip

    @property
    def reaches(self) -> dict[int, int]:
        """What others lead that this node is connected with: terms by partition."""
        return {
            number: leader.leads[number]
            for number, leader in enumerate(self._leaders)
            if leader is not None and not isinstance(leader, LocalLeader) and number in leader.leads
        }

    def host(self, processor: PartitionProcessor) -> None:
        """This node has a replica of the partition."""
        self._local[processor.partition] = LocalLeader(
            processor, lambda *rpc: self.administration(*rpc), lambda *name: self.is_private(*name)
        )

    def hosts(self, partition: int) -> bool:
        return partition in self._local

    def leave(self, partition: int) -> None:
        """This node has no replica of it any more."""
        del self._local[partition]
        self.look()

    def direct(self, partition: int) -> Leader | None:
        """The leader, if it is this node or one that it is connected with: what another node asks goes no further."""
        leader = self._leaders[partition] if 0 <= partition < len(self._leaders) else None
        return leader if leader is None or isinstance(leader, LocalLeader) or partition in leader.leads else None

    def local(self, partition: int) -> LocalLeader | None:
        """The leader, if it is this node."""
        leader = self._leaders[partition]
        return leader if type(leader) is LocalLeader else None

    def drop(self, request: Request) -> None:
        self._parked[request.partition].pop(request, None)

    def changed(self) -> None:
        """Somebody leads, or no longer. Looked at in the next turn of the event loop: whoever noticed is busy."""
        if not self._looking:
            self._looking = True
            asyncio.get_running_loop().call_soon(self.look)

    def look(self) -> None:
        self._looking = False
        before_all = (self.leads, self.reaches)
        for partition, before in enumerate(self._leaders):
            leader = self._leader(partition)
            if leader is before:
                continue
            # Before anything is sent to the next leader: a message must not overtake those that this one had.
            waiting = before.take_back(partition) if before is not None and not isinstance(before, LocalLeader) else []
            self._leaders[partition] = leader
            self._leaderless_since[partition] = time.monotonic()
            self._given_up.discard(partition)
            for request in waiting:
                request.moved(NotLeader(partition, None), taken=True)
            self._ask_parked(partition)
        if (self.leads, self.reaches) != before_all:
            self.on_leading()
        self.on_looked()

    def _leader(self, partition: int) -> Leader | None:
        local = self._local.get(partition)
        if local is not None and local.processor.is_leading:
            # Also when somebody leads in a later term: what waits here has to be lost first, which is about to happen.
            return local
        term, leader = 0, cast(Peer | None, None)
        for peer in self.peers.values():
            if peer.leads.get(partition, 0) > term:
                term, leader = peer.leads[partition], peer
        for peer in self.peers.values():  # only when it knows of a later one
            if peer.reaches.get(partition, 0) > term:
                term, leader = peer.reaches[partition], peer
        return leader

    # ------------------------------------------------------------ questions

    def partition_of(self, invocation_id: bytes) -> int:
        return partition_of_id(invocation_id, len(self._leaders))

    def ask(self, request: Request) -> None:
        """Its `answered` is called once, unless it lets go before."""
        leader = self._leaders[request.partition]
        if leader is not None:
            leader.ask(request)
        elif self.alone:
            request.answered(refusal(_no_leader(request.partition)))
        else:
            self._park(request, asked=False)

    def ask_again(self, request: Request) -> None:
        """The leader is none any more: wait for the next one."""
        assert not self.alone, "there won't be another"
        self._park(request, asked=True)

    def _park(self, request: Request, asked: bool) -> None:
        """``asked``: somebody was, and may have done it."""
        request.place = self
        self._parked[request.partition][request] = asked
        if self._again is None:
            self._again = asyncio.get_running_loop().call_later(ASK_AGAIN_SECONDS, self._ask_all_again)
        if request.partition in self._given_up:
            request.stranded(asked)

    def _ask_parked(self, partition: int) -> None:
        leader = self._leaders[partition]
        if leader is not None:
            parked, self._parked[partition] = self._parked[partition], {}
            for request, asked in parked.items():
                if not asked or request.may_ask_again():
                    leader.ask(request)
        elif partition not in self._given_up and self.is_stranded(partition):
            self._given_up.add(partition)
            for request, asked in list(self._parked[partition].items()):
                request.stranded(asked)

    def _ask_all_again(self) -> None:
        self._again = None
        for partition in range(len(self._parked)):
            self._ask_parked(partition)
        if any(self._parked) and self._again is None:
            self._again = asyncio.get_running_loop().call_later(ASK_AGAIN_SECONDS, self._ask_all_again)

    # ------------------------------------------------------------ between partitions

    def deliver(self, target: int, ingest: Ingest, durable: Callable[[], None], failed: Callable[[], None]) -> None:
        """The courier of the outboxes. Raises LogError when the message was not taken."""
        leader = self._leaders[target]
        if leader is None:
            raise NotLeader(target, None)
        leader.deliver(target, ingest, durable, failed)


async def _no_administration(method: str, request: bytes) -> bytes:
    raise Unavailable("this node is starting")


def _no_leader(partition: int) -> IngressError:
    return IngressError(
        503, f"partition {partition} has no leader yet; the node is starting or stopping",
        retry_after_seconds=RETRY_SECONDS,
    )  # fmt: skip
