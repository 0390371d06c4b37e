"""When the tables of a partition are written to disk, what may be trimmed from the log after it, and when the disk is
so far behind that new work must be refused."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec

from holdfast_log.types import LogError, LogFull, Overloaded, PartitionLog
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.errors import StoreError, StoreFailed, StoreFull
from holdfast_partition_processor.tables.view import View

logger = logging.getLogger(__name__)


class WriteBackOptions(msgspec.Struct, frozen=True):
    seconds: float = 2.0
    """How long a change may be only in memory and in the log: what a restart has to replay."""
    pending_bytes: int = 16 * 1024 * 1024
    """Of changes in memory: then a checkpoint begins at once."""
    entries: int = 4_096
    """Entries that changed nothing are also worth a checkpoint, so that the log can be trimmed."""
    log_tail_entries: int = 0
    """Left in the log behind the checkpoint. Whatever late followers may need the log keeps by itself, limited in
    bytes."""


TICKS = 4
TICK_SECONDS_MIN = 0.5
"""Within `WriteBackOptions.seconds` there are so many chances for an earlier checkpoint, at least this far apart."""
EXACT_SECONDS_MAX = 2.0
"""For an entry at which the tables of all replicas are to be compared: so long they are written no further."""


class Store(t.Storage, Protocol):
    """Tables that are made durable behind; `LmdbStore`, and `MemoryStore` as its twin."""

    on_durable: Callable[[int], None] | None
    on_error: Callable[[StoreFull | StoreFailed], None] | None
    failure: StoreFull | StoreFailed | None
    time_ms: int

    @property
    def durable_index(self) -> int: ...
    @property
    def pending_bytes(self) -> int: ...
    @property
    def pending_bytes_max(self) -> int: ...
    @property
    def is_dirty(self) -> bool: ...
    @property
    def file_bytes(self) -> int: ...
    def write_back(self, applied_index: int) -> None: ...
    async def flush(self, applied_index: int) -> None: ...
    async def view(self) -> View: ...
    async def close(self) -> None: ...
    def take_snapshot(
        self, path: str, applied_index: int, done: Callable[[int | None, BaseException | None], None]
    ) -> None: ...
    async def install_snapshot(self, path: str, index: int) -> None: ...
    def digest(self) -> Awaitable[t.TablesDigest]: ...


class WriteBackScheduler:
    def __init__(
        self, store: Store, log: PartitionLog, options: WriteBackOptions, on_failed: Callable[[StoreFailed], None]
    ) -> None:
        self._store = store
        self._log = log
        self._options = options
        self._on_failed = on_failed
        self._applied_index = store.durable_index
        self._timer: asyncio.TimerHandle | None = None
        self._tick_seconds = max(TICK_SECONDS_MIN, options.seconds / TICKS)
        self._due_at = self._applied_at = 0.0  # in the loop's time
        self._ended = False
        self._too_much: str | None = None
        self.is_behind = False
        """New work is to be refused, see `refusal`."""
        self._unsaved_since: float | None = None
        self._writing_since: float | None = None
        self._wanted: list[tuple[int, asyncio.Future[None]]] = []  # who waits until which entry is durable
        self.exact_index = 0
        """Tell `reached` when this entry is applied, before the next one is; 0: none."""
        self._exact: asyncio.Future[Awaitable[t.TablesDigest]] | None = None
        store.on_durable = self._durable
        store.on_error = self._failed

    @property
    def unsaved_seconds(self) -> float:
        since = self._unsaved_since
        return 0.0 if since is None else asyncio.get_running_loop().time() - since

    def refusal(self) -> LogError:
        assert self._too_much is not None
        return Overloaded(self._too_much) if self._store.failure is None else LogFull(self._too_much)

    def applied(self, index: int) -> None:
        """The tables are those after entry ``index``, and no entry is half applied."""
        now = asyncio.get_running_loop().time()
        if index != self._applied_index:
            self._applied_index, self._applied_at = index, now
        pending = self._store.pending_bytes
        if self._unsaved_since is None and pending:
            self._unsaved_since = now
        self._gauge(pending)
        if pending >= self._options.pending_bytes:
            self._begin()
        elif self._timer is None:
            self._due_at = now + self._options.seconds
            self._tick_later(self._options.seconds)

    def replaced(self, index: int) -> None:
        """The tables are those of a snapshot, the state after entry ``index``."""
        self._applied_index = index
        self._gauge(self._store.pending_bytes)
        self._tell_saved(index)

    async def save(self) -> int:
        """Have all that is applied by now in a durable checkpoint; returns the last entry that it holds. Raises
        StoreError when that fails, also for want of room: then it is tried again all the same."""
        if isinstance(self._store.failure, StoreFailed):
            raise self._store.failure
        if self._store.durable_index < self._applied_index:
            saved: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._wanted.append((self._applied_index, saved))
            self._store.write_back(self._applied_index)
            await saved
        return self._store.durable_index

    async def digest(self, index: int) -> t.TablesDigest | None:
        """Of the tables after entry ``index``, exactly; None: they were past it, or it did not come. For as long as it
        is waited for no other checkpoint begins. Raises StoreError."""
        if index < self._applied_index or self._exact is not None:
            return None
        self._exact, self.exact_index = asyncio.get_running_loop().create_future(), index
        if index == self._applied_index:
            self.reached()
        try:
            async with asyncio.timeout(EXACT_SECONDS_MAX):
                hashing = await self._exact
        except TimeoutError:
            return None
        finally:
            self._exact, self.exact_index = None, 0
        return await hashing

    def reached(self) -> None:
        """The tables are those after `exact_index`. While an earlier checkpoint is being written nothing happens."""
        self._store.write_back(self.exact_index)

    def stop(self) -> None:
        """No more checkpoints: what is in memory must not reach the disk."""
        self._ended = True
        self._tell_unsaved(StoreError(f"partition {self._log.partition} stops on this node"))
        if self._timer is not None:
            self._timer.cancel()

    async def finish(self) -> None:
        """A last checkpoint, unless they were stopped; then the store is closed."""
        if not self._ended:
            self.stop()
            try:
                await self._store.flush(self._applied_index)
            except StoreError as error:
                logger.warning("partition %d: no last checkpoint, the log has the rest: %s", self._log.partition, error,
                               extra={"partition": self._log.partition})  # fmt: skip
        await self._store.close()

    def _tick_later(self, seconds_left: float) -> None:
        then = self._tick if seconds_left > self._tick_seconds else self._begin
        self._timer = asyncio.get_running_loop().call_later(min(self._tick_seconds, seconds_left), then)

    def _tick(self) -> None:
        """Begin the checkpoint before it is due, unless the partition is busy and little memory is at stake.

        A busy partition would mostly write rows of running invocations, which the next checkpoint writes again."""
        now, store = asyncio.get_running_loop().time(), self._store
        is_busy = now - self._applied_at < self._tick_seconds / 2
        is_small = TICKS * store.pending_bytes < min(self._options.pending_bytes, store.pending_bytes_max)
        if is_busy and is_small and now < self._due_at:
            self._tick_later(self._due_at - now)
        else:
            self._begin()

    def _begin(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._exact is not None:
            return
        behind = self._applied_index - self._store.durable_index
        if self._store.is_dirty or behind >= self._options.entries:
            if self._writing_since is None:
                self._writing_since = asyncio.get_running_loop().time()
            self._store.write_back(self._applied_index)

    def _durable(self, index: int) -> None:
        if self._exact is not None and index == self.exact_index and not self._exact.done():
            self._exact.set_result(self._store.digest())
        elif self._exact is not None and self._applied_index == self.exact_index:
            self.reached()  # now that the one before it is written
        if not self._ended:
            self._unsaved_since = self._writing_since if self._store.is_dirty else None
            self._writing_since = None
            self._log.trim(max(0, index - self._options.log_tail_entries))
            self.applied(self._applied_index)
            self._tell_saved(index)
            if self._wanted:  # what came while this one was written
                self._store.write_back(self._applied_index)

    def _tell_saved(self, index: int) -> None:
        told, self._wanted = self._wanted, [each for each in self._wanted if each[0] > index]
        for wanted, saved in told:
            if wanted <= index and not saved.done():
                saved.set_result(None)

    def _tell_unsaved(self, error: StoreError) -> None:
        told, self._wanted = self._wanted, []
        for _, saved in told:
            if not saved.done():
                saved.set_exception(error)

    def _failed(self, failure: StoreFull | StoreFailed) -> None:
        logger.error("partition %d: %s", self._log.partition, failure, extra={"partition": self._log.partition})
        self._gauge(self._store.pending_bytes)
        self._tell_unsaved(failure)
        if isinstance(failure, StoreFailed):
            self._on_failed(failure)

    def _gauge(self, pending: int) -> None:
        limit = self._store.pending_bytes_max
        self.is_behind = pending > limit
        if not self.is_behind:
            self._too_much = None
        elif self._store.failure is None:
            self._too_much = (
                f"partition {self._log.partition}: the tables' disk is {pending} bytes behind, limit {limit}"
            )
        else:
            self._too_much = f"partition {self._log.partition}: {self._store.failure}"
