"""The signals of one attempt: awakeables, which have an index, and signals with a name.

A signal may arrive before or after the handler asks for it, so each side waits here for the other. A named signal goes
to the oldest future that is awaited, or else waits until the handler awaits or inspects one. A future that the handler
has dropped, as after ``asyncio.wait`` with a timeout, therefore takes none. Under `FUTURE_RULES` it does.

Futures that are created together, with no notification in between, may be read in any order: each passes over one
signal for each earlier one that the handler has not touched yet. Those signals stay available.

A future's `Reader` may set a signal aside. That signal counts as read, and the future takes the next one.

An awakeable is completed once, by its id; a name can receive many signals. A checkpoint restarts the handler with an
empty journal, so it must record which signals were consumed.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache

import msgspec

from holdfast._handler.journal.waiter import AnswerWaiter, ExpectedType, SignalWaiter, UpdateWaiter, Waiter
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.mistyped_messages import EXPECTED_BYTES_MAX
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import SIGNAL_CANCEL, MessageType, encode_frame

SignalIds = tuple[tuple[int, ...], tuple[str, ...]]
"""The indexes of awakeables, and the names of signals."""
_Expectations = tuple[tuple[str, int | str, ExpectedType], ...]
"""The types with which the handler waits, each after the field and the value of the id in its `ExpectedValue`."""
_EXPECTED_FRAMING_BYTES = 16


class NamedSignals:
    """The signals of one name, and the futures that expect them."""

    __slots__ = (
        "_arrived",
        "_available",
        "_created_at",
        "_futures",
        "_set_aside",
        "_taken",
        "_untouched",
        "_waiting",
        "is_lazy",
    )

    def __init__(self, is_lazy: bool) -> None:
        self.is_lazy = is_lazy
        """Whether a future takes a signal only while it is read; false under `FUTURE_RULES`."""
        self._arrived = 0
        self._available: deque[tuple[int, pb.Notification]] = deque()  # Each with its position among those arrived.
        self._taken: dict[int, SignalWaiter] = {}  # By the position of its signal.
        self._set_aside: set[int] = set()  # The positions of these signals.
        self._futures = 0
        self._waiting: dict[int, tuple[_Source, SignalWaiter]] = {}  # The futures that expect a signal, by number.
        self._created_at = -1  # `Journal.delivered` when the latest future was created.
        self._untouched: set[int] = set()  # The futures created then that the handler has not awaited or inspected.

    @property
    def has_futures(self) -> bool:
        return self._futures > 0

    def add_future(self, waiter: SignalWaiter, delivered: int) -> None:
        self._futures += 1
        if delivered != self._created_at:
            self._created_at, self._untouched = delivered, set()
        source = _Source(self, self._futures, self._untouched)
        if self.is_lazy:
            self._untouched.add(source.number)
            waiter.source = source
        elif self.expect(source, waiter):
            self.match()

    def add_signal(self, signal: pb.Notification) -> None:
        self._available.append((self._arrived, signal))
        self._arrived += 1
        self.match()

    def expect(self, source: _Source, waiter: SignalWaiter) -> bool:
        self._waiting[source.number] = source, waiter
        return bool(self._available)

    def match(self) -> None:
        if self._available:
            self._drop_idle()
            for number in sorted(self._waiting):
                self.take(*self._waiting[number])

    def take(self, source: _Source, waiter: SignalWaiter) -> None:
        if not self._available or not waiter.is_pending:
            return
        passed_over = sum(number < source.number for number in source.untouched)
        while passed_over < len(self._available):
            position, signal = self._available[passed_over]
            del self._available[passed_over]
            if waiter.reader.accepts(signal, position):
                self._taken[position] = waiter
                waiter.noticed = self.is_lazy or waiter.awaited
                waiter.source = None
                waiter.complete(signal)
                return
            self._set_aside.add(position)

    def expected(self) -> ExpectedType | None:
        """Return the type with which the next signal is certain to be read, if a future awaits it."""
        awaited = [(source, waiter) for source, waiter in self._waiting.values() if waiter.awaited]
        if any(number < source.number for source, _ in awaited for number in source.untouched):
            return None
        types = {waiter.reader.expected for _, waiter in awaited}
        return types.pop() if len(types) == 1 else None

    def awaited(self) -> list[SignalWaiter]:
        self._drop_idle()
        return [waiter for _, waiter in self._waiting.values() if waiter.awaited]

    def _drop_idle(self) -> None:
        for number, (_, waiter) in list(self._waiting.items()):
            if not waiter.is_pending or (self.is_lazy and not waiter.awaited):
                del self._waiting[number]

    def read_positions(self) -> set[int]:
        """Return the positions of the signals that the handler has awaited or inspected since they arrived."""
        return {position for position, waiter in self._taken.items() if waiter.noticed} | self._set_aside

    def count_unread(self) -> int:
        return self._arrived - len(self.read_positions())


class _Source(msgspec.Struct, eq=False):
    """The `SignalSource` of one future. The future passes itself, since a reference to it would form a cycle."""

    signals: NamedSignals
    number: int
    untouched: set[int]  # Shared by the futures that were created together.

    def take(self, waiter: SignalWaiter) -> None:
        self.untouched.discard(self.number)
        self.signals.match()
        self.signals.take(self, waiter)

    def expect(self, waiter: SignalWaiter) -> bool:
        self.untouched.discard(self.number)
        return self.signals.expect(self, waiter)

    def match(self) -> None:
        self.signals.match()


class Signals:
    """Matches incoming signals with the handler's waiters, and buffers whichever comes first."""

    __slots__ = (
        "_answer_counts",
        "_answered",
        "_asked",
        "_awakeables",
        "_early_awakeables",
        "_is_lazy",
        "_named",
        "_named_count",
        "_open_promises",
        "_promises",
        "_read_answers",
        "_reported",
        "_update_waiter",
        "_updates",
        "waiters_created",
    )

    def __init__(self, is_lazy: bool) -> None:
        self._is_lazy = is_lazy
        self._awakeables: dict[int, AnswerWaiter] = {}
        self._read_answers: list[int] = []
        self._answered: dict[int, AnswerWaiter | None] = {}  # Answered while not awaited; None if it had given up.
        self._early_awakeables: dict[int, list[pb.Notification]] = {}
        self._answer_counts = Counter[int]()  # By awakeable, the answers that were set aside.
        self._named_count = 0  # The named signals that were delivered.
        self._named: dict[str, NamedSignals] = {}
        self._asked: dict[str, NamedSignals] = {}  # In the order of their first wait, on which replay may depend.
        self._reported: tuple[SignalIds, _Expectations, int] = ((), ()), (), 0  # What the node last learned.
        self._updates: deque[pb.Notification] = deque()
        """The signals that are updates, until the run takes them from here."""
        self._update_waiter: UpdateWaiter | None = None
        self._promises: dict[int, AnswerWaiter] = {}
        """The waits for promises, by completion id."""
        self._open_promises: dict[int, str] = {}  # The names of those whose types the node is told.
        self.waiters_created = 0
        """The number of awakeables and waits for signals so far. They have no commands."""

    def deliver(self, signal: pb.Notification) -> None:
        """Deliver a signal to its waiter, or buffer it."""
        if signal.HasField("update"):
            self._add_update(signal)
        elif not signal.HasField("signal_id"):
            self._named_count += 1
            self._of_name(signal.signal_name).add_signal(signal)
        elif signal.signal_id in self._awakeables:
            self._answer(signal)
        else:
            self._early_awakeables.setdefault(signal.signal_id, []).append(signal)

    def _add_update(self, signal: pb.Notification) -> None:
        if not signal.update.withdraws:
            self._updates.append(signal)
            return
        for waiting in self._updates:
            if waiting.update.id == signal.update.id:
                waiting.update.has_failed = True

    def wait_for_awakeable(self, index: int, waiter: AnswerWaiter) -> None:
        self.waiters_created += 1
        self._awakeables[index] = waiter
        for early in self._early_awakeables.pop(index, ()):
            if index in self._awakeables:
                self._answer(early)

    def _answer(self, signal: pb.Notification) -> None:
        waiter = self._awakeables[signal.signal_id]
        if not (waiter.done() or waiter.reader.accepts(signal, self._answer_counts[signal.signal_id])):
            self._answer_counts[signal.signal_id] += 1
            return
        del self._awakeables[signal.signal_id]
        if waiter.done():
            self._answered[signal.signal_id] = None
        elif waiter.awaited:
            self._read_answers.append(signal.signal_id)
        else:
            self._answered[signal.signal_id] = waiter
        waiter.complete(signal)

    def wait_for_name(self, name: str, waiter: SignalWaiter, delivered: int) -> None:
        """``delivered`` is the number of notifications delivered so far."""
        self.waiters_created += 1
        named = self._of_name(name)
        named.add_future(waiter, delivered)
        if waiter.is_pending:
            self._asked.setdefault(name, named)

    def wait_for_updates(self, waiter: UpdateWaiter) -> deque[pb.Notification]:
        """Return the queue to which updates are delivered. ``waiter`` tells whether the run waits for one."""
        self._update_waiter = waiter
        return self._updates

    @property
    def has_asked_for_updates(self) -> bool:
        return self._update_waiter is not None and self._update_waiter.has_opened

    def has_asked_for(self, name: str) -> bool:
        return self.has_asked_for_updates if name == UPDATE_SIGNAL else self._of_name(name).has_futures

    def watch_promise(self, completion_id: int, waiter: AnswerWaiter, name: str | None) -> None:
        """Tell the node in the end if the handler has not read the result of this wait for a promise.

        Given the promise's ``name``, also tell it the type of the wait, until `end_promise_wait`.
        """
        self._promises[completion_id] = waiter
        if name is not None:
            self._open_promises[completion_id] = name

    def end_promise_wait(self, completion_id: int) -> None:
        self._open_promises.pop(completion_id, None)

    def _of_name(self, name: str) -> NamedSignals:
        named = self._named.get(name)
        if named is None:
            named = self._named[name] = NamedSignals(self._is_lazy)
        return named

    def awaited(self) -> Iterator[Waiter]:
        for waiter in self._awakeables.values():
            if waiter.awaited:
                yield waiter
        for named in self._asked.values():
            yield from named.awaited()
        if self._update_waiter is not None and self._update_waiter.awaited:
            yield self._update_waiter

    def awaited_ids(self) -> SignalIds:
        indexes = [index for index, waiter in self._awakeables.items() if waiter.awaited] if self._awakeables else ()
        names = tuple(name for name, named in self._asked.items() if named.awaited()) if self._asked else ()
        if self._update_waiter is not None and self._update_waiter.awaited:
            names = (*names, UPDATE_SIGNAL)
        return tuple(indexes), names

    def _expectations(self, awaited: SignalIds) -> _Expectations:
        """Return the types of these waits, as far as they are known and fit into `EXPECTED_BYTES_MAX`."""
        found: list[tuple[str, int | str, ExpectedType]] = []
        room = EXPECTED_BYTES_MAX
        for field, key, expected in self._types_of(awaited):
            if expected is not None:
                size = _EXPECTED_FRAMING_BYTES + (len(key.encode()) if isinstance(key, str) else 0)
                if (room := room - size - len(expected.json_schema)) < 0:
                    break
                found.append((field, key, expected))
        return tuple(found)

    def _types_of(self, awaited: SignalIds) -> Iterator[tuple[str, int | str, ExpectedType | None]]:
        for index in awaited[0]:
            yield "signal_id", index, self._awakeables[index].reader.expected
        for name in awaited[1]:
            yield "signal_name", name, self._asked[name].expected() if name in self._asked else None
        for number, name in self._open_promises.items():
            if (waiter := self._promises[number]).awaited:
                yield "promise", name, waiter.reader.expected

    def suspension(self, completions: Iterable[int]) -> pb.SuspensionMessage:
        """Build the message that lets these completions, the awaited signals or a cancellation wake the handler."""
        awakeables, names = awaited = self.awaited_ids()
        return pb.SuspensionMessage(
            waiting_completions=completions,
            waiting_signals=[SIGNAL_CANCEL, *awakeables],
            waiting_named_signals=names,
            validates_updates=self._update_waiter is not None and self._update_waiter.validates,
            expected=_as_messages(self._expectations(awaited)),
        )

    def take_report(self, code_digest: Callable[[], int]) -> list[bytes]:
        """Return the frame that lists the awaited signals and their types, unless the node knows them."""
        awaited = self.awaited_ids()
        expected = self._expectations(awaited) if any(awaited) or self._open_promises else ()
        report = awaited, expected, self._named_count if expected else 0
        if report == self._reported:
            return []
        self._reported = report
        return [_awaiting_frame(*report, code_digest() if awaited[1] else 0)]

    def record_taken(self, checkpoint: ep.Checkpoint) -> None:
        """Add to a checkpoint which signals and answers the handler has awaited or inspected since they arrived."""
        checkpoint.reports_answers = True
        checkpoint.read_answers.extend(self._read_answers)
        for index, waiter in self._answered.items():
            is_read = waiter is not None and waiter.noticed
            (checkpoint.read_answers if is_read else checkpoint.open_awakeables).append(index)
        checkpoint.open_awakeables.extend(self._awakeables)
        unread = (number for number, each in self._promises.items() if not each.noticed or each.cancelled())
        checkpoint.unread_promises.extend(unread)
        for name, named in self._named.items():
            if read := named.read_positions():
                checkpoint.signals[name] = taken = max(read) + 1
                for position in range(taken):
                    if position not in read:
                        checkpoint.unread_signals.add(name=name, position=position)

    def report_for_output(self) -> bytes:
        """Return the fields of an Output from which the node learns what was left unread."""
        self.record_taken(report := ep.Checkpoint())
        count = sum(report.signals.values()) - len(report.unread_signals)
        return pb.IssuedAt(read_signals=count, read=report.SerializeToString()).SerializeToString()

    def unread(self) -> Counter[str]:
        """Count, by name, the delivered signals that the handler has not read."""
        return Counter({name: named.count_unread() for name, named in self._named.items()})


def _as_messages(expectations: _Expectations) -> Iterator[pb.ExpectedValue]:
    for field, key, (schema, enforces) in expectations:
        message = pb.ExpectedValue(json_schema=schema, enforces=enforces)
        setattr(message, field, key)
        yield message


@lru_cache(maxsize=64)
def _awaiting_frame(ids: SignalIds, expected: _Expectations, signals_seen: int, code_digest: int) -> bytes:
    """Encode the frame that tells the node which signals a handler awaits, which the journal does not record."""
    future = pb.Future(
        waiting_signals=ids[0], waiting_named_signals=ids[1], expected=_as_messages(expected), signals_seen=signals_seen
    )
    future.code_digest = code_digest
    return encode_frame(MessageType.AWAITING_ON, pb.AwaitingOnMessage(awaiting_on=future).SerializeToString())
