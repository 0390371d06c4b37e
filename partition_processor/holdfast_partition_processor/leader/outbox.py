"""Sends the messages in a partition's OUTBOX table to the other partitions that they are addressed to.

When a target's log has a message, the leader proposes `OutboxShipped`, which deletes its row. `machine.delivery`
describes how the target applies each message once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial

from msgspec.structs import replace

from holdfast_log.types import NotLeader
from holdfast_partition_processor.leader.ordered_sender import Courier, OrderedSender
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Ingest, Invoke, Message, OutboxShipped
from holdfast_partition_processor.model.tables import Storage

IN_FLIGHT_MAX = 256
IN_FLIGHT_BYTES_MAX = 8 * 1024 * 1024
"""Both limits apply to each target partition separately."""
REPORT_SECONDS = 0.05
"""How long acknowledged rows wait for their deletion, so that one command deletes many."""
REPORT_PAUSE_SECONDS = 0.25
"""The time between two reports under load. Each costs every replica as much as a whole call, however few rows it
deletes. After a longer pause, more of the rows would be written to the tables' file before they are deleted."""
UNREPORTED_BYTES_MAX = 256 * 1024
"""Acknowledged rows of this size end the pause, because they cost more to write than to delete."""


class Outbox:
    """Ships one partition's outbox for one term of its leader, with an `OrderedSender` per target partition."""

    def __init__(
        self,
        partition: int,
        storage: Storage,
        courier: Courier,
        submit: Callable[[OutboxShipped], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self._partition = partition
        self._storage = storage
        self._courier = courier
        self._submit = submit
        self._clock_ms = clock_ms
        self._loop = asyncio.get_running_loop()
        self._senders: dict[int, OrderedSender] = {}
        self._reported: dict[int, int] = {}  # By target, the sequence number of the last OutboxShipped.
        self._reported_bytes = 0  # The senders' `durable_bytes` at the last report.
        self._pause_ends_at = 0.0  # In the event loop's time.
        self._report_timer: asyncio.TimerHandle | None = None
        self._closed = False

    def start(self) -> None:
        """Send the rows that earlier leaders have left in the table."""
        for group in list(self._storage.scan_groups(t.OUTBOX, b"")):
            self._sender(int.from_bytes(group, "big")).catch_up()

    def ship(self, target: int, sequence: int, message: Message) -> None:
        """Send a row that was just added to the table."""
        self._sender(target).send(self._ingest(sequence, message))

    def close(self) -> None:
        self._closed = True
        if self._report_timer is not None:
            self._report_timer.cancel()
        for sender in self._senders.values():
            sender.close()

    def _sender(self, target: int) -> OrderedSender:
        sender = self._senders.get(target)
        if sender is None:
            sender = self._senders[target] = OrderedSender(
                target,
                self._courier,
                partial(self._read_rows, target),
                window_max=IN_FLIGHT_MAX,
                bytes_max=IN_FLIGHT_BYTES_MAX,
                on_durable=self._schedule_report,
            )
        return sender

    def _read_rows(self, target: int, after: int) -> Iterator[Ingest]:
        for key, message in self._storage.scan(t.OUTBOX, target.to_bytes(2, "big"), (after + 1).to_bytes(8, "big")):
            yield self._ingest(int.from_bytes(key, "big"), message)

    def _ingest(self, sequence: int, message: Message) -> Ingest:
        """Wrap a message. A remaining delay is sent as a duration, because the clocks of two leaders may differ."""
        if type(message) is Invoke and message.execute_at_ms:
            left_ms = message.execute_at_ms - self._clock_ms()
            message = replace(message, delay_ms=left_ms) if left_ms > 0 else replace(message, execute_at_ms=0)
        return Ingest(self._partition, sequence, message)

    def _schedule_report(self, sequence: int) -> None:
        if self._report_timer is None and not self._closed:
            self._report_timer = self._loop.call_later(REPORT_SECONDS, self._report)

    def _report(self) -> None:
        """Propose `OutboxShipped` for each target that has acknowledged further messages, unless it is too soon."""
        now, durable_bytes = self._loop.time(), sum(sender.durable_bytes for sender in self._senders.values())
        if now < self._pause_ends_at and durable_bytes - self._reported_bytes < UNREPORTED_BYTES_MAX:
            self._report_timer = self._loop.call_later(REPORT_SECONDS, self._report)
            return
        self._report_timer, self._reported_bytes, self._pause_ends_at = None, durable_bytes, now + REPORT_PAUSE_SECONDS
        try:
            for target, sender in sorted(self._senders.items()):
                if sender.acknowledged > self._reported.get(target, 0):
                    self._reported[target] = sender.acknowledged
                    self._submit(OutboxShipped(target, sender.acknowledged))
        except NotLeader:
            self.close()  # The next leader ships the rows again.
