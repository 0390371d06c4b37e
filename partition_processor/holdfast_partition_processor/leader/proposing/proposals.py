"""Collects commands for one loop iteration, or for as long as the log is not writable, and proposes them as one batch.

::

    add ─▶ waiting ─▶ flush, one Batch ─▶ log.propose ─▶ in flight ─▶ take, when its entry is committed
              ▲                              │ LogFull, Overloaded
              └──────────────────────────────┘ retried; commands that bring new work are refused

Commands are encoded one by one as they arrive, so their size is known and an invalid one affects no other. An equal
decoded copy is retained and applied when the entry is committed, so the leader never decodes its own entries.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator
from itertools import accumulate, compress
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from holdfast_log.types import (
    PAYLOAD_BYTES_MAX,
    Entry,
    LogError,
    LogFull,
    NotLeader,
    Overloaded,
    PartitionLog,
    PayloadTooLarge,
)
from holdfast_partition_processor.leader.proposing.unwritten_bytes import CHARGED_BYTES_MIN, Charge, UnwrittenBytes
from holdfast_partition_processor.model.command import (
    PEER_FORMAT_MIN,
    AttemptFailed,
    Batch,
    ChangeLimit,
    Command,
    Effects,
    FindQueuedCall,
    Ingest,
    LeaveLimit,
    OutboxShipped,
    ReleasePermits,
    RenewGrants,
    ScheduleFired,
    TakeLimit,
    ThreadEnded,
    TimerFired,
    UpdateLimitRules,
    WithdrawAttempt,
)
from holdfast_partition_processor.model.features.record_marks import MarkRecords
from holdfast_partition_processor.model.limits.spill import RecallInvocation, SpillAttempt
from holdfast_partition_processor.model.log_encoding import encode_command, join_batch
from holdfast_partition_processor.model.telemetry.counts import PartitionCounts
from holdfast_partition_processor.tables.write_back import WriteBackScheduler

IN_PROGRESS_COMMANDS = frozenset(
    {
        Effects, AttemptFailed, TimerFired, ScheduleFired, OutboxShipped,
        ChangeLimit, LeaveLimit, TakeLimit, UpdateLimitRules, WithdrawAttempt, FindQueuedCall, ReleasePermits,
        SpillAttempt, RecallInvocation, RenewGrants, ThreadEnded, MarkRecords,
    }
)  # fmt: skip
"""The commands that advance accepted work. Refusing them would keep space from being freed. Timers and outbox receipts
are bounded by their sources; the commands of attempts have their own limit, far above that for new work.
"""
FROM_ATTEMPTS = frozenset({Effects, AttemptFailed})

BATCH_BYTES_MAX = 4 * 1024 * 1024
"""A batch is closed when it reaches this, so that one entry neither fills the log's window nor blocks the loop long."""
BATCH_COMMANDS_MAX = 1_024
COMMAND_BYTES_MAX = PAYLOAD_BYTES_MAX - 32
"""The largest entry, less the batch's own fields."""
RETRY_SECONDS = 0.2
"""The delay before a batch that the log refused is proposed again."""


class ProposalLimits(msgspec.Struct, frozen=True):
    """The limits on commands that wait for the log. Beyond the first two, new work is refused as Overloaded."""

    commands_max: int = 50_000
    bytes_max: int = 32 * 1024 * 1024
    attempts_bytes_max: int = 128 * 1024 * 1024
    """The limit for commands of attempts. Beyond it, invokers buffer them and withhold the endpoints' credit."""
    node_bytes_max: int = 64 * 1024 * 1024
    """The limit for the large commands of all the node's partitions that are not applied yet. Those of attempts and
    outboxes lose nothing by waiting, and do so beyond half of it.
    """


class Receipt(msgspec.Struct, frozen=True):
    """Callbacks of a command: ``durable`` once it is applied, or ``failed`` if it was refused or may be lost."""

    durable: Callable[[], None] | None
    failed: Callable[[], None] | None
    charge: Charge | None = None


class Proposal(msgspec.Struct, frozen=True):
    """A batch that was appended to the log and is not applied yet."""

    term: int
    batch: Batch
    receipts: list[Receipt]
    appended_at: float  # By `time.perf_counter`, for the metrics.


class Proposals:
    """The commands of one partition's leader, from their submission until their entry is committed.

    ``refused`` is called with commands that were accepted here, but had to be dropped because the log is full.
    """

    def __init__(
        self,
        log: PartitionLog,
        clock_ms: Callable[[], int],
        limits: ProposalLimits,
        refused: Callable[[list[tuple[Command, Receipt | None]], LogError], None],
        counts: PartitionCounts,
        unwritten: UnwrittenBytes,
        write_back: WriteBackScheduler,
    ) -> None:
        self._write_back = write_back
        self._unwritten = unwritten
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._counts = counts
        self._clock_ms = clock_ms
        self._limits = limits
        self._refused = refused
        self.format = PEER_FORMAT_MIN
        """The format of the proposed entries; see `release`."""
        self.before_next_batch: Callable[[], None] | None = None
        """Called once before the next batch is proposed, so that it can add commands which are not worth an entry."""
        # The waiting commands, as three lists of equal length, so that a batch is made without a loop over them.
        self._waiting: list[Command] = []
        self._encoded: list[bytes] = []
        self._receipts: list[Receipt | None] = []
        self._waiting_bytes = 0
        self._in_flight: dict[int, Proposal] = {}  # By the index of the entry.
        self._now_ms = 0  # The timestamp of the last batch. It never decreases within a term.
        self._flush_scheduled = False
        self._empty_batch_wanted = False
        self._full: str | None = None  # The log's LogFull message, while it is full.
        self._retry: asyncio.TimerHandle | None = None

    def unapplied(self) -> Iterator[Command]:
        """Yield the commands that were accepted, and are not applied yet."""
        for proposal in self._in_flight.values():
            yield from proposal.batch.commands
        yield from self._waiting

    def fits_in_batch(self, count: int) -> bool:
        """Return whether ``count`` small commands that are added now are certain to share one entry."""
        return len(self._waiting) + count <= BATCH_COMMANDS_MAX and self._waiting_bytes <= BATCH_BYTES_MAX // 2

    def add(self, command: Command, receipt: Receipt | None, is_excess: bool = False, is_held: bool = False) -> None:
        """Add a command to the next batch. Raises Overloaded, LogFull, PayloadTooLarge, or msgspec's error for a
        command that can't be encoded; nothing is added in that case. For ``is_excess`` see `unwritten_bytes`.

        A small command that ``is_held`` schedules no flush, so the caller must call `release` later; see `send_loop`.
        """
        encoded, decoded = encode_command(command)
        size = len(encoded)
        if size > COMMAND_BYTES_MAX:
            raise PayloadTooLarge(size, COMMAND_BYTES_MAX)
        if type(command) not in IN_PROGRESS_COMMANDS or self._waiting_bytes > self._limits.attempts_bytes_max:
            is_excess |= self._check_capacity(command, size)
        if size >= CHARGED_BYTES_MIN or is_excess:
            if size >= CHARGED_BYTES_MIN:
                is_excess |= self._check_node_capacity(command, size)
            self._log.announce(size)
            charge = self._unwritten.charge(command, size, is_excess=is_excess)
            receipt = Receipt(None, None, charge) if receipt is None else replace(receipt, charge=charge)
            is_held = False
        self._counts.accepted += 1
        self._waiting.append(decoded)
        self._encoded.append(encoded)
        self._receipts.append(receipt)
        self._waiting_bytes += size
        if not (self._flush_scheduled or is_held):
            self._flush_soon()

    def release(self) -> None:
        """Schedule a flush for the held commands, unless another flush has taken them along."""
        if self._waiting:
            self._flush_soon()

    def record_format(self) -> None:
        """Make the next flush propose a batch even if no command waits, unless one of this `format` is in flight."""
        if all(each.batch.version < self.format for each in self._in_flight.values()):
            self._empty_batch_wanted = True
            self._flush_soon()

    def _flush_soon(self) -> None:
        if not self._flush_scheduled and self._retry is None:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Propose waiting commands while the log is writable. `LogConsumer.on_writable` calls this again."""
        if self.before_next_batch is not None and self._waiting:
            add_commands, self.before_next_batch = self.before_next_batch, None
            add_commands()
        self._flush_scheduled = False
        while self._retry is None and self._log.writable:
            if not self._waiting and not self._empty_batch_wanted:
                return
            self._empty_batch_wanted = False
            count = self._next_batch_size()
            encoded = self._encoded[:count]
            self._now_ms = max(self._now_ms, self._clock_ms())
            try:
                term, index = self._log.propose(join_batch(self._now_ms, encoded, self.format))
            except LogError as error:
                self._hold(error)
                return
            self._full = None
            batch = Batch(self.format, self._now_ms, tuple(self._waiting[:count]))
            receipts = list(filter(None, self._receipts[:count]))
            del self._waiting[:count], self._encoded[:count], self._receipts[:count]
            self._waiting_bytes -= sum(map(len, encoded))
            self._counts.appended += count
            self._in_flight[index] = Proposal(term, batch, receipts, time.perf_counter())

    def take(self, entry: Entry) -> Proposal | None:
        """Remove and return the proposal that became ``entry``, or None if this replica did not propose it."""
        proposal = self._in_flight.pop(entry.index, None)
        assert proposal is None or proposal.term == entry.term, "a deposed leader's proposals are abandoned"
        return proposal

    def abandon(self) -> None:
        """Fail all commands, because leadership is lost. Another leader may still commit those in flight."""
        receipts = [receipt for proposal in self._in_flight.values() for receipt in proposal.receipts]
        receipts += filter(None, self._receipts)
        self._waiting, self._encoded, self._receipts, self._waiting_bytes, self._in_flight = [], [], [], 0, {}
        self._empty_batch_wanted = False
        self._full, self._now_ms, self.before_next_batch = None, 0, None
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        for receipt in receipts:
            if receipt.charge is not None:
                self._unwritten.release(receipt.charge)
            if receipt.failed is not None:
                receipt.failed()

    def _check_capacity(self, command: Command, size: int) -> bool:
        """Raise Overloaded or LogFull if the command may not be added now. Return whether it is excess."""
        limits, waiting, kind = self._limits, self._waiting_bytes, type(command)
        if kind in IN_PROGRESS_COMMANDS:
            if kind in FROM_ATTEMPTS:
                self._overloaded(f"{limits.attempts_bytes_max} bytes", "attempts_bytes_max")
        elif self._full is not None:
            raise LogFull(self._full)
        elif len(self._waiting) >= limits.commands_max:
            self._overloaded(f"{limits.commands_max} commands", "commands_max")
        elif waiting and waiting + size > limits.bytes_max:
            if not self._unwritten.allows_excess(command, size, limits.bytes_max):
                self._overloaded(f"{limits.bytes_max} bytes", "bytes_max")
            return True
        return False

    def _check_node_capacity(self, command: Command, size: int) -> bool:
        """Raise Overloaded if the node has no memory for a large command now. Return whether it is excess."""
        limit, kind = self._limits.node_bytes_max, type(command)
        if kind in FROM_ATTEMPTS or kind is Ingest:  # Their senders repeat them.
            if self._write_back.delays_accepted_work:
                raise self._write_back.refusal()
            if self._unwritten.is_log_behind(limit // 2):
                self._overloaded(f"{limit // 2} bytes of this node", "node_bytes_max")
        elif kind not in IN_PROGRESS_COMMANDS and self._unwritten.is_log_behind(limit):
            if not self._unwritten.allows_excess(command, size, self._limits.bytes_max):
                self._overloaded(f"{limit} bytes of this node", "node_bytes_max")
            return True
        return False

    def _overloaded(self, limit: str, name: str) -> NoReturn:
        raise Overloaded(f"partition {self._log.partition}: {limit} wait for the log already ({name})")

    def _next_batch_size(self) -> int:
        """Return how many of the waiting commands go into the next batch."""
        count = min(len(self._waiting), BATCH_COMMANDS_MAX)
        if self._waiting_bytes <= BATCH_BYTES_MAX:
            return count
        return max(1, bisect_right(list(accumulate(map(len, self._encoded[:count]))), BATCH_BYTES_MAX))

    def _hold(self, error: LogError) -> None:
        """Schedule a retry after the log has refused a batch. If the log is full, refuse the waiting new work."""
        if isinstance(error, NotLeader):
            return  # `on_follower` is about to be called, and leads to `abandon`.
        self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._retry_now)
        if not isinstance(error, LogFull):
            return
        self._full = str(error)
        kept = [type(command) in IN_PROGRESS_COMMANDS for command in self._waiting]
        refused = [each[:2] for each in zip(self._waiting, self._receipts, kept, strict=True) if not each[2]]
        if refused:
            self._waiting, self._encoded = list(compress(self._waiting, kept)), list(compress(self._encoded, kept))
            self._receipts = list(compress(self._receipts, kept))
            self._waiting_bytes = sum(map(len, self._encoded))
            for _, receipt in refused:
                if receipt is not None and receipt.charge is not None:
                    self._unwritten.release(receipt.charge)
            self._refused(refused, error)

    def _retry_now(self) -> None:
        self._retry = None
        self._full = None  # New commands must probe the log again, even if none is waiting.
        self.flush()
