"""The changes to the cluster metadata, and `apply`, which computes the next view from the previous one.

Every node applies the same changes in the same order, so `apply` depends on nothing else. A change that is no longer
valid (its node is gone, or the view has moved on) leaves the view unchanged, and its outcome reports that.

Changes are encoded as JSON, so their tags and field names are part of the stored format.

A *view* is one version of the metadata.
"""

from collections.abc import Mapping
from enum import Enum
from types import MappingProxyType
from typing import Annotated, assert_never

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from holdfast_cluster.core.coordination.metadata import (
    REPLICATION_MAX,
    Addresses,
    ClusterView,
    DesiredPlacement,
    NodeRow,
    NodeState,
    Rows,
    from_rows,
)
from holdfast_log.types import server_of

NODES_MAX = 256
"""Far more nodes than a cluster has; the limit stops announcements from filling every node's memory. Removed nodes
count, but are evicted for new ones.
"""
CHANGE_BYTES_MAX = 512 * 1024
PLACEMENTS_MAX = 512
"""Placements in one change. This many fit in CHANGE_BYTES_MAX with the most voters and the longest names."""

Name = Annotated[str, Meta(min_length=1, max_length=63)]


class Found(msgspec.Struct, frozen=True, tag="found"):
    """Founds the cluster. It is the first effective change, and it fixes the number of partitions."""

    at_ms: int
    partitions: Annotated[int, Meta(ge=1, le=1_024)]
    replication: Annotated[int, Meta(ge=1, le=9)]
    voters: tuple[Name, ...] = ()
    founders: dict[Name, str] = {}
    """Fabric address of each founder. Founders start as silent, so one that never starts is noticed and replaced."""


class Adopt(msgspec.Struct, frozen=True, tag="adopt"):
    """The first change of a new generation of voters, which carries the metadata of the previous generation."""

    rows: Rows


class SetVoters(msgspec.Struct, frozen=True, tag="voters"):
    """The last change of a generation of voters, which names their successors."""

    voters: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=5)]
    seen: int


class Announce(msgspec.Struct, frozen=True, tag="announce"):
    """Publishes a node's addresses: when it joins, when it has moved, and when its row was lost."""

    name: Name
    addresses: Addresses
    location: Annotated[str, Meta(max_length=255)] = msgspec.field(default="", name="zone")
    at_ms: int = 0


class SetState(msgspec.Struct, frozen=True, tag="state"):
    """Sets the state of a node. For a server's first process, it also sets the state of the other processes."""

    name: Name
    state: NodeState


class Forget(msgspec.Struct, frozen=True, tag="forget"):
    """Deletes the row of a process that its server no longer runs, unless replicas are still assigned to it."""

    name: Name


class SetReplication(msgspec.Struct, frozen=True, tag="replication"):
    """Changes the replication factor; the next plan follows it."""

    replication: Annotated[int, Meta(ge=1, le=REPLICATION_MAX)]


class SetAlive(msgspec.Struct, frozen=True, tag="alive"):
    """Records the controller's observation that a node has connected or become silent."""

    name: Name
    alive: bool
    since_ms: int
    seen_by: Annotated[str, Meta(max_length=63)] = ""


class SetPlacements(msgspec.Struct, frozen=True, tag="wishes"):
    placements: dict[int, DesiredPlacement] = msgspec.field(name="wishes")
    """The desired placement of each partition. It is stored under its released name."""
    seen: int
    """The version of the view from which the placements were computed."""


Change = Found | Adopt | Announce | SetState | Forget | SetReplication | SetAlive | SetPlacements | SetVoters


class Outcome(Enum):
    """The result of applying a change. STALE means that it was computed from an older version of the view."""

    DONE = "done"
    STALE = "stale"
    NO_SUCH_NODE = "no such node"
    REFUSED = "refused"
    WRONG_GENERATION = "not here"
    """This generation of voters has not started, or has been replaced. The change may be proposed again."""


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Change)


class BadChange(ValueError):
    """The text is not a change that this release can decode."""


def encode_change(change: Change) -> str:
    return _encoder.encode(change).decode()


def decode_change(text: str) -> Change:
    """Raises BadChange."""
    if len(text) > CHANGE_BYTES_MAX:
        raise BadChange(f"a change of {len(text)} characters; {CHANGE_BYTES_MAX} are allowed")
    try:
        return _decoder.decode(text)
    except msgspec.DecodeError as error:
        raise BadChange(str(error)) from error


def apply(view: ClusterView, change: Change) -> tuple[ClusterView, Outcome]:
    """Return the view after ``change``, and the outcome."""
    # Found and Adopt are valid only before the metadata exists, and all other changes only afterwards.
    if view.founded is isinstance(change, Found | Adopt):
        return view, Outcome.REFUSED if view.founded else Outcome.WRONG_GENERATION
    match change:
        case Found():
            founded = {"partitions": change.partitions, "replication": change.replication}
            rows = {
                name: NodeRow(name, Addresses(address), alive=False, since_ms=change.at_ms)
                for name, address in sorted(change.founders.items())
            }
            first = _next(view, founded_at_ms=change.at_ms, voters=change.voters, **founded)
            return replace(first, nodes=MappingProxyType(rows)), Outcome.DONE
        case Adopt():
            return _next(from_rows(change.rows)), Outcome.DONE
        case SetVoters():
            if change.seen != view.version:
                return view, Outcome.STALE
            return _next(view, voters=change.voters, generation=view.generation + 1), Outcome.DONE
        case Announce():
            return _announce(view, change)
        case SetState():
            return _set_state(view, change)
        case Forget():
            return _forget(view, change.name)
        case SetReplication(replication):
            if replication == view.replication:
                return view, Outcome.DONE
            return _next(view, replication=replication), Outcome.DONE
        case SetAlive():
            return _update(view, change.name, alive=change.alive, since_ms=change.since_ms, seen_by=change.seen_by)
        case SetPlacements():
            if change.seen != view.version:
                return view, Outcome.STALE
            return _next(view, placements=MappingProxyType({**view.placements, **change.placements})), Outcome.DONE
        case _:
            assert_never(change)


def _announce(view: ClusterView, change: Announce) -> tuple[ClusterView, Outcome]:
    known = view.nodes.get(change.name)
    if known is None:
        if len(view.nodes) >= NODES_MAX:
            departed = _oldest_removed(view)
            if departed is None:
                return view, Outcome.REFUSED
            view = replace(view, nodes={name: row for name, row in view.nodes.items() if name != departed})
        server = view.nodes.get(server_of(change.name))
        state = NodeState.ACTIVE if server is None else server.state
        row = NodeRow(change.name, change.addresses, change.location, state, since_ms=change.at_ms)
    elif known.state is NodeState.REMOVED:
        return view, Outcome.REFUSED
    else:
        row = msgspec.structs.replace(known, addresses=change.addresses, location=change.location)
        if not known.alive:
            row = msgspec.structs.replace(row, alive=True, since_ms=change.at_ms, seen_by="")
    return (view if row == known else _with_nodes(view, {change.name: row})), Outcome.DONE


def _set_state(view: ClusterView, change: SetState) -> tuple[ClusterView, Outcome]:
    if change.name not in view.nodes:
        return view, Outcome.NO_SUCH_NODE
    rows = {
        name: replace(row, state=change.state)
        for name, row in view.nodes.items()
        if change.name in (name, server_of(name)) and row.state is not change.state
    }
    return (_with_nodes(view, rows) if rows else view), Outcome.DONE


def _forget(view: ClusterView, name: str) -> tuple[ClusterView, Outcome]:
    if name not in view.nodes:
        return view, Outcome.DONE
    if name in view.voters or any(name in desired.voters for desired in view.placements.values()):
        return view, Outcome.REFUSED
    remaining = {other: row for other, row in view.nodes.items() if other != name}
    return _next(view, nodes=MappingProxyType(remaining)), Outcome.DONE


def _oldest_removed(view: ClusterView) -> str | None:
    """Return the removed node that has been silent longest and holds no vote or partition, if there is one."""
    needed = {*view.voters, *(name for desired in view.placements.values() for name in desired.voters)}
    departed = [row for row in view.nodes.values() if row.state is NodeState.REMOVED and not row.alive]
    return min(((row.since_ms, row.name) for row in departed if row.name not in needed), default=(0, None))[1]


def _update(view: ClusterView, name: str, **changed: object) -> tuple[ClusterView, Outcome]:
    known = view.nodes.get(name)
    if known is None:
        return view, Outcome.NO_SUCH_NODE
    row = msgspec.structs.replace(known, **changed)
    return (view if row == known else _with_nodes(view, {name: row})), Outcome.DONE


def _with_nodes(view: ClusterView, rows: Mapping[str, NodeRow]) -> ClusterView:
    return _next(view, nodes=MappingProxyType(dict(sorted({**view.nodes, **rows}.items()))))


def _next(view: ClusterView, **changed: object) -> ClusterView:
    return replace(view, version=view.version + 1, **changed)
