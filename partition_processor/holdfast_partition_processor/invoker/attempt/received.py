"""What `FrameReader` has made of the frames of one flush, for the invoker to act on."""

from __future__ import annotations

import msgspec

from holdfast_partition_processor.model.command import StoredFrame
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES


class Received(msgspec.Struct, gc=False):
    """The frames that arrived for one attempt in one flush."""

    stored: list[StoredFrame] = []
    logged: list[StoredFrame] = []  # Log frames. They are stored too, but don't count as progress of the handler.
    commands: int = 0
    is_progress: bool = False  # Whatever the commands are, the retry count restarts from zero.
    outputs: int = 0  # Output commands. They are not progress: an attempt could fail after its Output forever.
    acks: list[bytes] = []  # The frames to send to the endpoint when these frames are stored.
    ended: bool = False  # No frame may follow. Unless one of the next three is set, the last stored frame ends it.
    error: pb.ErrorMessage | None = None
    reset: ep.Reset | None = None
    hand_back: ep.HandBack | None = None
    granted: int = 0  # Bytes of credit that the endpoint granted.
    control_bytes: int = 0  # Bytes that are not stored, so their credit is returned immediately.
    size: int = 0  # Bytes that are stored.
    non_journal_bytes: int = 0  # The part of `size` that does not go into the journal.
    terminal_code: int | None = None  # Set if they end the attempt, and its Output is a failure.
    has_step_report: bool = False
    has_barrier: bool = False
    offer: bytes | None = None  # The body of the Output that follows from a step's result among these frames.
    has_heartbeat: bool = False  # A running step reports progress.
    fetch: ep.FetchState | None = None  # Of several, only the last is answered; it asks for the same page.
    answers: bytes = b""  # The frames to send to the endpoint at once.
    parks: bool = False  # The response ends while steps wait for permits; see `continuations`.
    running_threads: list[int] = []  # Steps that have ended while their threads still run under permits.
    has_left_thread: bool = False  # A frame reports a thread that the next run may have to wait for.

    @classmethod
    def outside_journal(cls, frames: list[StoredFrame]) -> Received:
        size = sum(HEADER_BYTES + len(frame.body) for frame in frames)
        return cls(stored=frames, size=size, non_journal_bytes=size)
