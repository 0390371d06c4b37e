"""The messages of the coordination protocol: MessagePack with a fixed schema and a limit on each field.

pysyncobj stores its commands pickled, but data from other nodes is never unpickled. On the wire and on disk a command
is the JSON text of a `Change`, and each node pickles that text locally (`to_command`).
"""

import pickle
from typing import Annotated

import google_crc32c
import msgspec
from msgspec import Meta

from holdfast_cluster.core.coordination.changes import CHANGE_BYTES_MAX, NODES_MAX
from holdfast_cluster.core.coordination.metadata import Rows

MESSAGE_BYTES_MAX = 16 * 1024 * 1024
BATCH_BYTES_MAX = 4 * 1024 * 1024
"""Limit on the entries of one Append. It exceeds the largest change, so an entry is never split."""

Index = Annotated[int, Meta(ge=0, lt=2**62)]
Term = Annotated[int, Meta(ge=0, lt=2**62)]
Text = Annotated[str, Meta(max_length=CHANGE_BYTES_MAX)]
Request = Annotated[int, Meta(ge=0, lt=2**62)]

NO_OP = b"\x01"
_REGULAR = b"\x00"


class Entry(msgspec.Struct, frozen=True, array_like=True):
    index: Index
    term: Term
    change: Text
    """The encoded change; empty for the no-op entry with which a leader starts its term."""


class RequestVote(msgspec.Struct, frozen=True, array_like=True, tag=1):
    term: Term
    last_index: Index
    last_term: Term


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=2):
    term: Term


class Append(msgspec.Struct, frozen=True, array_like=True, tag=3):
    term: Term
    previous_index: Index
    previous_term: Term
    commit: Index
    entries: list[Entry]


class Acknowledge(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The reply to an Append or a Snapshot from the leader of ``term``."""

    term: Term
    next_index: Index
    reset: bool
    success: bool


class Snapshot(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A snapshot of the metadata. Empty ``data`` is a heartbeat, sent while the snapshot is being written."""

    term: Term
    data: bytes


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Asks the recipient to start an election at once, because the leader is leaving."""

    term: Term


class Propose(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """A change, sent to the node that the sender believes to be the controller."""

    request: Request
    change: Text


class Proposed(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The response to the `Propose` with the same ``request`` number."""

    request: Request
    outcome: Annotated[str, Meta(max_length=64)]
    """The value of a `changes.Outcome`; empty if the change was not committed."""


class MetadataUpdate(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The complete metadata, for nodes without a vote and for nodes that are behind."""

    controller: Annotated[str, Meta(max_length=63)]
    rows: Rows


class ConnectedNodes(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Reports to the controller which nodes the sender is connected to."""

    nodes: Annotated[list[Annotated[str, Meta(max_length=63)]], Meta(max_length=NODES_MAX)]


class Standing(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """The state of the sender's log; see `catching_up`."""

    term: Term
    last_index: Index
    last_term: Term
    has_log: bool
    """False if the log is empty, or if the sender is catching up."""
    leads: bool = False
    wants_reply: bool = False


Consensus = RequestVote | Vote | Append | Acknowledge | Snapshot | TimeoutNow


class VoterMessage(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """A consensus message from one voter to another of the same generation."""

    generation: Annotated[int, Meta(ge=0, lt=2**31)]
    message: Consensus | Standing


Message = VoterMessage | Propose | Proposed | MetadataUpdate | ConnectedNodes

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


class BadMessage(ValueError):
    """The data is not a valid message of this release."""


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def decode(data: bytes) -> Message:
    """Raises BadMessage."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise BadMessage(f"a message of {len(data)} bytes; {MESSAGE_BYTES_MAX} are allowed")
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise BadMessage(str(error)) from error


def to_command(change: str, method: int) -> bytes:
    """Encode a change as pysyncobj pickles a call of the replicated method with this number."""
    return _REGULAR + pickle.dumps((method, (change,)), 2) if change else NO_OP


def to_change(command: bytes) -> str:
    """Return the change in a command that this process has pickled itself."""
    if command == NO_OP:
        return ""
    _, (change,) = pickle.loads(command[1:])  # noqa: S301 - only locally pickled bytes get here
    return str(change)


def seal(data: bytes) -> bytes:
    """Prefix the data with its checksum, for files and snapshots."""
    return int(google_crc32c.value(data)).to_bytes(4, "little") + data


def unseal(sealed: bytes) -> bytes:
    """Verify and remove the checksum. Raises BadMessage if the data is damaged."""
    if len(sealed) < 4 or google_crc32c.value(sealed[4:]) != int.from_bytes(sealed[:4], "little"):
        raise BadMessage("the checksum is wrong")
    return sealed[4:]
