"""One node, the *watcher*, collects the list of troubles every few seconds, announces its changes and shares it.

The watcher is the first by name among the nodes that reach each other, and a node with a webhook precedes those
without. It is not elected, so there is one without a quorum, and each side of a split network has its own. The others
keep a copy of what was announced, so the next watcher repeats nothing. A node that has lost only its link to the
watcher gets the list from a third node.

An *outsider*, which has yet to join or was removed, does not watch: it reaches no member, and would report an outage.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from copy import copy
from math import inf

import msgspec

from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import NodeMethod, as_msgpack
from holdfast_cluster.admin.troubles.collection import TroubleList
from holdfast_cluster.core.troubles.announcer import Announcer, Record
from holdfast_cluster.core.troubles.kinds import KINDS, advise_in
from holdfast_cluster.core.troubles.listing import TroubleLog
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.wall_clock import wall_clock_ms

logger = logging.getLogger(__name__)

ROUND_SECONDS = 5.0
SILENT_ROUNDS_MAX = 2
"""A node that has not heard from the watcher for this long looks for it, and takes over if it finds none."""
SHARED_TROUBLES_MAX = 1_000


class Exchange(msgspec.Struct):
    """A request between nodes, and its response."""

    rank: tuple[bool, str] | None
    """The lowest one watches. None while the sender starts or stops, or is an outsider."""
    records: list[Record]
    troubles: bytes | None = None
    """The watcher's list, as a ``ListTroublesResponse``."""
    age_seconds: float = 0.0
    """In a response that passes on the watcher's rank and list, how long ago its sender got them."""


EXCHANGE = NodeMethod("ExchangeTroubles", as_msgpack(Exchange), as_msgpack(Exchange))


class TroubleWatch:
    def __init__(
        self,
        node: NodeCore,
        troubles: TroubleList,
        announcer: Announcer | None,
        log: TroubleLog,
        *,
        is_outsider: Callable[[], bool],
    ) -> None:
        """``announcer`` is None without a webhook."""
        self._node = node
        self._troubles = troubles
        self._announcer = announcer
        self._log = log
        self._is_outsider = is_outsider
        self._rank = (announcer is None, node.name)
        self._heard_at = -inf  # When a node of a lower rank last responded or shared its list.
        self._shared: tuple[Exchange, float] | None = None  # The watcher's latest request, and when it came.
        self._task: asyncio.Task[None] | None = None
        node.methods.serve(EXCHANGE, self._serve)

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def close(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _run(self) -> None:
        if self._announcer is not None:
            await self._announcer.load(wall_clock_ms())
        while True:
            await asyncio.sleep(ROUND_SECONDS)
            try:
                await self._round()
            except Exception:
                logger.exception("watching the cluster's troubles failed")

    async def _round(self) -> None:
        if self._is_outsider():
            self._troubles.latest = []
        if self._is_watcher:
            await self._exchange(None)
        if not self._is_watcher:
            self._log.forget()
            if self._announcer is not None:
                self._announcer.stand_by()
            return
        began_ms = wall_clock_ms()
        troubles, evidence = await self._troubles.with_evidence()
        self._troubles.latest = troubles
        self._log.update(each for each in troubles if not each.nodes)  # A node logs those that it reports.
        if self._announcer is not None:
            advised = [advise_in(copy(each), self._node.catalog.namespace_names) for each in troubles]
            await self._announcer.update(advised, evidence, began_ms)
        await self._exchange(pb.ListTroublesResponse(troubles=troubles[:SHARED_TROUBLES_MAX]).SerializeToString())

    @property
    def _is_watcher(self) -> bool:
        return not (_is_recent(time.monotonic() - self._heard_at) or self._is_outsider())

    async def _exchange(self, troubles: bytes | None) -> None:
        for response in (await ask_other_nodes(self._node, EXCHANGE, self._own(troubles))).values():
            if response is not None:
                self._receive(response)

    async def _serve(self, request: Exchange) -> Exchange:
        self._receive(request)
        response, now = self._own(None), time.monotonic()
        if request.troubles is not None:
            self._shared = request, now
        elif self._shared is not None and request.rank is not None:
            shared, age_seconds = self._shared[0], now - self._shared[1]
            if shared.rank is not None and shared.rank < min(request.rank, self._rank) and _is_recent(age_seconds):
                return Exchange(shared.rank, response.records, shared.troubles, age_seconds)
        return response

    def _own(self, troubles: bytes | None) -> Exchange:
        records = [] if self._announcer is None else self._announcer.records()
        return Exchange(None if self._task is None or self._is_outsider() else self._rank, records, troubles)

    def _receive(self, other: Exchange) -> None:
        if self._announcer is not None:
            self._announcer.merge(other.records, wall_clock_ms())
        if other.rank is not None and other.rank < self._rank:
            self._heard_at = max(self._heard_at, time.monotonic() - other.age_seconds)
        if other.troubles is not None:
            shared = pb.ListTroublesResponse.FromString(other.troubles).troubles
            self._troubles.latest = [each for each in shared if each.kind in KINDS]


def _is_recent(age_seconds: float) -> bool:
    return age_seconds <= SILENT_ROUNDS_MAX * ROUND_SECONDS
