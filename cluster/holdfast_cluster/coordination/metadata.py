"""What the nodes of a cluster know of each other, and how they change it.

::

    announce, set_wishes, … ─▶ coordination ─▶ the same rows on every node ─▶ ClusterView ─▶ whoever subscribed

There is only what can be rebuilt: nodes announce themselves again, wishes are computed again. What a partition's voters
really are stands in its own log. So a row that is late, lost or wrong costs time, never data.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from types import MappingProxyType
from typing import Protocol

import msgspec

REPLICATION_MAX = 7
"""Three nodes may be lost then. More copies would only make each append slower."""


class NodeState(Enum):
    ACTIVE = "active"
    DRAINING = "draining"
    """It gives everything up that it holds, and gets nothing new."""
    REMOVED = "removed"
    """It has left for good; a node that comes back under its name is refused until an operator adds it again."""


class Addresses(msgspec.Struct, frozen=True):
    """Where a node is reached, each as host:port; empty where it does not listen."""

    fabric: str
    http: str = ""
    grpc: str = ""
    admin: str = ""


class NodeRow(msgspec.Struct, frozen=True):
    name: str
    addresses: Addresses
    zone: str = ""
    state: NodeState = NodeState.ACTIVE
    alive: bool = True
    """Whether the controller is connected with it."""
    since_ms: int = 0
    """Since when it is alive, or silent, by the controller's clock."""
    seen_by: str = ""
    """While the controller isn't connected with it: a node that is. So it is no lost node."""


class DesiredPlacement(msgspec.Struct, frozen=True):
    """Who should keep a partition. The group's leader compares it with who does, and takes one safe step at a time."""

    voters: tuple[str, ...]
    """Names of nodes, sorted."""
    leader: str = ""
    """Who of them should lead; empty: whoever does."""
    held: bool = False
    """An operator chose the leader: it does not change for the sake of balance."""


class ClusterView(msgspec.Struct, frozen=True):
    """All rows at one moment; the same for the same version on every node."""

    version: int = 0
    """Grows with each change."""
    partitions: int = 0
    """As founded; 0 before that."""
    replication: int = 0
    """Wished voters for each partition; fewer when there are fewer nodes."""
    nodes: Mapping[str, NodeRow] = msgspec.field(default_factory=lambda: MappingProxyType({}))
    wishes: Mapping[int, DesiredPlacement] = msgspec.field(default_factory=lambda: MappingProxyType({}))
    """By partition; one without a wish stays as it is."""
    founded_at_ms: int = 0
    """When its rows began: again when all of them were lost."""
    voters: tuple[str, ...] = ()
    """The nodes that agree on the rows for all."""
    generation: int = 0
    """How often the voters have been replaced by others."""

    @property
    def founded(self) -> bool:
        return self.partitions > 0


class NotCoordinated(Exception):
    """A change could not be agreed on in time. It may still come into force: look at the view before trying again."""


class StaleView(Exception):
    """Something else changed since the view that the change was computed from."""


class Metadata(Protocol):
    """The seam between a node and its coordination. All of it belongs to the event loop's thread."""

    @property
    def view(self) -> ClusterView: ...

    @property
    def expected(self) -> ClusterView:
        """The founding nodes, and who of them is there: all that is known before anything is agreed on."""
        ...

    @property
    def controller(self) -> str:
        """The node that plans for all; empty when nobody does at present. There may be two for a moment: what a former
        one still computes is refused as stale."""

    @property
    def joining(self) -> list[str]:
        """The nodes that are connected to this one but are not members yet."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Told after each change of ``view`` or ``controller``."""

    async def set_placements(self, wishes: Mapping[int, DesiredPlacement], *, seen: int) -> None:
        """Replace the wishes for these partitions. ``seen`` is the version of the view from which they follow. Raises
        StaleView, NotCoordinated: of many some may be in force then."""

    async def set_replication(self, replication: int) -> None:
        """From now on partitions are to have so many voters. Raises NotCoordinated."""

    async def expect(self, node: str) -> None:
        """Let in a node that nobody knows yet; it is silent until it comes. Raises NotCoordinated."""

    async def set_state(self, node: str, state: NodeState) -> None:
        """Raises KeyError when there is no such node, NotCoordinated."""


# ---------------------------------------------------------------- as it travels to other nodes and lies on the disk


class Rows(msgspec.Struct, frozen=True, array_like=True):
    """Fields are only added, at the end and with a default."""

    version: int
    founded_at_ms: int
    partitions: int
    replication: int
    nodes: list[NodeRow]
    wishes: dict[int, DesiredPlacement]
    voters: tuple[str, ...]
    generation: int


def to_rows(view: ClusterView) -> Rows:
    nodes, wishes = list(view.nodes.values()), dict(view.wishes)
    founded = (view.founded_at_ms, view.partitions, view.replication)
    return Rows(view.version, *founded, nodes, wishes, view.voters, view.generation)


def from_rows(rows: Rows) -> ClusterView:
    nodes = MappingProxyType({row.name: row for row in rows.nodes})
    wishes = MappingProxyType(rows.wishes)
    voting = (rows.founded_at_ms, rows.voters, rows.generation)
    return ClusterView(rows.version, rows.partitions, rows.replication, nodes, wishes, *voting)
