"""Makes an attempt wait, before it ends, until what it has said about its steps is durable.

An attempt that is lost leaves its steps to the next one, but one that ends leaves nothing. If its last frames are then
lost with the leader, a step runs again although it had a result, runs more often than its policy allows, or has an
unknown outcome although its start was withdrawn.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast_proto.journal.framing import MessageType, encode_frame

_FRAME = encode_frame(MessageType.BARRIER, b"")


class Barrier:
    """Created when an attempt first sends a frame that must be durable before the attempt ends."""

    def __init__(self, send: Callable[[list[bytes]], None]) -> None:
        self._send = send
        self._is_needed = False  # Such frames were sent after the last request.
        self._is_requested = False  # The node has yet to answer.

    @property
    def is_pending(self) -> bool:
        return self._is_needed or self._is_requested

    def require(self) -> None:
        self._is_needed = True

    def passes(self) -> bool:
        """Return whether the frames are durable. If not, `answered` follows, after which the caller asks again."""
        if self._is_needed and not self._is_requested:
            self._is_needed, self._is_requested = False, True
            self._send([_FRAME])
        return not self.is_pending

    def answered(self) -> None:
        self._is_requested = False
