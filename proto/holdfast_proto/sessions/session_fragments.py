"""Sends a session's large messages in fragments, at the pace at which the other end receives them.

::

    Fragmenter ── SessionFlush.fragment ──▶ proxies, a relaying node ──▶ Reassembler
               ◀─ SessionFlush.receipts ───

grpcio and relays pass on only whole messages, so a peer would seem silent for as long as a large one travels.

Only about a second's worth of fragments is under way. Otherwise the buffers along the route would keep delivering long
after the sender has frozen, and heartbeats, pings and other sessions would wait behind them. Fragments grow with the
rate, since each costs a node one read. This module does no IO.

Until a late receipt shows that the link is narrow, a *burst* leaves without waiting. A result that stayed in its
process for some round trips could be lost in another call's crash, or wait for a step that holds the GIL.
"""

from __future__ import annotations

import math
from collections import deque

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import FRAME_BYTES_MAX

MESSAGE_BYTES_MAX = 2 * FRAME_BYTES_MAX
"""Maximum size of a message in either direction; a larger one ends the call. It is twice the frame limit, so that a
slightly oversized frame is still read and fails only its own handler's run.
"""
UNPACED_BYTES_MAX = 16 * 1024
"""A message with at most this many bytes of frames is neither split nor counted."""
WINDOW_BYTES_MIN, WINDOW_SECONDS = 64 * 1024, 1.0
"""This many bytes may lack their receipts, plus as many as were confirmed within this time."""
BURST_BYTES = 1280 * 1024
"""A little more than a connection writes in one loop iteration."""
NARROW_SECONDS = 60.0
"""For this long after a receipt that took `WINDOW_SECONDS`, there are no bursts."""
RECEIPTS_PER_WINDOW = 4
FRAGMENTS_PER_WINDOW = 8
"""The smallest fragments have 8 KiB, because TCP may leave one of a full link's connections a few packets a second."""
RECEIPT_BYTES_MAX = 2 * 1024 * 1024
"""A receipt is requested after this many bytes at the latest, in case a fast link has become slow."""
FRAGMENT_BYTES_MAX = 384 * 1024
"""An ordinary full message fits into one. If a fast link drops to 1 Mbit/s, its worker still does not seem stalled."""
FRAGMENT_BYTES_MIN = 1024
"""Only a message's last fragment may be smaller. That bounds the number of parts that a receiver holds."""
SLOW_SECONDS = 0.5
"""A transfer that has lasted this long delays the session's other messages noticeably."""
STARVING_SECONDS = 1.0
"""A transfer that has not advanced for this long may have lost its share of the link to another."""
STUCK_SECONDS = 5.0
"""A transfer that has not advanced for this long is no longer a reason to wait."""


class BadFragment(Exception):
    """The peer broke the rules of fragments or receipts."""


class Transfer:
    """The progress of large messages that follow each other without a pause, in one direction."""

    def __init__(self) -> None:
        self.is_open = False
        self._began_at = self._advanced_at = 0.0  # Both are valid while it is open.

    def begin(self, now: float) -> None:
        self.is_open = True
        self._began_at = self._advanced_at = now

    def advance(self, now: float) -> None:
        self._advanced_at = now

    def end(self) -> None:
        self.is_open = False

    def is_moving(self, now: float) -> bool:
        return self.is_open and now - self._advanced_at < STUCK_SECONDS

    def is_starving(self, now: float) -> bool:
        return self.is_moving(now) and now - self._advanced_at >= STARVING_SECONDS

    def is_slow(self, now: float) -> bool:
        return self.is_moving(now) and now - self._began_at >= SLOW_SECONDS


class Fragmenter:
    """The sending end. It holds one message at a time."""

    def __init__(self) -> None:
        self.message = b""
        """The message that is not completely sent yet, if there is one."""
        self.transfer = Transfer()
        self._position = 0  # The bytes of `message` that are sent.
        self._continues = False  # `Fragment.continues` of the latest fragment.
        self._unrequested_bytes = 0  # Those sent since the latest request for a receipt.
        self._unconfirmed: deque[tuple[float, int]] = deque()  # When each receipt was requested, and its bytes.
        self._confirmed: deque[tuple[float, int]] = deque()  # The times and bytes of the receipts in the window.
        self._window_bytes = WINDOW_BYTES_MIN
        self._proven_bytes = 0  # The largest window since the latest late receipt, up to a burst.
        self._narrow_until = -math.inf

    def take(self, now: float, *, has_successor: bool) -> bytes | None:
        """Return what to send next of `message`, or None while receipts are awaited. ``has_successor`` says that
        another large message waits."""
        self._expire_receipts(now)
        window_bytes = max(self._window_bytes, self._proven_bytes)
        burst_bytes = 0 if now < self._narrow_until else BURST_BYTES
        if sum(size for _, size in self._unconfirmed) >= max(window_bytes, burst_bytes):
            return None
        receipt_bytes = min(window_bytes // RECEIPTS_PER_WINDOW, RECEIPT_BYTES_MAX)
        data = self._cut(min(window_bytes // FRAGMENTS_PER_WINDOW, FRAGMENT_BYTES_MAX))
        is_first, self._continues = not self._continues, bool(self.message) or has_successor
        self._unrequested_bytes += len(data)
        is_receipt_due = self._unrequested_bytes >= receipt_bytes
        if is_first:
            if not (self._continues or is_receipt_due):
                return data  # The whole message needs no envelope.
            self.transfer.begin(now)
        if wants_receipt := is_receipt_due or not self._continues:
            self._unconfirmed.append((now, self._unrequested_bytes))
            self._unrequested_bytes = 0
        return self._encode(data, wants_receipt=wants_receipt)

    def take_rest(self) -> bytes:
        """Return all that is left of `message` as one fragment, whatever the window allows."""
        self._continues = False
        return self._encode(self._cut(len(self.message)), wants_receipt=False)

    def on_receipts(self, count: int, now: float) -> None:
        """Raises BadFragment."""
        if count > len(self._unconfirmed):
            raise BadFragment(f"{count} receipts, but {len(self._unconfirmed)} were requested")
        is_late = now - self._unconfirmed[0][0] >= WINDOW_SECONDS
        size = sum(self._unconfirmed.popleft()[1] for _ in range(count))
        self._confirmed.append((now, size))
        self._window_bytes += size
        self._expire_receipts(now)
        if is_late:
            self._narrow_until, self._proven_bytes = now + NARROW_SECONDS, 0
        else:
            self._proven_bytes = max(self._proven_bytes, min(self._window_bytes, BURST_BYTES))
        if self._unconfirmed or self._continues:
            self.transfer.advance(now)
        else:
            self.transfer.end()

    def _expire_receipts(self, now: float) -> None:
        while self._confirmed and self._confirmed[0][0] <= now - WINDOW_SECONDS:
            self._window_bytes -= self._confirmed.popleft()[1]

    def _cut(self, size: int) -> bytes:
        data = self.message[self._position : self._position + size]
        self._position += size
        if self._position >= len(self.message):
            self.message, self._position = b"", 0
        return data

    def _encode(self, data: bytes, *, wants_receipt: bool) -> bytes:
        flush = ep.SessionFlush()
        fragment = flush.fragment  # Filling it in place saves a copy.
        fragment.data, fragment.is_last = data, not self.message
        fragment.continues, fragment.wants_receipt = self._continues, wants_receipt
        return flush.SerializeToString()


class Reassembler:
    """The receiving end."""

    def __init__(self) -> None:
        self.receipts = 0
        """The number of receipts that the peer waits for. Whoever sends them resets it."""
        self.transfer = Transfer()
        self._parts: list[bytes] = []
        self._size = 0

    def add(self, fragment: ep.Fragment, now: float) -> bytes | None:
        """Return the message that ``fragment`` completes, or None. Raises BadFragment."""
        data = fragment.data
        self._size += len(data)
        if self._size > MESSAGE_BYTES_MAX:
            raise BadFragment(f"fragments of a message of more than {MESSAGE_BYTES_MAX} bytes")
        if len(data) < FRAGMENT_BYTES_MIN and not fragment.is_last:
            raise BadFragment(f"a fragment of {len(data)} bytes, the minimum is {FRAGMENT_BYTES_MIN}")
        self._parts.append(data)
        self.receipts += fragment.wants_receipt
        if not fragment.continues:
            self.transfer.end()
        elif self.transfer.is_open:
            self.transfer.advance(now)
        else:
            self.transfer.begin(now)
        if not fragment.is_last:
            return None
        parts, self._parts, self._size = self._parts, [], 0
        return b"".join(parts)
