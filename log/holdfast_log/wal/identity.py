"""The identity file and the lock of a data directory: which node owns it, and that only one process uses it."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from holdfast_log.runtime.files import Disk, read_file, write_file
from holdfast_log.types import DirectoryInUse, FormatTooNew, WrongDirectory

DIRECTORY_FORMAT = 1
UNFINISHED_RESTORE = "restore.unfinished"
"""A file that marks a data directory as incomplete while a restore or a recovery fills it."""
RESTORED = "restored"
"""A file that marks a data directory as the result of a restore or a recovery."""
NAME_BYTES_MAX = 200
"""Longest cluster or node name in UTF-8 bytes. Both names must fit into the first sector of a segment."""


class NodeIdentity(msgspec.Struct, frozen=True):
    """The names of a node and its cluster. Raises ValueError if a name is empty or longer than NAME_BYTES_MAX."""

    cluster: str
    node: str
    others: tuple[str, ...] = ()
    """The nodes that this one founds the cluster with or joins; empty if it founds a cluster alone."""
    has_siblings: bool = False
    """Whether the node's server runs other processes, which may have taken over some of its partitions."""
    standalone: bool = False
    """Whether the node can connect only to those processes, because its server is in no cluster."""

    def __post_init__(self) -> None:
        for kind, name in (("cluster", self.cluster), ("node", self.node)):
            if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
                raise ValueError(f"the {kind}'s name must have 1 to {NAME_BYTES_MAX} bytes, not {name!r}")


class _Format(msgspec.Struct):
    format: int


class _Stored(msgspec.Struct):
    format: int
    cluster: str
    node: str
    partitions: int
    alone: bool = False  # founded by this node alone; others may have joined it since


def lock_directory(disk: Disk, directory: str) -> int:
    """Take the directory's lock; it is held until the handle is closed or the process ends."""
    disk.make_directory(directory)
    try:
        return disk.lock(f"{directory}/lock")
    except BlockingIOError as error:
        raise DirectoryInUse(f"another process uses the data directory {directory}; stop it first") from error


class Claim(NamedTuple):
    fresh: bool
    """The directory had no identity yet."""
    founded_alone: bool
    """This node founded its cluster alone, and has not been configured as one of several since."""


def claim_directory(disk: Disk, directory: str, identity: NodeIdentity, partitions: int) -> Claim:
    """Write the identity into a fresh directory, or check the stored one. Raises WrongDirectory, FormatTooNew."""
    path = f"{directory}/identity.json"
    if "identity.json" not in disk.list_directory(directory):
        alone = not identity.others
        _write(disk, directory, _Stored(DIRECTORY_FORMAT, identity.cluster, identity.node, partitions, alone))
        return Claim(fresh=True, founded_alone=alone)
    stored = _decode(path, directory, read_file(disk, path))
    for name, found, wanted in (
        ("cluster", stored.cluster, identity.cluster),
        ("node", stored.node, identity.node),
    ):
        if found != wanted:
            raise WrongDirectory(f"{directory} holds data of {name} {found!r}, this node is configured as {wanted!r}")
    if stored.partitions != partitions:
        raise WrongDirectory(
            f"{directory} holds data of {stored.partitions} partitions, this node is configured for {partitions}; "
            f"set node.partitions={stored.partitions}. To multiply the number, stop all nodes and run "
            "`holdfast cluster recover --partitions N`, or restore a backup with `holdfast restore --partitions N`"
        )
    return Claim(fresh=False, founded_alone=stored.alone)


def read_identity(disk: Disk, directory: str) -> tuple[NodeIdentity, int]:
    """Return the directory's owner and its number of partitions. Raises WrongDirectory, FormatTooNew, OSError."""
    if "identity.json" not in disk.list_directory(directory):
        raise WrongDirectory(f"{directory} is not the data directory of a node: it has no identity.json")
    path = f"{directory}/identity.json"
    stored = _decode(path, directory, read_file(disk, path))
    return NodeIdentity(stored.cluster, stored.node), stored.partitions


def mark_grown(disk: Disk, directory: str, identity: NodeIdentity, partitions: int) -> None:
    """Record that other nodes have joined the cluster that this node founded alone."""
    _write(disk, directory, _Stored(DIRECTORY_FORMAT, identity.cluster, identity.node, partitions))


def _write(disk: Disk, directory: str, stored: _Stored) -> None:
    write_file(disk, f"{directory}/identity.json", msgspec.json.encode(stored))


def _decode(path: str, directory: str, data: bytes) -> _Stored:
    try:
        version = msgspec.json.decode(data, type=_Format).format
        if version > DIRECTORY_FORMAT:
            detail = f"{directory} has format {version}, this release knows up to {DIRECTORY_FORMAT}"
            raise FormatTooNew(f"{detail}; use a newer release")
        return msgspec.json.decode(data, type=_Stored)
    except msgspec.DecodeError as error:
        raise WrongDirectory(f"{path} can't be read as a node's identity: {error}") from error
