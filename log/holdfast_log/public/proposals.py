"""Batches the requests of one loop iteration, or of a period of back-pressure, and proposes them as one entry.

::

    append ─▶ waiting ─▶ flush, one entry ─▶ propose ─▶ in flight ─▶ take, when it is committed

If a proposal is refused, all waiting requests are refused too. Otherwise a producer's later request could overtake the
refused one, whose retry would then look like a duplicate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence

import msgspec

from holdfast_log.public.entry_format import (
    ProducerAppend,
    RecordsHeader,
    Trim,
    checksum_of,
    encode_records,
    encode_trim,
)
from holdfast_log.public.errors import SequenceGap, UnknownProducer
from holdfast_log.public.producers import Appended, Producers
from holdfast_log.public.state import LogState
from holdfast_log.types import Entry, LogError, PartitionLog


class Admission:
    """Detects duplicates and gaps, using the committed state plus the leader's own waiting and proposed appends.

    It exists only on a leader that has applied the first entry of its term, and thus knows every entry of the log: all
    uncommitted ones are its own. It is dropped when leadership ends; whatever was committed is then in `LogState`.
    """

    def __init__(self, committed: Producers) -> None:
        self._committed = committed
        self._pending: dict[bytes, list[int]] = {}  # by producer: [next sequence, number of uncommitted appends]

    def next_sequence(self, producer_id: bytes) -> int | None:
        pending = self._pending.get(producer_id)
        if pending is not None:
            return pending[0]
        known = self._committed.get(producer_id)
        return None if known is None else known.next_sequence

    def admit(self, producer_id: bytes, first_sequence: int, count: int) -> int:
        """Return how many of the records are duplicates, and mark the others as pending.

        Raises SequenceGap or UnknownProducer without changing anything.
        """
        expected = self.next_sequence(producer_id)
        if expected is None:
            if first_sequence != 0:
                raise UnknownProducer(producer_id.decode(), first_sequence)
            expected = 0
        if first_sequence > expected:
            raise SequenceGap(producer_id.decode(), first_sequence, expected)
        known = min(count, expected - first_sequence)
        if known < count:
            pending = self._pending.setdefault(producer_id, [expected, 0])
            pending[0] = first_sequence + count
            pending[1] += 1
        return known

    def committed(self, producer_id: bytes) -> None:
        """Note that this producer's oldest pending append is now in the committed state."""
        pending = self._pending[producer_id]
        pending[1] -= 1
        if not pending[1]:
            del self._pending[producer_id]

    def set_pending(self, appends: Iterable[ProducerAppend]) -> None:
        """Replace the pending appends with ``appends``, in this order."""
        self._pending.clear()
        for append in appends:
            pending = self._pending.setdefault(append.producer_id, [0, 0])
            pending[0] = append.first_sequence + append.count
            pending[1] += 1


ENTRY_RECORDS_MAX = 65_536
"""Records at which an entry is closed, because it is applied in a single loop iteration."""

Done = Callable[[Sequence[Appended]], None]
Failed = Callable[[LogError], None]


class Append(msgspec.Struct, frozen=True):
    """An append request. ``records`` are the last of its ``count`` records: those that are not duplicates.

    Without any records, the request only waits for those ahead of it.
    """

    producer_id: bytes
    first_sequence: int
    count: int
    records: Sequence[bytes]
    size: int
    done: Done
    failed: Failed


class TrimRequest(msgspec.Struct, frozen=True):
    before_offset: int
    done: Callable[[], None]
    failed: Failed


Request = Append | TrimRequest


class Proposal(msgspec.Struct, frozen=True):
    """A proposed entry. ``starts`` holds, for each request, the number of its first record in the entry."""

    term: int
    index: int
    content: RecordsHeader | Trim
    requests: Sequence[Request]
    starts: Sequence[int]


class Proposals:
    """The waiting and in-flight requests of one leader in one term."""

    def __init__(
        self,
        log: PartitionLog,
        state: LogState,
        entry_bytes: int,
        explain: Callable[[LogError], LogError],
        entry_time: Callable[[], int | None],
    ) -> None:
        """``explain`` translates an error about the group into one about the public log. ``entry_time`` returns the
        time for an entry, or None if it must not be dated."""
        self._entry_time = entry_time
        self.waiting_bytes = 0
        self.admission = Admission(state.producers)
        self._log = log
        self._state = state
        self._entry_bytes = entry_bytes
        self._explain = explain
        self._end_offset = state.next_offset  # the end of the log, including proposals in flight
        self._waiting: deque[Request] = deque()
        self._in_flight: deque[Proposal] = deque()

    @property
    def idle(self) -> bool:
        return not self._waiting and not self._in_flight

    def add(self, request: Request) -> None:
        self._waiting.append(request)
        if isinstance(request, Append):
            self.waiting_bytes += request.size

    def flush(self) -> None:
        """Propose the waiting requests for as long as the log is writable."""
        while self._waiting and self._log.writable:
            requests = self._next_requests()
            try:
                self._in_flight.append(self._propose(requests))
            except LogError as error:
                self._refuse(requests, self._explain(error))
                return

    def take(self, entry: Entry) -> Proposal | None:
        """Remove and return the proposal that ``entry`` commits, or None if this leader did not propose it."""
        if not self._in_flight or self._in_flight[0].index != entry.index:
            return None
        proposal = self._in_flight.popleft()
        assert proposal.term == entry.term, "a deposed leader's proposals are abandoned"
        if isinstance(proposal.content, RecordsHeader):
            for append in proposal.content.appends:
                self.admission.committed(append.producer_id)
        return proposal

    def abandon(self, error: LogError) -> None:
        """Fail all requests because leadership ended. A later leader may still commit those in flight."""
        requests = [request for proposal in self._in_flight for request in proposal.requests]
        requests += self._waiting
        self._in_flight.clear()
        self._waiting.clear()
        self.waiting_bytes = 0
        for request in requests:
            request.failed(error)

    # ------------------------------------------------------------

    def _next_requests(self) -> list[Request]:
        """Take the requests for the next entry: one trim, or as many appends as fit."""
        if isinstance(self._waiting[0], TrimRequest):
            return [self._waiting.popleft()]
        taken: list[Request] = []
        size = count = 0
        while self._waiting:
            request = self._waiting[0]
            if isinstance(request, TrimRequest):
                break
            size += request.size
            count += len(request.records)
            if taken and (size > self._entry_bytes or count > ENTRY_RECORDS_MAX):
                break
            taken.append(self._waiting.popleft())
            self.waiting_bytes -= request.size
        return taken

    def _propose(self, requests: list[Request]) -> Proposal:
        """Propose ``requests`` as one entry. Raises LogError without appending anything."""
        content: RecordsHeader | Trim
        first, starts = requests[0], list[int]()
        if isinstance(first, TrimRequest):
            producers = self._producers_at_end()
            content = Trim(first.before_offset, self._end_offset, producers.encode(), producers.is_dated)
            payload = encode_trim(content)
        else:
            payload, content = self._join(requests, starts)
        term, index = self._log.propose(payload)
        if isinstance(content, RecordsHeader):
            self._end_offset += content.count
        return Proposal(term, index, content, requests, starts)

    def _join(self, requests: list[Request], starts: list[int]) -> tuple[bytes, RecordsHeader]:
        records: list[bytes] = []
        appends: list[ProducerAppend] = []
        time_ms = self._entry_time()
        for request in requests:
            assert isinstance(request, Append)
            start, count = len(records), len(request.records)
            starts.append(start)
            if request.producer_id and count:
                sequence = request.first_sequence + request.count - count
                first, last = request.records[0], request.records[-1]
                checksums = None if time_ms is None else (checksum_of(first), checksum_of(last))
                appends.append(ProducerAppend(request.producer_id, start, count, sequence, checksums))
            records += request.records
        return encode_records(self._end_offset, appends, records, time_ms)

    def _producers_at_end(self) -> Producers:
        """Return the producers as they will be once all proposals in flight are committed."""
        producers = self._state.producers.copy()
        for proposal in self._in_flight:
            if isinstance(proposal.content, RecordsHeader):
                producers.record_entry(proposal.content)
        return producers

    def _refuse(self, requests: list[Request], error: LogError) -> None:
        refused = [*requests, *self._waiting]
        self._waiting.clear()
        self.waiting_bytes = 0
        contents = [p.content for p in self._in_flight if isinstance(p.content, RecordsHeader)]
        self.admission.set_pending(append for content in contents for append in content.appends)
        for request in refused:
            request.failed(error)
