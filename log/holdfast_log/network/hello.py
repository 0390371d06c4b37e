"""The handshake in which two nodes identify each other before any other message is read.

A pair of nodes has one connection for Raft, and a second one, the *link*, for the messages of the layers above the log.
"""

from __future__ import annotations

import msgspec

from holdfast_log.types import LogError, server_of
from holdfast_proto.version import PEER_VERSION_MIN, VERSION, describe_old_release

FABRIC_PROTOCOL = 1

START_BYTES = 8


class Hello(msgspec.Struct, frozen=True):
    """The first message in each direction of a connection."""

    cluster: str
    node: str
    incarnation: bytes
    """The random identifier of the sender's WAL. A different value means a different disk."""
    address: str = ""
    """The address at which the sender can be dialled."""
    boot: bytes = b""
    """START_BYTES random bytes for each process start on the sender's disk, latest first. The first identify the
    running process; the others prove that the disk is not an older copy.
    """
    protocol: int = FABRIC_PROTOCOL
    links: bool = False
    """True if the connection carries LinkMessages, False if it carries the messages of Raft groups."""
    format: int = 0
    """The newest format of entries that the sender's consumers read, see `NetworkTransport.format`."""
    replaces: tuple[str, ...] = ()
    """The clusters that the sender's cluster was recovered from. Their members must stop."""
    generation: int = 0
    """When the sender's cluster was last restored from a backup, in ms; 0 if it never was. See `succession`."""
    partitions: int = 0
    """The sender's number of partitions, which a later generation may have changed."""
    dialled: str = ""
    """The node that the sender means to reach; empty in a reply. If another node has taken over that address, it must
    refuse, or the connection would replace the one that it already has with the sender.
    """


def split_starts(boot: bytes) -> list[bytes]:
    """Return the start identifiers in a `Hello.boot`, latest first. There is at least one, which may be empty."""
    return [boot[at : at + START_BYTES] for at in range(0, max(1, len(boot)), START_BYTES)]


class HelloRefused(LogError):
    """The peer is not a node that this one may connect with."""


def check_hello(own: Hello, theirs: Hello, *, expected: str | None = None) -> None:
    """Check the peer's Hello against this node's. Raises HelloRefused.

    ``expected`` is the node that was dialled, or None on an incoming connection.
    """
    if theirs.protocol != own.protocol:
        raise HelloRefused(
            f"node {theirs.node!r} uses protocol {theirs.protocol}, this node ({own.node}) uses {own.protocol}"
        )
    if theirs.cluster in own.replaces:
        raise HelloRefused(f"node {theirs.node!r} belongs to {theirs.cluster!r}, which {own.cluster!r} has replaced")
    if theirs.cluster != own.cluster:
        raise HelloRefused(
            f"node {theirs.node!r} belongs to cluster {theirs.cluster!r}, this node ({own.node}) to {own.cluster!r}"
        )
    check_generation(own, theirs)
    if theirs.node == own.node:
        raise HelloRefused(f"there are two nodes with the name {own.node!r}")
    if not theirs.node or not theirs.incarnation:
        raise HelloRefused("the peer did not identify itself")
    if expected is not None and theirs.node != expected:
        raise HelloRefused(f"dialled node {expected!r} but reached node {theirs.node!r}")
    if theirs.dialled not in ("", own.node):
        raise HelloRefused(f"dialled node {theirs.dialled!r} but reached node {own.node!r}")
    if expected is None and not dials(theirs.node, own.node):
        raise HelloRefused(wrong_direction(own.node, theirs.node))


def check_generation(own: Hello, theirs: Hello) -> None:
    """Raise HelloRefused unless both nodes belong to the same restore of their cluster."""
    if theirs.generation != own.generation:
        older, newer = (theirs, own) if theirs.generation < own.generation else (own, theirs)
        raise HelloRefused(
            f"node {newer.node!r} belongs to a restore from a backup, which {older.node!r} can join only with an empty "
            "data directory"
        )


def outdated_release(node: str) -> str:
    """Return the refusal of a peer whose release is too old for a rolling upgrade."""
    return describe_old_release(
        f"node {node!r}",
        f"put that release back on the upgraded nodes and upgrade all nodes to {PEER_VERSION_MIN} first, or stop all "
        f"nodes and start them on {VERSION} with their data directories",
    )


def finished_upgrade(node: str, format: int) -> str:
    """Return the refusal of a peer that runs the previous release, in a cluster that writes ``format``."""
    return (
        f"node {node!r} runs a release that can't read data format {format}, which the cluster uses now; start it on "
        "the release of the other nodes, with its data directory"
    )


def wrong_direction(dialled: str, dialler: str) -> str:
    """Return the refusal that a newcomer receives when it introduces itself to a node that will dial it.

    The newcomer recognises this exact text, also from other releases, so it must not change.
    """
    return f"node {dialled!r} dials {dialler!r}, not the other way round"


def check_certificate(theirs: Hello, names: frozenset[str]) -> None:
    """Raise HelloRefused unless the peer's server is among ``names``, for which its certificate was issued."""
    if server_of(theirs.node) not in names:
        subjects = ", ".join(sorted(names)) or "no node"
        raise HelloRefused(f"node {theirs.node!r} presented a certificate for {subjects}")


def dials(node: str, other: str) -> bool:
    """Return whether ``node`` dials ``other``. Only one node of a pair dials, so that they share one connection."""
    return node < other
