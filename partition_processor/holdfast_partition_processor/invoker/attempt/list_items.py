"""Sends an attempt the items that its handler has read from lists, ahead of the completion that has their positions.

::

    in the journal     ReadList │                             completion: positions 0 to 600 │ Run ...
    on the stream      ReadList │ ListItems │ ... │ ListItems │ completion                   │ Run ...

A long range is read in pages, within the partition's budget for each loop iteration. The attempt's later frames wait
behind it. In request-response mode the request is a single message, so all of its items are read at once.

The items are pinned while the invocation runs. If some are missing, it has just completed, and its attempt is about to
be aborted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Protocol

from holdfast_partition_processor.invoker.attempt.attempt import OPEN, Attempt
from holdfast_partition_processor.invoker.attempt.state_reads import StateReads
from holdfast_partition_processor.model.command import Target
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType, decode_frames, encode_frame

PAGE_ITEMS_MAX = 256
PAGE_BYTES_MAX = 60 * 1024
"""Most bytes of values in one frame. A larger item has a frame of its own."""
_COMPLETION = int(MessageType.READ_LIST_COMPLETION)


class ListHost(Protocol):
    """The operation of the partition that reads lists."""

    def read_list(self, target: Target, name: bytes, positions: range, bytes_max: int) -> list[bytes]:
        """See `objects.lists.read_page`."""


class ListItems:
    """Inserts the items of lists into the frames for the attempts of one partition."""

    def __init__(self, host: ListHost, budget: StateReads) -> None:
        self._host = host
        self._budget = budget
        self._unsent: dict[Attempt, deque[Iterator[bytes]]] = {}  # For the attempts that wait for budget.

    def insert(self, target: Target, frames: bytes) -> bytes:
        """Return ``frames`` with all items that their completions refer to."""
        return b"".join(self._pieces(target, frames))

    def send(self, attempt: Attempt, frames: bytes, write: Callable[[Attempt, bytes], None]) -> None:
        """Pass ``frames`` and their items to ``write`` in order, as far as the budget allows, and the rest later."""
        is_waiting = attempt in self._unsent
        self._unsent.setdefault(attempt, deque()).append(self._pieces(attempt.invocation.target, frames))
        if not is_waiting:
            self._advance(attempt, write)

    def _advance(self, attempt: Attempt, write: Callable[[Attempt, bytes], None]) -> None:
        unsent = self._unsent.pop(attempt)
        while unsent and attempt.phase is OPEN:
            piece = next(unsent[0], None)
            if piece is None:
                unsent.popleft()
            elif piece:
                write(attempt, piece)
            elif self._budget.is_exhausted:
                self._unsent[attempt] = unsent
                self._budget.later(partial(self._advance, attempt, write))
                return

    def _pieces(self, target: Target, frames: bytes) -> Iterator[bytes]:
        """Yield ``frames`` in pieces, with pages of items between them. An empty piece precedes each read of a page."""
        position = 0
        for code, _, start, end in decode_frames(frames, body_bytes_max=len(frames)):
            if code == _COMPLETION:
                if position < start - HEADER_BYTES:
                    yield frames[position : start - HEADER_BYTES]
                position = start - HEADER_BYTES
                yield from self._pages(target, pb.Notification.FromString(frames[start:end]))
        yield frames[position:]

    def _pages(self, target: Target, completion: pb.Notification) -> Iterator[bytes]:
        found = completion.list_range
        positions = range(found.first, found.end)
        while positions:
            yield b""
            values = self._host.read_list(target, found.key, positions[:PAGE_ITEMS_MAX], PAGE_BYTES_MAX)
            if not values:
                return
            positions = positions[len(values) :]
            body = ep.ListItems(completion_id=completion.completion_id, values=values).SerializeToString()
            self._budget.count(len(values), len(body))
            yield encode_frame(MessageType.LIST_ITEMS, body)
