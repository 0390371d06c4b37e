"""A node's data directory: whose it is, that only one process works on it, which ones did before, and the journal in
it."""

from __future__ import annotations

import itertools
import logging
import os
import struct

import google_crc32c
import msgspec

from holdfast_log.network.hello import START_BYTES
from holdfast_log.node.options import LogOptions
from holdfast_log.raft.membership import decode_configuration
from holdfast_log.runtime.files import Disk, naming, read_file, write_all, write_file
from holdfast_log.types import WalCorrupted, WrongDirectory
from holdfast_log.wal.identity import NodeIdentity, claim_directory, lock_directory, mark_grown
from holdfast_log.wal.wal import Wal

logger = logging.getLogger(__name__)


class LogDirectory(msgspec.Struct, frozen=True):
    path: str
    identity: NodeIdentity
    disk: Disk
    lock: int
    wal: Wal
    lost: bool
    """The node was here before, but its journal is gone or was set aside."""
    starts: bytes
    """See `note_start`; nothing when there are no others to be told."""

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
    meets: bool,
    rebuilds: bool,
) -> LogDirectory:
    """Lock the directory, check whose it is, scan the journal; blocks. ``meets``: there may be other nodes.
    ``rebuilds``: they have all that is in the journal, so a damaged one is set aside and comes again from them. Raises
    DirectoryInUse, WrongDirectory, WalCorrupted, FormatTooNew, OSError."""
    lock = lock_directory(disk, path)
    try:
        claim = claim_directory(disk, path, identity, partitions)
        try:
            wal = _open_wal(path, identity, options, disk)
        except WalCorrupted as damage:
            if not rebuilds or (claim.founded_alone and identity.others):  # only its journal shows that it grew
                raise
            aside = _set_aside(path, disk)
            logger.critical("%s. The journal is kept in %s; what it held comes again from other nodes", damage, aside)
            wal = _open_wal(path, identity, options, disk)
        try:
            if claim.founded_alone and identity.others:
                _require_growth(path, identity, partitions, wal)
                mark_grown(disk, path, identity, partitions)
            if not meets:
                _require_no_others(path, identity, partitions, wal)
            starts = note_start(disk, path) if meets else b""
        except BaseException:
            wal.close()
            raise
    except BaseException:
        disk.close(lock)
        raise
    if wal.torn_bytes:
        logger.warning("cut %d bytes of a flush that a crash had interrupted", wal.torn_bytes)
    return LogDirectory(path, identity, disk, lock, wal, wal.is_new and not claim.fresh, starts)


def _is_shared(identity: NodeIdentity, partitions: int, wal: Wal) -> bool:
    """Return whether the journal shows that another node holds, or has taken over, one of the partitions."""
    indexes = [wal.index(partition) for partition in range(partitions)]
    return any(index.dropped for index in indexes) or any(
        decode_configuration(index.memberships[-1][1]).members - {identity.node}
        for index in indexes
        if index.memberships
    )


def _require_growth(path: str, identity: NodeIdentity, partitions: int, wal: Wal) -> None:
    """A cluster of one must not meet another cluster: both would lead partitions with the same numbers."""
    if not _is_shared(identity, partitions, wal):
        raise WrongDirectory(
            f"{path} holds a cluster that node {identity.node!r} has founded alone, and this node is configured "
            f"for one with {', '.join(identity.others)}. If it was started alone by mistake, empty the directory, and "
            f"the others fill it; if the others are new, list only {identity.node} in its cluster.nodes and start "
            "them with cluster.join"
        )


def _require_no_others(path: str, identity: NodeIdentity, partitions: int, wal: Wal) -> None:
    """Without connections to the other members, the node would wait for a majority for ever."""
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
    """As a whole, so that a crash leaves either all of it or nothing in its place."""
    names = set(disk.list_directory(path))
    name = next(name for number in itertools.count(1) if (name := f"journal.damaged-{number}") not in names)
    disk.rename(f"{path}/journal", f"{path}/{name}")
    disk.sync_directory(path)
    return f"{path}/{name}"


STARTS = "starts"
SLOT_BYTES = 512
_HEAD = struct.Struct("<IQ")
STARTS_MAX = (SLOT_BYTES - _HEAD.size) // START_BYTES
"""Remembered. Whoever missed so many in a row takes the disk for an older one; its node is taken in anew then."""


# ---------------------------------------------------------------- starts


def note_start(disk: Disk, directory: str) -> bytes:
    """Note that this process runs on the disk; returns a random number for each start, joined, the latest first.
    Blocks. Raises OSError.

    By that others notice when a disk is an older copy of itself: the numbers are written before the node speaks to
    anybody, its peers remember the last one that they heard, and a copy that is older than some start lacks its number.

    ::

        0        512      1024        two slots, written in turn, each by itself and where it lies: so a full disk keeps
        +--------+--------+           no node from starting, and a crash loses no more than the start it interrupts |
        slot 0 | slot 1 | +--------+--------+           slot: crc u32 of the rest, number of the start u64, the random
        numbers, 8 bytes each
    """
    path = f"{directory}/{STARTS}"
    if STARTS not in disk.list_directory(directory):
        write_file(disk, path, bytes(2 * SLOT_BYTES))
    content = read_file(disk, path)
    number, before = max(_decode(content[at : at + SLOT_BYTES]) for at in (0, SLOT_BYTES))
    starts = (os.urandom(START_BYTES) + before)[: START_BYTES * STARTS_MAX]
    handle = disk.open(path)
    try:
        with naming(path):
            write_all(disk, handle, [_encode(number + 1, starts)], SLOT_BYTES * ((number + 1) % 2))
            disk.fdatasync(handle)
    finally:
        disk.close(handle)
    return starts


def _encode(number: int, starts: bytes) -> bytes:
    slot = (_HEAD.pack(0, number) + starts).ljust(SLOT_BYTES, b"\0")
    return struct.pack("<I", google_crc32c.value(slot[4:])) + slot[4:]


def _decode(slot: bytes) -> tuple[int, bytes]:
    """Number and starts; nothing of a slot that was never written, or not to its end."""
    if len(slot) < SLOT_BYTES:
        return 0, b""
    crc, number = _HEAD.unpack_from(slot)
    if not number or crc != google_crc32c.value(slot[4:]):
        return 0, b""
    return number, slot[_HEAD.size : _HEAD.size + START_BYTES * min(number, STARTS_MAX)]
