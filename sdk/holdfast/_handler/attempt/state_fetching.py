"""Gets the state of a large object that the node has not sent with the start of an attempt.

A *miss* is a read of a value that the attempt does not know. A read of a known value does not wait, and programs rely
on that: writes that follow each other are stored together, and no other task, update, timeout or cancellation comes
between a read and a write. So an attempt that has only a *selection* of the state does not wait at a miss. It drops its
unsent commands, and starts again with more. It asks for all state before anything that rules such a restart out:

* The handler emits an item, which may depend on the commands that a restart would drop.
* It may go on while one of its steps runs, which a restart would cut off.
* It is shared, has read state, and waits. After a restart it would read another version.

If the state is too large to be sent whole, a miss is recorded as a lazy read, and takes a round trip through the log.
Beside it goes a FetchState, which the node answers from its tables. From the third such round trip on, the answer has a
page of further values, so a handler that reads everything has few misses. Pages are not in the journal: a read records
the value that it has used, so replay does not depend on them.
"""

from __future__ import annotations

from collections import deque

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType, encode_frame

ROUND_TRIPS_WITHOUT_PAGE = 2
"""Most handlers read a few values, and would not use a page."""
NAMES_MAX = 1_000
"""A handler that lacks more values asks for all state."""


class StateFetcher:
    """The misses and pages of one attempt, and then of the attempts that are pipelined behind it.

    `receive` runs on the event loop, `request` and `restart` while the handler is blocked, and the rest in the handler.
    """

    def __init__(self, fetching: ep.StateFetching, *, is_writer: bool) -> None:
        self.is_selection = fetching.is_selection
        """Whether another start of the attempt can bring more state."""
        self.is_writer = is_writer
        """Whether the attempt is the only one that changes the state."""
        self.pages: deque[ep.StatePage] = deque()
        """Those that are not merged yet. A handler in a thread may be using its values when one arrives."""
        self._start: bytes | None = fetching.start  # Where the next page begins; None after the last one.
        self._has_gaps = fetching.has_gaps
        self._missed: list[bytes] = []  # since the handler last blocked
        self._missed_keys = False  # likewise
        self._has_listed = False
        self._round_trips = 0
        self._read_lazily: set[bytes] = set()  # Only in a shared handler, for which a page may be older than these.

    @property
    def has_missed(self) -> bool:
        return bool(self._missed) or self._missed_keys

    def miss(self, name: bytes) -> None:
        self._missed.append(name)
        if not self.is_writer:
            self._read_lazily.add(name)

    def miss_keys(self) -> None:
        self._missed_keys = self._has_listed = True

    def request(self) -> list[bytes]:
        """Return the FetchState, if any, for the misses since the handler last blocked."""
        names, self._missed, self._missed_keys = self._missed, [], False
        if not names:
            return []
        self._round_trips += 1
        request = ep.FetchState(names=names[:NAMES_MAX])
        if self._round_trips > ROUND_TRIPS_WITHOUT_PAGE and self._start is not None:
            request.start = self._start
            request.extent = ep.FetchState.LARGEST_PAGE if self._has_listed else ep.FetchState.PAGE
        return [encode_frame(MessageType.FETCH_STATE, request.SerializeToString())]

    def restart(self, *, needs_all: bool) -> bytes:
        """Return the frame that hands the attempt back for the values that it lacks."""
        if needs_all or self._missed_keys or len(self._missed) > NAMES_MAX:
            message = ep.HandBack(all_state=True)
        else:
            message = ep.HandBack(state_names=self._missed)
        return encode_frame(MessageType.HAND_BACK, message.SerializeToString())

    def receive(self, body: bytes) -> None:
        """Take a StatePage. Raises DecodeError."""
        page = ep.StatePage.FromString(body)
        self._has_gaps |= page.has_gaps
        if page.is_last:
            self._start = None
        elif self._start is not None:
            self._start = max(self._start, page.next)
        self.pages.append(page)

    def merge(self, values: dict[bytes, bytes | None], expires_at_ms: dict[bytes, int]) -> bool:
        """Add the values of the received pages, and return whether ``values`` now has all that exist.

        A known value stays, because it may be a write that the node had not applied when it read the page."""
        is_complete = False
        while self.pages:
            page = self.pages.popleft()
            for each in page.expiring:
                if each.name not in values:
                    expires_at_ms[each.name] = each.expires_at_ms
            for name, value in (*zip(page.names, page.values, strict=True), *((name, None) for name in page.absent)):
                if name not in self._read_lazily:
                    values.setdefault(name, value)
            is_complete |= page.is_last
        return is_complete and self.is_writer and not self._has_gaps
