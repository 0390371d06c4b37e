"""Shuts out the peers that write a supported data format, but run a release before `PEER_VERSION_MIN`.

Several releases share the previous format, and their handshakes are equal. So each process that announces that format
is asked for its release as soon as it connects. Only its answer refuses it, never its silence.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Sequence

from holdfast_cluster.admin.cluster.node_status import STATUS_OF_NODE
from holdfast_cluster.admin.node_requests import NodeRequests
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.routing.links import Channel
from holdfast_cluster.node.fabric import Fabric
from holdfast_log.types import server_of
from holdfast_proto.version import PEER_VERSION_MIN

logger = logging.getLogger(__name__)

RETRY_SECONDS = 0.02
"""The pause while a peer has only one of its two connections, or has failed to answer."""


class PeerReleases:
    """Implements `LinkReceiver`, only to learn of connections."""

    def __init__(self, fabric: Fabric, others: NodeRequests, on_supported: Callable[[], None]) -> None:
        """``on_supported`` is called when `is_in_doubt` may have become false."""
        self._on_supported = on_supported
        self._transport = fabric.transport
        self._others = others
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._has_met_supported = False
        fabric.links.listen(Channel.RELEASES, self)

    @property
    def is_in_doubt(self) -> bool:
        """Whether this node has met other servers, and knows of none that it works with.

        It must not report that it is ready or has started then, or a rolling upgrade would go on to the next node.
        """
        transport = self._transport
        if self._has_met_supported or transport.peer_format_min == transport.format:
            return False
        met = {*self._checks, *transport.peers, *transport.outdated}
        return any(server_of(each) != server_of(transport.node) for each in met)

    def close(self) -> None:
        for check in self._checks.values():
            check.cancel()

    def on_connected(self, node: str) -> None:
        self._checks[node] = asyncio.get_running_loop().create_task(self._check(node))

    def on_disconnected(self, node: str) -> None:
        self._checks.pop(node).cancel()

    def on_messages(self, node: str, payloads: Sequence[bytes]) -> None:
        """Do nothing, because the question travels with the other admin requests."""

    async def _check(self, node: str) -> None:
        transport = self._transport
        while True:
            # The Hello is read first, so that the answer can't come from an earlier process than the one it names.
            if (peer := transport.peers.get(node)) is not None:
                try:
                    is_supported = peer.format >= transport.format or await self._runs_supported_release(node)
                    break
                except AdminError as error:
                    logger.debug("the release of node %s is not known yet: %s", node, error.message)
            await asyncio.sleep(RETRY_SECONDS)
        if not is_supported:
            transport.refuse_process(peer)
        elif server_of(node) != server_of(transport.node):
            self._has_met_supported = True
            self._on_supported()

    async def _runs_supported_release(self, node: str) -> bool:
        status = await self._others.call(node, STATUS_OF_NODE, None)
        return _numbers(status.version) >= _numbers(PEER_VERSION_MIN)


def _numbers(version: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", version)]
