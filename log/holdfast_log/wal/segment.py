"""A segment: one file of the WAL.

::

    | header, 1 sector | flush | flush | ... | zeros, written beforehand |

The header sector holds the magic, format version, checksum, sequence, the WAL's nonce, and the names of cluster and
node. Later formats must retain its layout up to the version, so that an older release can report which format it found.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Sequence
from typing import NamedTuple

import google_crc32c
import msgspec

from holdfast_log.record import BadRecord, decode_record
from holdfast_log.runtime.files import Disk, FileId, create_filled, with_filename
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
    id: FileId
    size: int
    position: int = SECTOR_BYTES  # offset of the next flush; SECTOR_BYTES while the segment is empty


class BadHeader(ValueError):
    """The first sector is not a valid segment header."""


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
    """Decode a header sector. For a newer format only ``version`` is set. Raises BadHeader."""
    if len(sector) < SECTOR_BYTES:
        raise BadHeader(f"the file ends after {len(sector)} bytes, within its header")
    magic, version, crc, sequence, nonce, cluster_bytes, node_bytes = _HEADER.unpack_from(sector)
    if magic != _MAGIC:
        raise BadHeader("this is not the header of a WAL segment")
    if crc != google_crc32c.value(sector[:_CRC_AT] + sector[_CRC_END:]):
        raise BadHeader("the checksum of the header does not match")
    if version > FORMAT_VERSION:
        return SegmentHeader(version, sequence=0, nonce=b"", cluster="", node="")
    names = sector[_HEADER.size :]
    cluster = names[:cluster_bytes].decode()
    node = names[cluster_bytes : cluster_bytes + node_bytes].decode()
    return SegmentHeader(version, sequence, nonce, cluster, node)


def nonce_seed(nonce: bytes) -> int:
    """Return the initial value of all checksums in the WAL that has this nonce."""
    return int(google_crc32c.value(nonce))


class SegmentPlan(msgspec.Struct, frozen=True):
    """The parameters of a segment to create."""

    directory: str
    header: SegmentHeader
    size: int
    reserve_bytes: int  # disk space that must remain free afterwards
    written: bool = True  # see `create_filled`


def create_segment(disk: Disk, plan: SegmentPlan) -> Segment:
    """Create the planned segment. Raises OSError; ENOSPC also if it would use the reserve, which other files need."""
    free = disk.free_bytes(plan.directory)
    if free < plan.size + plan.reserve_bytes:
        detail = f"the next WAL segment needs {plan.size} bytes and {plan.reserve_bytes} in reserve, {free} are free"
        raise OSError(errno.ENOSPC, detail, plan.directory)
    path = f"{plan.directory}/{segment_name(plan.header.sequence)}"
    handle = create_filled(disk, path, encode_segment_header(plan.header), plan.size, written=plan.written)
    return Segment(plan.header.sequence, path, handle, disk.identify(path), plan.size)


def open_segments(disk: Disk, directory: str, cluster: str, node: str) -> tuple[list[Segment], bytes]:
    """Return the segments in order and the WAL's nonce; both are empty in a fresh directory.

    Removes segments whose creation was interrupted by a crash. Raises WalCorrupted, FormatTooNew, WrongDirectory,
    OSError.
    """
    segments: list[Segment] = []
    nonce = b""
    try:
        for name in disk.list_directory(directory):
            path = f"{directory}/{name}"
            if name.endswith(f"{SEGMENT_SUFFIX}.new"):
                disk.unlink(path)
            elif name.endswith(SEGMENT_SUFFIX):
                id, handle = disk.identify(path), disk.open(path)
                segments.append(Segment(sequence=0, path=path, handle=handle, id=id, size=disk.size(handle)))
                header = _read_header(disk, segments[-1], cluster, node)
                if nonce and header.nonce != nonce:
                    raise WalCorrupted(path, 0, "the segment belongs to a different WAL than the preceding ones")
                segments[-1].sequence, nonce = header.sequence, header.nonce
    except BaseException:
        close_segments(disk, segments)
        raise
    return segments, nonce


def _read_header(disk: Disk, segment: Segment, cluster: str, node: str) -> SegmentHeader:
    path = segment.path
    try:
        header = decode_segment_header(_read(disk, segment, SECTOR_BYTES, offset=0))
    except BadHeader as error:
        raise WalCorrupted(path, 0, str(error)) from error
    if header.version > FORMAT_VERSION:
        detail = f"{path} has format {header.version}, this release knows up to {FORMAT_VERSION}"
        raise FormatTooNew(f"{detail}; use a newer release")
    if (header.cluster, header.node) != (cluster, node):
        found, wanted = f"{header.cluster!r}/{header.node!r}", f"{cluster!r}/{node!r}"
        raise WrongDirectory(f"{path} was written by node (cluster/node) {found}, this node is {wanted}")
    if not path.endswith("/" + segment_name(header.sequence)):
        raise WalCorrupted(path, 0, f"its header identifies it as segment {header.sequence}")
    return header


def read_content(disk: Disk, segment: Segment) -> bytes:
    """Return the segment's bytes without most of the trailing zeros. Raises WalCorrupted, OSError.

    The zeros are read in small pieces whose memory is reused: allocating a whole segment would add 50 ms to a node's
    start.
    """
    end = segment.size
    while end > 0:
        start = max(0, end - len(_ZEROS))
        if not _ZEROS.startswith(_read(disk, segment, end - start, start)):
            break
        end = start
    return _read(disk, segment, end, offset=0)


def _read(disk: Disk, segment: Segment, size: int, offset: int) -> bytes:
    """Read from a segment. An unreadable sector (EIO) is damage like any other, and raises WalCorrupted."""
    try:
        with with_filename(segment.path):
            return disk.read(segment.handle, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise WalCorrupted(segment.path, offset, f"the disk can't read it ({error})") from error


def close_segments(disk: Disk, segments: list[Segment]) -> None:
    for segment in segments:
        disk.close(segment.handle)


READ_WINDOW_BYTES = 256 * 1024
"""Size of each read when fetching entries, which are interleaved with those of other partitions."""


class EntryLocation(msgspec.Struct, frozen=True, gc=False):
    """The location of one entry in a segment."""

    partition: int
    index: int
    segment: Segment
    offset: int
    length: int


def fetch_entries(disk: Disk, locations: Sequence[EntryLocation], seed: int) -> list[Entry]:
    """Read and check the entries at ``locations``. Raises WalCorrupted, OSError."""
    entries = []
    window, start, segment = b"", 0, None
    for location in locations:
        offset, end = location.offset, location.offset + location.length
        if location.segment is not segment or not (start <= offset and end <= start + len(window)):
            segment, start = location.segment, offset
            with with_filename(segment.path):
                window = disk.read(segment.handle, max(location.length, READ_WINDOW_BYTES), start)
        entries.append(_decode(location, window, offset - start, seed))
    return entries


def _decode(location: EntryLocation, window: bytes, at: int, seed: int) -> Entry:
    try:
        found = decode_record(window, at, seed)
        if (found.partition, found.index) != (location.partition, location.index):
            raise BadRecord(at, f"found entry {found.index} of partition {found.partition} instead")
    except BadRecord as error:
        detail = f"entry {location.index} of partition {location.partition}: {error}"
        raise WalCorrupted(location.segment.path, location.offset, detail) from error
    return Entry(found.term, found.index, EntryKind(found.kind), found.payload)
