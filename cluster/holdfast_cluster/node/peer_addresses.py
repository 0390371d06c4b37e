"""Tells the other nodes where this node's peers are, so that a cluster whose addresses have changed forms again.

A node normally publishes its address in the cluster's metadata. That takes a connection to the controller, which a
voter lacks if both have moved and neither is named in the other's settings. A node that reaches both introduces them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from holdfast_cluster.core.coordination.metadata import Metadata, NodeState
from holdfast_cluster.core.routing.links import Channel, Links


class PeerAddresses:
    """Implements `LinkReceiver`."""

    def __init__(self, links: Links, metadata: Metadata, connect: Callable[[str, str], None]) -> None:
        """``connect`` receives a member that is not connected, and the address at which another node has found it."""
        self._links = links
        self._metadata = metadata
        self._connect = connect

    def on_connected(self, node: str) -> None:
        # Only the new peer needs this: if it is not the one of a pair that dials, it introduces itself.
        self._links.send(node, Channel.ADDRESSES, [msgspec.msgpack.encode(self._links.addresses)])

    def on_disconnected(self, node: str) -> None:
        """Do nothing, because the node may return at the same address."""

    def on_messages(self, node: str, payloads: Sequence[bytes]) -> None:
        rows, reached = self._metadata.view.nodes, {self._links.node, *self._links.connected}
        for payload in payloads:
            for name, address in msgspec.msgpack.decode(payload, type=dict[str, str]).items():
                if name not in reached and name in rows and rows[name].state is not NodeState.REMOVED:
                    self._connect(name, address)
