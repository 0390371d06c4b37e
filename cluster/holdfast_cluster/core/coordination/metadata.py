"""The cluster metadata that all nodes share, and the interface for changing it.

::

    announce, set_placements, … ─▶ coordination ─▶ the same rows on every node ─▶ ClusterView ─▶ subscribers

It holds only what can be rebuilt: nodes announce themselves again, and placements are computed again. A partition's
actual voters are recorded in its own log. So a row that is late, lost or wrong costs time, never data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from types import MappingProxyType
from typing import Protocol

import msgspec

from holdfast_log.types import server_of

REPLICATION_MAX = 7
"""Seven replicas tolerate the loss of three nodes. More would only slow each append."""


class NodeState(Enum):
    ACTIVE = "active"
    DRAINING = "draining"
    """The node hands over all its partitions and receives no new ones."""
    REMOVED = "removed"
    """The node has left permanently. A node with the same name is refused until an operator adds it again."""


class Addresses(msgspec.Struct, frozen=True):
    """A node's addresses, each as host:port, or empty if it has no such listener."""

    fabric: str
    http: str = ""
    grpc: str = ""
    admin: str = ""


def format_location(zone: str, machine: str) -> str:
    """Return the `NodeRow.location` of a node with these settings, either of which may be empty."""
    return f"{zone}/{machine}" if machine else zone


class NodeRow(msgspec.Struct, frozen=True):
    """One node's entry in the metadata. A node is *silent* while ``alive`` is False."""

    name: str
    addresses: Addresses
    location: str = msgspec.field(default="", name="zone")
    """The zone, followed by a slash and the machine if the node declares one.

    Both share one field, because stored metadata has them in this form.
    """
    state: NodeState = NodeState.ACTIVE
    alive: bool = True
    """Whether the controller is connected to the node."""
    since_ms: int = 0
    """When the node became alive or silent, by the controller's clock."""
    seen_by: str = ""
    """Another node that can reach this one while the controller can't. If there is one, this node is not lost."""

    @property
    def zone(self) -> str:
        return self.location.partition("/")[0]


class DesiredPlacement(msgspec.Struct, frozen=True):
    """The nodes that should host a partition. Its leader moves the group there, one safe step at a time."""

    voters: tuple[str, ...]
    """Names of nodes, sorted."""
    leader: str = ""
    """The voter that should lead; empty if any may."""
    held: bool = False
    """Whether an operator chose the leader, so that balancing must not move it."""


class ClusterView(msgspec.Struct, frozen=True):
    """A snapshot of the metadata. Views with the same version are identical on all nodes."""

    version: int = 0
    """Incremented by each change."""
    partitions: int = 0
    """The number of partitions; 0 until the cluster is founded."""
    replication: int = 0
    """The desired number of voters per partition. A smaller cluster has fewer."""
    nodes: Mapping[str, NodeRow] = msgspec.field(default_factory=lambda: MappingProxyType({}))
    placements: Mapping[int, DesiredPlacement] = msgspec.field(default_factory=lambda: MappingProxyType({}))
    """The desired placement of each partition. A partition without one stays where it is."""
    founded_at_ms: int = 0
    """When the metadata was created, or created again after all of it was lost."""
    voters: tuple[str, ...] = ()
    """The nodes that vote on changes to the metadata."""
    generation: int = 0
    """The number of times that the set of voters has been replaced."""

    @property
    def founded(self) -> bool:
        """Whether the cluster's first change, which creates the metadata, has been applied."""
        return self.partitions > 0

    def is_majority(self, nodes: Iterable[str]) -> bool:
        """Return whether these nodes belong to more than half of the cluster's servers."""
        servers = {server_of(name) for name, row in self.nodes.items() if row.state is not NodeState.REMOVED}
        return 2 * len(servers.intersection(map(server_of, nodes))) > len(servers)

    def machine_of(self, node: str) -> str:
        """Return the machine that the node's server declares, or else the server's name.

        Host names and addresses are deliberately not used: containers hide a shared machine, and a cluster for
        development needs its replicas on one host.
        """
        server = server_of(node)
        row = self.nodes.get(server)
        return (row.location.partition("/")[2] if row else "") or server


class NotCoordinated(Exception):
    """A change was not committed in time. It may still take effect, so check the view before retrying."""


class StaleView(Exception):
    """The metadata has changed since the view from which the change was computed."""


class Metadata(Protocol):
    """The interface between a node and the coordination. It is used only on the event loop's thread."""

    @property
    def view(self) -> ClusterView: ...

    @property
    def expected(self) -> ClusterView:
        """The founding nodes and their liveness, which is all that is known before the cluster is founded."""
        ...

    @property
    def controller(self) -> str:
        """The node that plans the placement; empty if there is none.

        There may briefly be two, in which case the plans of the former one are refused as stale.
        """

    @property
    def joining(self) -> list[str]:
        """The nodes that are connected to this one but are not members yet."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` after each change of ``view`` or ``controller``."""

    async def set_placements(self, placements: Mapping[int, DesiredPlacement], *, seen: int) -> None:
        """Replace the placements of these partitions, which were computed from the view with version ``seen``.

        Raises StaleView or NotCoordinated, in which case a part of a large update may have taken effect.
        """

    async def set_replication(self, replication: int) -> None:
        """Set the desired number of voters per partition. Raises NotCoordinated."""

    async def expect(self, node: str) -> None:
        """Admit a new node, which counts as silent until it connects. Raises NotCoordinated."""

    async def set_state(self, node: str, state: NodeState) -> None:
        """Set the state of all processes of a server. Raises KeyError if there is no such node, or NotCoordinated."""


# ---------------------------------------------------------------- the format on the wire and on disk


class Rows(msgspec.Struct, frozen=True, array_like=True):
    """The encoded form of a `ClusterView`. Fields are only added, at the end and with a default."""

    version: int
    founded_at_ms: int
    partitions: int
    replication: int
    nodes: list[NodeRow]
    placements: dict[int, DesiredPlacement]
    voters: tuple[str, ...]
    generation: int


def to_rows(view: ClusterView) -> Rows:
    nodes, placements = list(view.nodes.values()), dict(view.placements)
    founded = (view.founded_at_ms, view.partitions, view.replication)
    return Rows(view.version, *founded, nodes, placements, view.voters, view.generation)


def from_rows(rows: Rows) -> ClusterView:
    nodes = MappingProxyType({row.name: row for row in rows.nodes})
    placements = MappingProxyType(rows.placements)
    voting = (rows.founded_at_ms, rows.voters, rows.generation)
    return ClusterView(rows.version, rows.partitions, rows.replication, nodes, placements, *voting)
