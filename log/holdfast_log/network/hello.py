"""How two nodes make sure whom they talk to, before anything else is read."""

from __future__ import annotations

import msgspec

from holdfast_log.types import LogError

FABRIC_PROTOCOL = 1

START_BYTES = 8


class Hello(msgspec.Struct, frozen=True):
    cluster: str
    node: str
    incarnation: bytes
    """Random bytes that are as old as the sender's journal: another value is another disk."""
    address: str = ""
    """Where the sender can be dialled."""
    boot: bytes = b""
    """START_BYTES random bytes for each start of a process on the sender's disk, the latest first: the first ones are
    as old as the sender's process, and the others show that the disk is no older copy."""
    protocol: int = FABRIC_PROTOCOL
    links: bool = False
    """What the connection is for: LinkMessages, or what groups say."""
    checksums: bool = False
    """The sender can check what follows the Hellos. Done when both can: earlier releases can't."""
    format: int = 0
    """The newest format of entries that the sender's consumers read, see `NetworkTransport.format`."""


class HelloRefused(LogError):
    """The other side is none that this node may talk to."""


def check_hello(own: Hello, theirs: Hello, *, expected: str | None = None) -> None:
    """``expected``: the node that was dialled; None for one that dials. Raises HelloRefused."""
    if theirs.protocol != own.protocol:
        what = f"protocol {theirs.protocol}, this node ({own.node}) speaks {own.protocol}"
        raise HelloRefused(f"node {theirs.node!r} speaks {what}")
    if theirs.cluster != own.cluster:
        what = f"is of cluster {theirs.cluster!r}, this node ({own.node}) is of {own.cluster!r}"
        raise HelloRefused(f"node {theirs.node!r} {what}")
    if theirs.node == own.node:
        raise HelloRefused(f"there are two nodes with the name {own.node!r}")
    if not theirs.node or not theirs.incarnation:
        raise HelloRefused("the other side does not say which node it is")
    if expected is not None and theirs.node != expected:
        raise HelloRefused(f"node {theirs.node!r} answers where {expected!r} was dialled")
    if expected is None and not dials(theirs.node, own.node):
        raise HelloRefused(wrong_direction(own.node, theirs.node))


def wrong_direction(dialled: str, dialler: str) -> str:
    """The refusal that a newcomer gets when it introduces itself to a node that will dial it."""
    return f"node {dialled!r} dials {dialler!r}, not the other way round"


def check_certificate(theirs: Hello, names: frozenset[str]) -> None:
    """A certificate may name several nodes. Raises HelloRefused."""
    if theirs.node not in names:
        whose = ", ".join(sorted(names)) or "nobody"
        raise HelloRefused(f"node {theirs.node!r} shows a certificate that is for {whose}")


def dials(node: str, other: str) -> bool:
    """Of each two nodes one dials, so that there is one connection."""
    return node < other
