"""Opens a node's data directory: its lock, its identity, its record of process starts, and its WAL."""

from __future__ import annotations

import itertools
import logging
import os
import struct

import google_crc32c
import msgspec

from holdfast_log.network.hello import START_BYTES
from holdfast_log.node.options import LogOptions
from holdfast_log.node.succession import ClusterReplaced, read_successor
from holdfast_log.raft.membership import decode_configuration
from holdfast_log.runtime.files import Disk, read_file, with_filename, write_all, write_file
from holdfast_log.types import WalCorrupted, WrongDirectory, server_of
from holdfast_log.wal.identity import (
    RESTORED,
    UNFINISHED_RESTORE,
    NodeIdentity,
    claim_directory,
    lock_directory,
    mark_grown,
)
from holdfast_log.wal.wal import Wal

logger = logging.getLogger(__name__)


class LogDirectory(msgspec.Struct, frozen=True):
    path: str
    identity: NodeIdentity
    disk: Disk
    lock: int
    wal: Wal
    lost: bool
    """Whether the node used this directory before, but its WAL is missing or was set aside."""
    starts: bytes
    """The result of `record_start`; empty if the node has no transport."""

    def close(self) -> None:
        self.wal.close()
        self.disk.close(self.lock)


def open_log_directory(
    path: str,
    identity: NodeIdentity,
    partitions: int,
    options: LogOptions,
    disk: Disk,
    *,
    has_peers: bool,
    can_rebuild: bool,
) -> LogDirectory:
    """Lock the directory, check its identity and scan the WAL. Blocks.

    ``has_peers`` is whether there may be peers. ``can_rebuild`` is whether they hold everything in the WAL, so that a
    damaged one can be set aside and rebuilt from them. Raises DirectoryInUse, WrongDirectory, WalCorrupted,
    FormatTooNew, OSError.
    """
    lock = lock_directory(disk, path)
    try:
        if UNFINISHED_RESTORE in disk.list_directory(path):
            raise WrongDirectory(f"{path} holds an unfinished restore or recovery; run it again, or empty it")
        if successor := read_successor(disk, path):
            raise ClusterReplaced(path, successor)
        claim = claim_directory(disk, path, identity, partitions)
        try:
            wal = _open_wal(path, identity, options, disk)
        except WalCorrupted as damage:
            # only the WAL can prove that the cluster grew
            if not can_rebuild or (claim.founded_alone and identity.others):
                raise
            aside = _set_aside(path, disk)
            logger.critical("%s. The WAL was moved to %s and will be rebuilt from the other nodes", damage, aside)
            wal = _open_wal(path, identity, options, disk)
        try:
            if claim.founded_alone and identity.others:
                _require_growth(path, identity, partitions, wal)
                mark_grown(disk, path, identity, partitions)
            if identity.others and RESTORED in disk.list_directory(path):
                _require_first(path, identity, partitions, wal)
            if not has_peers or identity.standalone:
                _require_no_others(path, identity, partitions, wal)
            starts = record_start(disk, path, options.start_mark) if has_peers else b""
        except BaseException:
            wal.close()
            raise
    except BaseException:
        disk.close(lock)
        raise
    if wal.torn_bytes:
        logger.warning("discarded %d bytes of a flush that a crash had interrupted", wal.torn_bytes)
    return LogDirectory(path, identity, disk, lock=lock, wal=wal, lost=wal.is_new and not claim.fresh, starts=starts)


def _is_shared(identity: NodeIdentity, partitions: int, wal: Wal) -> bool:
    """Return whether the WAL shows that another node holds, or has taken over, one of the partitions.

    The other processes of this node's server don't count while it runs them.
    """
    indexes = [wal.index(partition) for partition in range(partitions)]
    latest = [decode_configuration(index.memberships[-1][1]) for index in indexes if index.memberships]
    members = {member for configuration in latest for member in configuration.members}
    if identity.has_siblings:
        return any(server_of(member) != server_of(identity.node) for member in members)
    return any(index.dropped for index in indexes) or bool(members - {identity.node})


def _require_growth(path: str, identity: NodeIdentity, partitions: int, wal: Wal) -> None:
    """Refuse to join a single-node cluster to another cluster: both would lead partitions with the same numbers."""
    if not _is_shared(identity, partitions, wal):
        raise WrongDirectory(
            f"{path} holds a cluster that node {identity.node!r} has founded alone, and this node is configured "
            f"for one with {', '.join(identity.others)}. If it was started alone by mistake, empty the directory, and "
            f"the others fill it; if the others are new, list only {identity.node} in its cluster.nodes and start "
            "them with cluster.join"
        )


def _require_first(path: str, identity: NodeIdentity, partitions: int, wal: Wal) -> None:
    """Let only one node of a cluster start from a restore or recovery. Several would each lead every partition."""
    first = min(identity.others)
    if first < identity.node and not _is_shared(identity, partitions, wal):
        raise WrongDirectory(
            f"{path} was restored or recovered, which is done only on the node whose name sorts first, {first}. Do "
            "it there, and start this node on an empty directory"
        )


def _require_no_others(path: str, identity: NodeIdentity, partitions: int, wal: Wal) -> None:
    """Refuse to run a cluster's member alone: without connections it would wait for a majority forever."""
    if _is_shared(identity, partitions, wal):
        raise WrongDirectory(
            f"{path} belongs to a cluster of several nodes, and this node is configured to run alone; "
            "set cluster.nodes or cluster.join as before"
        )


def _open_wal(path: str, identity: NodeIdentity, options: LogOptions, disk: Disk) -> Wal:
    return Wal.open(
        f"{path}/journal",
        disk=disk,
        identity=identity,
        segment_bytes=options.segment_bytes,
        reserve_bytes=options.disk_reserve_bytes,
    )


def _set_aside(path: str, disk: Disk) -> str:
    """Rename the WAL's directory, which is atomic across crashes, and return its new path."""
    names = set(disk.list_directory(path))
    name = next(name for number in itertools.count(1) if (name := f"journal.damaged-{number}") not in names)
    disk.rename(f"{path}/journal", f"{path}/{name}")
    disk.sync_directory(path)
    return f"{path}/{name}"


STARTS = "starts"
SLOT_BYTES = 512
_HEAD = struct.Struct("<IQ")
STARTS_MAX = (SLOT_BYTES - _HEAD.size) // START_BYTES
"""Number of starts retained. A peer that missed this many treats the disk as an older copy and readmits the node."""


# ---------------------------------------------------------------- starts


def record_start(disk: Disk, directory: str, mark: bytes = b"") -> bytes:
    """Record a random identifier for this process start, and return all retained identifiers, latest first.

    This lets peers detect that a disk was replaced by an older copy. The identifier is durable before the node contacts
    any peer, each peer remembers the last one that it saw, and a copy made before that start lacks it.

    The file has two slots of 512 bytes that are overwritten alternately, in place. A full disk therefore can't prevent
    a start, and a crash loses at most the start that it interrupts. A slot holds the CRC32C of its remainder (u32), the
    number of the start (u64), and the identifiers (8 bytes each).

    Blocks. Raises OSError.
    """
    path = f"{directory}/{STARTS}"
    if STARTS not in disk.list_directory(directory):
        write_file(disk, path, bytes(2 * SLOT_BYTES))
    content = read_file(disk, path)
    number, before = max(_decode(content[at : at + SLOT_BYTES]) for at in (0, SLOT_BYTES))
    starts = (os.urandom(START_BYTES - len(mark)) + mark + before)[: START_BYTES * STARTS_MAX]
    handle = disk.open(path)
    try:
        with with_filename(path):
            write_all(disk, handle, [_encode(number + 1, starts)], SLOT_BYTES * ((number + 1) % 2))
            disk.fdatasync(handle)
    finally:
        disk.close(handle)
    return starts


def _encode(number: int, starts: bytes) -> bytes:
    slot = (_HEAD.pack(0, number) + starts).ljust(SLOT_BYTES, b"\0")
    return struct.pack("<I", google_crc32c.value(slot[4:])) + slot[4:]


def _decode(slot: bytes) -> tuple[int, bytes]:
    """Return a slot's start number and identifiers, or (0, b"") if it was never written completely."""
    if len(slot) < SLOT_BYTES:
        return 0, b""
    crc, number = _HEAD.unpack_from(slot)
    if not number or crc != google_crc32c.value(slot[4:]):
        return 0, b""
    return number, slot[_HEAD.size : _HEAD.size + START_BYTES * min(number, STARTS_MAX)]
