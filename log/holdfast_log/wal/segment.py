"""A segment: one file of the journal.

::

    | header, 1 sector | flush | flush | ... | zeros, written beforehand |

The header sector says what the file is: magic, format version, checksum, sequence, the journal's nonce, and whose it
is. Later formats keep the first sector's layout up to the version, so that an older release can say what it found.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Sequence
from typing import NamedTuple

import google_crc32c
import msgspec

from holdfast_log.record import BadRecord, decode_record
from holdfast_log.runtime.files import Disk, create_filled, naming
from holdfast_log.types import Entry, EntryKind, FormatTooNew, WalCorrupted, WrongDirectory
from holdfast_log.wal.flush import SECTOR_BYTES

FORMAT_VERSION = 1
SEGMENT_SUFFIX = ".segment"
_MAGIC = b"HFSEGMT\x00"
_HEADER = struct.Struct("<8sIIQ16sHH")  # magic, version, crc, sequence, nonce, bytes of cluster, bytes of node
_CRC_AT = 12
_CRC_END = 16
_ZEROS = bytes(64 * 1024)


class SegmentHeader(NamedTuple):
    version: int
    sequence: int
    nonce: bytes
    cluster: str
    node: str


class Segment(msgspec.Struct):
    sequence: int
    path: str
    handle: int
    size: int
    position: int = SECTOR_BYTES  # where the next flush goes; at the header's end nothing was written yet


class BadHeader(ValueError):
    """The first sector is not that of a segment."""


def segment_name(sequence: int) -> str:
    return f"{sequence:016x}{SEGMENT_SUFFIX}"


def encode_segment_header(header: SegmentHeader) -> bytes:
    cluster, node = header.cluster.encode(), header.node.encode()
    sector = _HEADER.pack(_MAGIC, header.version, 0, header.sequence, header.nonce, len(cluster), len(node))
    sector = (sector + cluster + node).ljust(SECTOR_BYTES, b"\0")
    assert len(sector) == SECTOR_BYTES, "NodeIdentity limits the names"
    crc = int(google_crc32c.value(sector[:_CRC_AT] + sector[_CRC_END:]))
    return sector[:_CRC_AT] + crc.to_bytes(4, "little") + sector[_CRC_END:]


def decode_segment_header(sector: bytes) -> SegmentHeader:
    """Raises BadHeader. A header of a newer version has only that field set."""
    if len(sector) < SECTOR_BYTES:
        raise BadHeader(f"the file ends after {len(sector)} bytes, within its header")
    magic, version, crc, sequence, nonce, cluster_bytes, node_bytes = _HEADER.unpack_from(sector)
    if magic != _MAGIC:
        raise BadHeader("this is not the header of a journal segment")
    if crc != google_crc32c.value(sector[:_CRC_AT] + sector[_CRC_END:]):
        raise BadHeader("the checksum of the header does not hold")
    if version > FORMAT_VERSION:
        return SegmentHeader(version, 0, b"", "", "")
    names = sector[_HEADER.size :]
    cluster = names[:cluster_bytes].decode()
    node = names[cluster_bytes : cluster_bytes + node_bytes].decode()
    return SegmentHeader(version, sequence, nonce, cluster, node)


def nonce_seed(nonce: bytes) -> int:
    """What the checksums of the journal with this nonce begin with."""
    return int(google_crc32c.value(nonce))


class SegmentPlan(msgspec.Struct, frozen=True):
    """A segment to be made."""

    directory: str
    header: SegmentHeader
    size: int
    reserve_bytes: int  # how much room on the disk has to be left beside it
    written: bool = True  # see `create_filled`


def create_segment(disk: Disk, plan: SegmentPlan) -> Segment:
    """Raises OSError; ENOSPC already when the reserve would be touched, so that others on the disk can go on."""
    free = disk.free_bytes(plan.directory)
    if free < plan.size + plan.reserve_bytes:
        what = f"the next journal segment needs {plan.size} bytes and {plan.reserve_bytes} in reserve, {free} are free"
        raise OSError(errno.ENOSPC, what, plan.directory)
    path = f"{plan.directory}/{segment_name(plan.header.sequence)}"
    handle = create_filled(disk, path, encode_segment_header(plan.header), plan.size, written=plan.written)
    return Segment(plan.header.sequence, path, handle, plan.size)


def open_segments(disk: Disk, directory: str, cluster: str, node: str) -> tuple[list[Segment], bytes]:
    """The segments in their order, and the journal's nonce; both empty in a fresh directory. What a crash left of a
    segment that was being made is removed. Raises WalCorrupted, FormatTooNew, WrongDirectory, OSError."""
    segments: list[Segment] = []
    nonce = b""
    try:
        for name in disk.list_directory(directory):
            path = f"{directory}/{name}"
            if name.endswith(f"{SEGMENT_SUFFIX}.new"):
                disk.unlink(path)
            elif name.endswith(SEGMENT_SUFFIX):
                handle = disk.open(path)
                segments.append(Segment(0, path, handle, disk.size(handle)))
                header = _read_header(disk, segments[-1], cluster, node)
                if nonce and header.nonce != nonce:
                    raise WalCorrupted(path, 0, "the segment belongs to another journal than those before it")
                segments[-1].sequence, nonce = header.sequence, header.nonce
    except BaseException:
        close_segments(disk, segments)
        raise
    return segments, nonce


def _read_header(disk: Disk, segment: Segment, cluster: str, node: str) -> SegmentHeader:
    path = segment.path
    try:
        header = decode_segment_header(_read(disk, segment, SECTOR_BYTES, 0))
    except BadHeader as error:
        raise WalCorrupted(path, 0, str(error)) from error
    if header.version > FORMAT_VERSION:
        what = f"{path} has format {header.version}, this release knows up to {FORMAT_VERSION}"
        raise FormatTooNew(f"{what}; use a newer release")
    if (header.cluster, header.node) != (cluster, node):
        found, wanted = f"{header.cluster!r}/{header.node!r}", f"{cluster!r}/{node!r}"
        raise WrongDirectory(f"{path} was written by node (cluster/node) {found}, this node is {wanted}")
    if not path.endswith("/" + segment_name(header.sequence)):
        raise WalCorrupted(path, 0, f"the file says that it is segment {header.sequence}")
    return header


def read_content(disk: Disk, segment: Segment) -> bytes:
    """The segment without most of the zeros behind what was written. These are read in pieces, whose memory serves
    again: new memory for a whole segment costs a starting node 50 ms. Raises WalCorrupted, OSError."""
    end = segment.size
    while end > 0:
        start = max(0, end - len(_ZEROS))
        if not _ZEROS.startswith(_read(disk, segment, end - start, start)):
            break
        end = start
    return _read(disk, segment, end, 0)


def _read(disk: Disk, segment: Segment, size: int, offset: int) -> bytes:
    """A sector that the drive can't read is damage like any other: WalCorrupted."""
    try:
        with naming(segment.path):
            return disk.read(segment.handle, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise WalCorrupted(segment.path, offset, f"the disk can't read it ({error})") from error


def close_segments(disk: Disk, segments: list[Segment]) -> None:
    for segment in segments:
        disk.close(segment.handle)


READ_WINDOW_BYTES = 256 * 1024
"""Entries are read through a window of this size: those of other partitions lie in between."""


class Place(msgspec.Struct, frozen=True, gc=False):
    """Where to read one entry."""

    partition: int
    index: int
    segment: Segment
    offset: int
    length: int


def fetch_entries(disk: Disk, places: Sequence[Place], seed: int) -> list[Entry]:
    """Read and check the entries at ``places``. Raises WalCorrupted, OSError."""
    entries = []
    window, start, segment = b"", 0, None
    for place in places:
        offset, end = place.offset, place.offset + place.length
        if place.segment is not segment or not (start <= offset and end <= start + len(window)):
            segment, start = place.segment, offset
            with naming(segment.path):
                window = disk.read(segment.handle, max(place.length, READ_WINDOW_BYTES), start)
        entries.append(_decode(place, window, offset - start, seed))
    return entries


def _decode(place: Place, window: bytes, at: int, seed: int) -> Entry:
    try:
        found = decode_record(window, at, seed)
        if (found.partition, found.index) != (place.partition, place.index):
            raise BadRecord(at, f"entry {found.index} of partition {found.partition} lies there")
    except BadRecord as error:
        what = f"entry {place.index} of partition {place.partition}: {error}"
        raise WalCorrupted(place.segment.path, place.offset, what) from error
    return Entry(found.term, found.index, EntryKind(found.kind), found.payload)
