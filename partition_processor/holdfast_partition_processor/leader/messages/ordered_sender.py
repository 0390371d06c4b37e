"""Delivers numbered messages to one partition in order, and repeats each until the partition's log has it.

::

    | acknowledged | in flight | only in the backlog |
                               ▲ last sent

The target ignores a sequence number that is not above the last one that it applied from the same source. So a message
may be sent twice, but must never arrive after one that follows it. When one fails, all later ones count as failed too,
and sending restarts at the first unacknowledged message. It restarts with that message alone, and the window doubles
with each success: a target that accepts only a few at a time would otherwise refuse part of every burst.

The backlog belongs to the caller: the outbox has it in a table, and ingestion in memory.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

from holdfast_log.types import LogError
from holdfast_partition_processor.model.command import Ingest
from holdfast_partition_processor.tables.overlay import approximate_bytes
from holdfast_proto.system.back_off import BackOff

RETRY_SECONDS_MIN = 0.02
RETRY_SECONDS_MAX = 1.0
FAILED_HOLDERS_MAX = 16_384
"""Twice the window of the SDK's producer. One that reads no acknowledgements finds the others among the troubles."""


class OnDurable(Protocol):
    """Reports that a message is in its target's log. The arguments are only for the records of producers.

    ``failed_holder`` is the id of the failed invocation that has the record's key, if it has started nothing for that.
    """

    def __call__(self, is_duplicate: bool = False, failed_holder: bytes = b"", /) -> None: ...


class Courier(Protocol):
    """Takes a message to the leader of a partition.

    It calls ``durable`` when the message is in that partition's log, and ``failed`` when the outcome is unknown. It
    raises LogError if the message certainly did not arrive. Once a message has failed, all that were sent after it and
    before ``failed`` was called must fail too."""

    def __call__(self, target: int, ingest: Ingest, durable: OnDurable, failed: Callable[[], None]) -> None: ...


class OrderedSender:
    """Sends the messages of one source to the partition ``target``. Sequence numbers ascend from 1 and may have gaps.

    ``read_backlog`` returns the messages above a sequence number, in order; it may omit those that were reported to
    ``on_durable``. ``window_max`` and ``bytes_max`` bound the messages in flight. One message may exceed ``bytes_max``,
    so that a large one gets through."""

    def __init__(
        self,
        target: int,
        courier: Courier,
        read_backlog: Callable[[int], Iterable[Ingest]],
        *,
        window_max: int,
        bytes_max: int | None = None,
        on_durable: Callable[[int], None],
        on_failure: Callable[[], None] | None = None,
    ) -> None:
        self.acknowledged = 0
        """The number of the last message that the target's log has together with all earlier ones; 0 before the first.
        It is never a number in a gap, which belongs to a message for another target."""
        self.durable_bytes = 0
        """The size of all messages that the target's log has taken; it stays 0 without ``bytes_max``."""
        self.last_duplicate = 0
        """The highest number that the target had passed before this sender first sent it; 0 if none is known."""
        self.failed_holders: dict[int, bytes] = {}
        """By sequence number, what `OnDurable` has reported. The caller removes the entries."""
        self._resent_through = 0  # Up to this number, a duplicate may stem from this sender's own retries.
        self._target = target
        self._courier = courier
        self._read_backlog = read_backlog
        self._window = self._window_max = window_max
        self._bytes_max = bytes_max
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._last_sent = 0
        self._is_behind = False  # The backlog may have messages above `_last_sent`.
        # By ascending sequence number: the number of the message before it, and its size.
        self._in_flight: OrderedDict[int, tuple[int, int]] = OrderedDict()
        self._in_flight_bytes = 0
        self._epoch = 0  # Counts failures. Outcomes of messages that were sent in an earlier epoch are ignored.
        self._retry: asyncio.TimerHandle | None = None
        self._back_off = BackOff(RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
        self._closed = False

    def send(self, ingest: Ingest) -> None:
        """Send a message that was just added to the backlog, or leave it there until the window allows it."""
        if ingest.sequence <= self._last_sent or self._closed:
            return
        if self._is_behind or self._is_full():
            self._is_behind = True
        else:
            self._transmit(ingest)

    def catch_up(self) -> None:
        """Send unsent messages from the backlog, as far as the window allows."""
        if self._retry is not None or self._closed:
            return
        self._is_behind = True
        for ingest in self._read_backlog(self._last_sent):
            if self._is_full() or not self._transmit(ingest):
                return
        self._is_behind = False

    def close(self) -> None:
        self._closed = True
        self._epoch += 1
        if self._retry is not None:
            self._retry.cancel()

    def _is_full(self) -> bool:
        if self._bytes_max is not None and self._in_flight_bytes >= self._bytes_max:
            return True
        return len(self._in_flight) >= self._window

    def _transmit(self, ingest: Ingest) -> bool:
        """Pass a message to the courier. Return False if it has failed immediately."""
        epoch, sequence = self._epoch, ingest.sequence
        size = 0 if self._bytes_max is None else approximate_bytes(ingest.message)
        self._in_flight[sequence] = self._last_sent, size
        self._last_sent = sequence
        self._in_flight_bytes += size
        try:
            self._courier(self._target, ingest, partial(self._durable, epoch, sequence), partial(self._failed, epoch))
        except LogError:
            self._failed(epoch)
        return epoch == self._epoch

    def _durable(self, epoch: int, sequence: int, is_duplicate: bool = False, failed_holder: bytes = b"") -> None:
        if epoch != self._epoch:
            return
        if failed_holder and len(self.failed_holders) < FAILED_HOLDERS_MAX:
            self.failed_holders[sequence] = failed_holder
        if is_duplicate and sequence > self._resent_through:
            self.last_duplicate = max(self.last_duplicate, sequence)
        size = self._in_flight.pop(sequence)[1]
        self._in_flight_bytes -= size
        self.durable_bytes += size
        if self._back_off.pauses:
            self._back_off.reset()
        self._window = min(2 * self._window, self._window_max)
        self.acknowledged = next(iter(self._in_flight.values()))[0] if self._in_flight else self._last_sent
        self._on_durable(sequence)
        if self._is_behind and len(self._in_flight) <= self._window // 2:
            self.catch_up()

    def _failed(self, epoch: int) -> None:
        if epoch != self._epoch:
            return
        self._epoch += 1
        self._in_flight, self._in_flight_bytes, self._window = OrderedDict(), 0, 1
        self._resent_through = max(self._resent_through, self._last_sent)
        self._last_sent = self.acknowledged
        self._is_behind = True
        self._retry = asyncio.get_running_loop().call_later(self._back_off.next_pause(), self._retry_now)
        if self._on_failure is not None:
            self._on_failure()

    def _retry_now(self) -> None:
        self._retry = None
        self.catch_up()
