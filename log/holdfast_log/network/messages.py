"""Messages between nodes other than Raft's own (`raft.message`), and `Parcel`, which addresses one to a group."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from holdfast_log.health.report import DiskReport
from holdfast_log.raft.message import Envelope, Message

LINK_TERM = 0
"""The term of a message that belongs to no group."""


class LinkMessage(Envelope, frozen=True, gc=False):
    """Opaque payloads for the layers above the log. The ``group`` of its `Parcel` is the channel number."""

    payloads: tuple[bytes, ...]


CHUNK_BYTES = 256 * 1024
"""Size of a snapshot chunk: large enough to amortise the request, small enough not to delay heartbeats."""


class FetchSnapshot(Envelope, frozen=True, gc=False):
    """Requests the chunk at ``offset`` of the snapshot that ends with entry ``index``."""

    index: int
    offset: int


class SnapshotChunk(Envelope, frozen=True, gc=False):
    """The ``content`` at ``offset`` of a snapshot of ``size`` bytes.

    ``checksum`` is the CRC32C of the snapshot from its start to the end of this chunk, so chunks of different copies
    can't be mixed. If the snapshot is deleted or unreadable, ``refused`` holds the reason and there is no content.
    """

    index: int
    offset: int
    size: int
    content: bytes
    checksum: int
    refused: str = ""


class Standing(Envelope, frozen=True, gc=False):
    """Reports the term (in the envelope) and the last entry that the sender's disk held when its process started.

    ``flagged`` means that the sender knows that its disk lost data which the group may still rely on. ``readmitted``
    means that this process has cleared that flag. ``wants_standing`` asks for the receiver's standing in return.
    """

    last_index: int
    last_term: int
    flagged: bool = False
    readmitted: bool = False
    wants_standing: bool = False


class Verdict(Envelope, frozen=True, gc=False):
    """The reply to a `Standing`. ``trusted``: the receiver's disk holds everything that the sender remembers of it.

    ``stranger`` means that the group is already running and the receiver is not a member. ``committed`` is the
    term and index of the last entry that the sender knows to be committed.
    """

    trusted: bool
    stranger: bool = False
    committed: tuple[int, int] = (0, 0)


class AskDismissal(Envelope, frozen=True, gc=False):
    """Asks whether the sender has been removed from the group. ``context`` identifies the request."""

    context: int


class Dismissal(Envelope, frozen=True, gc=False):
    """A leader's reply to `AskDismissal`: the removal is committed. A node that is still a member gets no reply."""

    context: int


class SpaceLevel(IntEnum):
    """How short of space a node's volume is; see `node.space`. The numbers are sent to peers."""

    AMPLE = 0
    LOW = 1
    FULL = 2
    EXHAUSTED = 3


class SpaceReport(Envelope, frozen=True, gc=False):
    """The sender's level. It belongs to no group, and goes only to peers that set `Hello.space_reports`."""

    level: SpaceLevel


class DiskMessage(Envelope, frozen=True, gc=False):
    """The state of the sender's disk. It belongs to no group, so its `Parcel` has NO_PARTITION."""

    report: DiskReport


class NodeHeartbeat(Envelope, frozen=True, gc=False):
    """The heartbeats and replies of all resting groups; see `node.heartbeats`. Its `Parcel` has NO_PARTITION.

    ``led`` holds (group, term, commit index) for the groups that the sender leads, and ``heard`` holds (group, term)
    for those whose heartbeats it answers.
    """

    led: tuple[tuple[int, int, int], ...]
    heard: tuple[tuple[int, int], ...]


Content = (
    Message
    | FetchSnapshot
    | SnapshotChunk
    | Standing
    | Verdict
    | AskDismissal
    | Dismissal
    | LinkMessage
    | SpaceReport
    | DiskMessage
    | NodeHeartbeat
)


class Parcel(NamedTuple):
    """A message and the number of the group that it is for."""

    group: int
    message: Content
