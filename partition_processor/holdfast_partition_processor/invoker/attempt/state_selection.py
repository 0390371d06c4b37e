"""Chooses which state is sent with an attempt, so that a call pays for what it reads and not for its object's size.

A *selection* is a part of the state: at first, the values that the handler's last two attempts have both read. If the
SDK needs others, it hands the attempt back with their names, or asks for all state, and the attempt *restarts*; see
`holdfast._handler.attempt.state_fetching`. One rule decides between a selection and the whole object:

    An attempt gets the whole object if that costs no more than one restart, or than twice its restarts so far.

Costs are counted in bytes, as in `state_reads`. If an attempt gets all state after restarts, the handler's next
attempts begin with its allowance, so that they don't repeat those restarts.

Where even "all state" is only a part of the object, a restart can't help. The SDK then reads lazily, and sends
FetchState beside each read. The answer is a *page* of further values from the tables, without the log.

All that is kept here is a hint, which a new leader does without. Apps that can't fetch get all state that fits.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import chain, takewhile
from math import inf
from typing import Protocol

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt.state_reads import SMALL_BYTES_MAX, VALUE_BYTES, StateReads
from holdfast_partition_processor.model.command import StoredFrame, Target
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import Expiring
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, decode_frames, encode_frame

EAGER_ROWS_MAX = 10_000
"""Most values that are sent at once, however small, because reading them blocks the event loop."""
RESTART_BYTES = 256 * VALUE_BYTES
"""The cost of a restart without its journal and state, and of a lazy read. Each takes about a millisecond of CPU."""
REQUEST_FACTOR = 8
"""In request-response mode a restart costs this many times as much, because it is another request."""
READ_AHEAD_FACTOR = 4
"""A page grows by this many times the size of the values that were read, so that it also covers large values."""
RECHECK_ATTEMPTS = 64
"""A hint expires after this many attempts: an object may have shrunk, and a handler may do with a selection."""
LARGE_OBJECTS_MAX = 4_096
"""The large objects that a partition remembers, so that their calls don't scan them."""
HABITS_MAX = 256
NAMES_MAX = 1_000
"""The largest selection."""

_LAZY_READ = int(MessageType.GET_LAZY_STATE)
_READS = frozenset((_LAZY_READ, int(MessageType.GET_EAGER_STATE)))

Row = tuple[bytes, bytes | Expiring]


class StateHost(Protocol):
    """The operation of the partition that reads state."""

    def read_state(self, service: str, key: str, names: Sequence[bytes] | None, start: bytes = b"") -> Iterable[Row]:
        """Return the unexpired state of one object: those of ``names`` that exist, or all from ``start`` on."""


class EagerState(msgspec.Struct, frozen=True):
    """The state that is sent with the start of an attempt; `NO_STATE` for a service."""

    entries: Sequence[tuple[bytes, bytes]]
    partial: bool
    """Whether the object may have further entries."""
    absent: Sequence[bytes] = ()
    """Requested names that have no value."""
    expiring: Sequence[tuple[bytes, int]] = ()
    """Name and expiry time of the entries that have a time to live."""
    fetching: ep.StateFetching | None = None
    """Set if the app may fetch the further entries."""


NO_STATE = EagerState((), partial=True)


class Habit:
    """What the recent attempts of a handler have needed of large objects."""

    __slots__ = ("_allowance", "_backoff", "_latest", "_left", "names")

    def __init__(self) -> None:
        self._latest = frozenset[bytes]()
        self.names = frozenset[bytes]()
        """Those that both of the last two observed attempts have read."""
        self._allowance = 0.0  # With which an attempt has last got all state after restarts.
        self._left = 0  # How many further attempts begin with that allowance.
        self._backoff = 0  # The next value of `_left`.

    def add_reads(self, read: frozenset[bytes], *, had_all: bool) -> None:
        self.names, self._latest = self._latest & read, read
        if not had_all:
            self._backoff = 0

    def add_allowance(self, allowance: float) -> None:
        """Note that an attempt has needed all state. The more often that happens in a row, the longer it counts."""
        self._allowance = allowance
        self._left, self._backoff = self._backoff, min(RECHECK_ATTEMPTS, 2 * self._backoff + 2)

    def take_allowance(self) -> float:
        if not self._left:
            return 0
        self._left -= 1
        return self._allowance


class Selection:
    """What one attempt on a large object is sent and what it reads. It lasts through the attempt's restarts."""

    __slots__ = ("_read", "habit", "names", "restart_bytes", "spent_bytes")

    def __init__(self) -> None:
        self.habit: Habit | None = None
        """Set by the first start that finds the object large."""
        self.names: frozenset[bytes] | None = frozenset()
        """None once the attempt has asked for all state, or has got it."""
        self.restart_bytes = RESTART_BYTES
        """The cost of the latest start, which is wasted if the attempt is handed back."""
        self.spent_bytes = 0
        """The cost of its restarts so far."""
        self._read = set[bytes]()

    def widen(self, hand_back: ep.HandBack) -> None:
        """Note that the app has handed the attempt back for lack of state."""
        assert self.names is not None
        self.spent_bytes += self.restart_bytes
        names = self.names.union(hand_back.state_names)
        has_grown = len(self.names) < len(names) <= NAMES_MAX  # This also bounds the restarts of a faulty app.
        self.names = names if has_grown and not hand_back.all_state else None

    def observe(self, frames: Iterable[StoredFrame], is_last: bool) -> None:
        """Note the reads among the frames that are stored. The attempt's last frames update the handler's habit."""
        for frame in frames:
            if frame.type in _READS and len(self._read) < NAMES_MAX:  # Both commands have the name in the same field.
                self._read.add(pb.GetLazyStateCommandMessage.FromString(frame.body).key)
        if is_last and self.habit is not None:
            self.habit.add_reads(frozenset(self._read), had_all=self.names is None)


class _LargeObject(msgspec.Struct):
    restarts: float
    """A scan has found that the object costs more than this many times `RESTART_BYTES`."""
    attempts_left: int


class StateSelector:
    """Reads the state for the attempts of one partition whose handlers have no option for it."""

    def __init__(self, host: StateHost, budget: StateReads, bytes_max: int) -> None:
        self._host = host
        self._budget = budget
        self._bytes_max = bytes_max
        self._large = OrderedDict[tuple[str, str], _LargeObject]()  # By service and key.
        self._habits = OrderedDict[tuple[str, str, bool], Habit]()  # By service, handler, and whether it resumes.

    def all_that_fits(self, service: str, key: str, start: bytes = b"") -> EagerState:
        """Return as much of the state as may be sent, beginning with the name ``start`` and wrapping around."""
        rows = self._host.read_state(service, key, None, start)
        if start:
            rows = chain(rows, takewhile(lambda row: row[0] < start, self._host.read_state(service, key, None)))
        return self._counted(eager_state(rows, None, self._bytes_max))

    def all_for(self, row: Invocation, journal: bytes, scanned: EagerState | None = None) -> EagerState:
        """Return all state that fits, for an app that can fetch the rest. ``scanned`` is that state, if it is known."""
        service, key = row.target.service, row.target.key
        assert key is not None
        state = scanned or self.all_that_fits(service, key)
        if not state.partial:
            return state
        if resumed_at := _last_lazy_read(journal):
            state = self.all_that_fits(service, key, resumed_at)
        start = state.entries[-1][0] + b"\x00" if state.entries else b""
        return replace(state, fetching=ep.StateFetching(start=start, has_gaps=True))

    def select(
        self, row: Invocation, journal: bytes, selection: Selection | None, is_request_response: bool
    ) -> tuple[EagerState, Selection | None]:
        """Return the state for an attempt that may restart, and the `selection` to pass to its next start."""
        service, key = row.target.service, row.target.key
        assert key is not None
        restart_bytes = RESTART_BYTES * (REQUEST_FACTOR if is_request_response else 1)
        restart_bytes += len(journal) + row.journal_length * VALUE_BYTES
        if selection is None:
            self._count_attempt(service, key)
            if (small := self._scan(service, key, restart_bytes)) is not None:
                return self.all_for(row, journal, small), None
            selection = Selection()
        if selection.habit is None:
            selection.habit = self._habit_of(row)
        habit, has_restarted = selection.habit, selection.spent_bytes > 0
        allowance = max(restart_bytes, 2 * selection.spent_bytes if has_restarted else habit.take_allowance())
        whole = None if selection.names is None else self._scan(service, key, allowance)
        if whole is None:
            if selection.names is not None:
                names = selection.names = selection.names | habit.names
                if (state := self._read_selection(service, key, sorted(names))) is not None:
                    selection.restart_bytes = restart_bytes + _cost(state)
                    return state, selection
            allowance = inf
        elif not has_restarted:  # The habit has foreseen it, and learns nothing.
            return self.all_for(row, journal, whole), None
        habit.add_allowance(allowance)
        selection.names = None
        return self.all_for(row, journal, whole), selection

    def page(self, target: Target, request: ep.FetchState) -> bytes:
        """Return the frame that answers FetchState."""
        assert target.key is not None
        page, size, read_bytes = ep.StatePage(), 0, 0
        names = request.names[:NAMES_MAX]
        found = set[bytes]()
        for name, row in self._host.read_state(target.service, target.key, names):
            found.add(name)
            read_bytes += len(_value(row))
            if len(_value(row)) <= SMALL_BYTES_MAX:  # So that the next read of it is not lazy.
                _add(page, name, row)
            if read_bytes > self._bytes_max:
                break
        else:
            page.absent.extend(name for name in names if name not in found)
        if request.extent != ep.FetchState.NAMES:
            is_page = request.extent == ep.FetchState.PAGE
            cost_max = RESTART_BYTES + READ_AHEAD_FACTOR * read_bytes if is_page else inf
            size = self._fill(page, self._host.read_state(target.service, target.key, None, request.start), cost_max)
        self._budget.count(len(page.values), size + read_bytes)
        return encode_frame(MessageType.STATE_PAGE, page.SerializeToString())

    def _fill(self, page: ep.StatePage, rows: Iterable[Row], cost_max: float) -> int:
        """Add rows to the page until it is full, and return their size. A row may exceed the limits, but no row that is
        too large for the start of an attempt is added."""
        size = count = 0
        for name, row in rows:
            if size >= self._bytes_max or count == EAGER_ROWS_MAX or size + count * VALUE_BYTES >= cost_max:
                page.next = name
                return size
            row_bytes = len(name) + len(_value(row))
            size, count = size + row_bytes, count + 1
            if row_bytes <= self._bytes_max:
                _add(page, name, row)
            else:
                page.has_gaps = True
        page.is_last = True
        return size

    def _read_selection(self, service: str, key: str, names: Sequence[bytes]) -> EagerState | None:
        """Return the values with these names, or None if they don't fit, so that no restart could bring them."""
        rows, size = list[Row](), 0
        for name, row in self._host.read_state(service, key, names):
            rows.append((name, row))
            size += len(name) + len(_value(row))
            if size > self._bytes_max:
                return None
        state = self._counted(eager_state(rows, names, self._bytes_max))
        return replace(state, fetching=ep.StateFetching(is_selection=True))

    def _scan(self, service: str, key: str, allowance: float) -> EagerState | None:
        """Return all state that fits, if that costs at most ``allowance``.

        A scan that fails is repeated only for twice its allowance, so all of them together cost twice the last one."""
        large = self._large.get((service, key)) if self._large else None
        restarts = inf if allowance == inf else allowance // RESTART_BYTES
        if large is not None and restarts < 2 * large.restarts:
            return None
        state = eager_state(self._host.read_state(service, key, None), None, self._bytes_max, allowance)
        if state is not NO_STATE:
            return self._counted(state)
        self._budget.count(0, int(allowance))
        self._large[service, key] = _LargeObject(restarts, attempts_left=RECHECK_ATTEMPTS)
        if len(self._large) > LARGE_OBJECTS_MAX:
            self._large.popitem(last=False)
        return None

    def _count_attempt(self, service: str, key: str) -> None:
        """Age the object's hint, and make it the last one to be evicted."""
        if self._large and (large := self._large.pop((service, key), None)) is not None and large.attempts_left:
            large.attempts_left -= 1
            self._large[service, key] = large

    def _habit_of(self, row: Invocation) -> Habit:
        which = row.target.service, row.target.handler, row.commands > 1
        habit = self._habits[which] = self._habits.pop(which) if which in self._habits else Habit()
        if len(self._habits) > HABITS_MAX:
            self._habits.popitem(last=False)
        return habit

    def _counted(self, state: EagerState) -> EagerState:
        if state.entries:
            self._budget.count(len(state.entries), sum([len(value) for _, value in state.entries]))
        return state


def eager_state(
    rows: Iterable[Row], names: Sequence[bytes] | None, bytes_max: int, allowance: float = inf
) -> EagerState:
    """Select the state that fits into ``bytes_max``.

    ``rows`` are all of the object's entries or, if ``names`` is given, those with these names. Values that don't fit
    are skipped in favour of smaller ones, until the skipped bytes exceed ``bytes_max`` too. Return `NO_STATE` as
    soon as the rows cost more than ``allowance``.
    """
    absent: list[bytes] = []
    if names is not None:
        rows = list(rows)
        there = {name for name, _ in rows}
        absent = [name for name in names if name not in there]
    fitting: list[tuple[bytes, bytes]] = []
    budget, left_out = bytes_max, 0
    expiring: list[tuple[bytes, int]] = []
    for name, row in rows:
        if left_out > bytes_max or len(fitting) == EAGER_ROWS_MAX:
            return EagerState(fitting, True, absent, expiring)
        value = row if isinstance(row, bytes) else row.value
        size = len(name) + len(value)
        allowance -= VALUE_BYTES + size
        if allowance < 0:
            return NO_STATE
        if size <= budget:
            budget -= size
            fitting.append((name, value))
            if not isinstance(row, bytes):
                expiring.append((name, row.until_ms))
        else:
            left_out += size
    return EagerState(fitting, names is not None or left_out > 0, absent, expiring)


def _cost(state: EagerState) -> int:
    return sum([VALUE_BYTES + len(value) for _, value in state.entries]) + VALUE_BYTES * len(state.absent)


def _last_lazy_read(journal: bytes) -> bytes:
    """Return the name that an earlier attempt has last waited for. A handler that reads everything continues there."""
    last = slice(0, 0)
    for code, _, start, end in decode_frames(journal, body_bytes_max=len(journal)):
        if code == _LAZY_READ:
            last = slice(start, end)
    return pb.GetLazyStateCommandMessage.FromString(journal[last]).key


def _value(row: bytes | Expiring) -> bytes:
    return row if isinstance(row, bytes) else row.value


def _add(page: ep.StatePage, name: bytes, row: bytes | Expiring) -> None:
    page.names.append(name)
    page.values.append(_value(row))
    if not isinstance(row, bytes):
        page.expiring.add(name=name, expires_at_ms=row.until_ms)
