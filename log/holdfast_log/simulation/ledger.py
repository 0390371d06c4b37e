"""The invariants of a public log, checked against a model that reads each committed entry once, and a test producer.

The rules:

==================  ====================================================================================================
appended once       each sequence of a producer is in the log once, after its predecessor
at its offset       acknowledged records are at the offsets that were reported, and nowhere else
all readers alike   every reader of an offset reads the record that was appended there
nothing missed      the reported end of the log covers everything acknowledged before the request
==================  ====================================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from holdfast_log.public.entry_format import RecordsHeader, decode_header, decode_records
from holdfast_log.public.producers import Appended
from holdfast_log.public.public_log import PublicLog
from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulation.history import History, require
from holdfast_log.types import Entry, EntryKind, LogError


class Ledger:
    """The model of one public log."""

    def __init__(self) -> None:
        self.records: list[bytes] = []
        """All records by offset, including trimmed ones."""

        self.acknowledged = 0
        """The offset after the last record that was acknowledged to a producer."""

        self.applied = 0
        self._next_sequences: dict[bytes, int] = {}

    def on_entry(self, entry: Entry) -> None:
        """Apply an entry that some replica was delivered, unless it is already applied."""
        if entry.index <= self.applied:
            return
        assert entry.index == self.applied + 1, "entries are delivered in order"
        self.applied = entry.index
        if entry.kind is not EntryKind.NORMAL:
            return
        header = decode_header(entry.payload)
        if not isinstance(header, RecordsHeader):
            return
        follows = header.first_offset == len(self.records)
        require(follows, "appended once", f"entry {entry.index} starts at {header.first_offset}, {len(self.records)}")
        for append in header.appends:
            expected = self._next_sequences.get(append.producer_id, append.first_sequence)
            right = append.first_sequence == expected
            require(right, "appended once", f"{append} follows sequence {expected}")
            self._next_sequences[append.producer_id] = append.first_sequence + append.count
        self.records += decode_records(entry.payload, header, 0, header.count, len(entry.payload))

    def on_appended(self, records: Sequence[bytes], first_sequence: int, places: Sequence[Appended]) -> None:
        """Check the offsets that a producer received for ``records``."""
        for place in places:
            if place.first_offset is None:
                continue
            start = place.first_sequence - first_sequence
            sent = list(records[start : start + place.count])
            end = place.first_offset + place.count
            stored = self.records[place.first_offset : end]
            require(stored == sent, "at its offset", f"{place}: sent {sent}, found {stored}")
            self.acknowledged = max(self.acknowledged, end)

    def on_tail(self, asked_at: int, next_offset: int) -> None:
        """Check the end of the log, ``next_offset``, reported to a request made when ``asked_at`` were acknowledged."""
        complete = asked_at <= next_offset <= len(self.records)
        require(complete, "nothing missed", f"the log ends at {next_offset}, but {asked_at} were acknowledged")

    def on_read(self, offset: int, records: Sequence[bytes]) -> None:
        stored = self.records[offset : offset + len(records)]
        require(stored == list(records), "all readers alike", f"read {records} at {offset}, expected {stored}")


RESPONSE_TIMEOUT_SECONDS = 1.0
RETRY_SECONDS = 0.05

LogRequest = Callable[[PublicLog], None]


class Logs(Protocol):
    """Access to the public logs of a simulated cluster."""

    def ask_log(self, ask: LogRequest) -> None:
        """Run ``ask`` in a node's process, preferably the leader's. It may run later, or never."""


class Producer:
    """Appends records to a public log in order, and retries each append until it is acknowledged."""

    def __init__(self, number: int, logs: Logs, ledger: Ledger, time: VirtualTime, history: History) -> None:
        self._name = b"producer-%d" % number
        self._logs = logs
        self._ledger = ledger
        self._time = time
        self._history = history
        self._waiting: list[list[bytes]] = []  # the first is in flight
        self._sequence = 0  # the sequence of the first record in flight
        self._record_count = 0
        self._tries = 0

    @property
    def idle(self) -> bool:
        return not self._waiting

    def append(self, count: int, size: int) -> None:
        records = [b"%s:%d:" % (self._name, self._record_count + number) + bytes(size) for number in range(count)]
        self._record_count += count
        self._waiting.append(records)
        if len(self._waiting) == 1:
            self._try()

    def _try(self) -> None:
        """Start a new attempt. The outcomes of earlier ones are ignored from now on."""
        self._tries += 1
        attempt = self._tries
        self._logs.ask_log(lambda log: self._ask(log, attempt))
        self._time.call_later(RESPONSE_TIMEOUT_SECONDS, lambda: self._again(attempt))

    def _ask(self, log: PublicLog, attempt: int) -> None:
        if attempt != self._tries or not self._waiting:
            return
        records, sequence = self._waiting[0], self._sequence
        try:
            log.append(
                self._name,
                sequence,
                records,
                lambda places: self._done(attempt, records, sequence, places),
                lambda error: self._failed(attempt),
            )
        except LogError:
            self._failed(attempt)

    def _done(self, attempt: int, records: list[bytes], sequence: int, places: Sequence[Appended]) -> None:
        self._ledger.on_appended(records, sequence, places)
        if attempt == self._tries:
            self._history.note(f"{self._name.decode()} has appended up to {sequence + len(records)}")
            self._tries += 1
            self._waiting.pop(0)
            self._sequence = sequence + len(records)
            if self._waiting:
                self._try()

    def _failed(self, attempt: int) -> None:
        self._time.call_later(RETRY_SECONDS, lambda: self._again(attempt))

    def _again(self, attempt: int) -> None:
        if attempt == self._tries and self._waiting:
            self._try()
