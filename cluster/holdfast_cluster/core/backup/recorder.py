"""Proves periodically what the archive can restore, and writes that into it as a `Record`.

A *round*, which runs on an idle cluster too::

    note the time ─▶ ask each leader for its last entry ─▶ ask again ─▶ have the leaders upload that far
                     these are the record's indexes                     ─▶ read it all back ─▶ write the record

The first answers cover all that was acknowledged before the noted time. They are not a consistent cut, since they are
given at different moments. But whatever they depend on was committed before them, and so is covered by the second
answers. An archive that holds those therefore restores the first ones, and no replay is needed to know it.

The leader of partition 0 runs the rounds. Another node does so while it hears of none, because that leader may lack
``backup.url``, and when an operator asks it to. Every record is true by itself, so two nodes that record at once do no
harm.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.backup.archive import Archive, Manifest
from holdfast_cluster.core.backup.archiver import FLUSHES_MAX, Shared
from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_cluster.core.backup.object_store import BackupError, BadObject, StoreUnavailable
from holdfast_cluster.core.backup.read_back import ReadBack
from holdfast_cluster.core.backup.read_budget import READERS_MAX, ReadBudget
from holdfast_cluster.core.backup.record import (
    Chain,
    Listing,
    Record,
    RecordedGroup,
    add_record,
    list_records,
    newest_record,
)
from holdfast_cluster.core.backup.retention import DELETED_AT_ONCE
from holdfast_cluster.core.backup.threads import StoreThreads
from holdfast_log.types import group_name
from holdfast_proto.system.back_off import BackOff

logger = logging.getLogger(__name__)

UPLOADS_PER_ROUND = 2
"""The period of the rounds in units of ``backup.interval``. A round's uploads then replace regular ones."""
PERIOD_SECONDS_MIN = 1.0
SILENT_ROUNDS_MAX = 3
"""Periods without a round after which a node that does not lead partition 0 runs them."""
POLL_SECONDS = 0.2
PATIENCE_SECONDS = 5.0
"""Time for which a round waits for a leader before it reports a problem. Elections take less."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.25, 15.0
STALE_SECONDS = 60.0
"""Delay of a record that counts as a problem although no request has failed, as with a store that hangs."""
AUDIT_SECONDS = 600.0
"""Interval at which objects that were read back earlier are listed, to notice their loss."""
LISTING_SECONDS = 60.0
"""Interval at which the records are listed, to learn of verifications and to delete old records."""
CALM_SECONDS = 60.0
"""Time without a failed read after which twice as many groups are read at once again."""

NO_LEADER = "its backup is unknown: it has no leader, or the leader does not respond or has no backup.url"


class Inquiry(msgspec.Struct, frozen=True):
    """What a recorder sends to every node."""

    sender: str
    url: str
    """The sender's ``backup.url``."""
    leads_catalog: bool
    record: Record | None
    verified_ms: int
    wanted: dict[int, int] = {}
    """The groups whose leaders must answer with a `Mark`, each with an entry up to which to upload first, or 0."""
    doubted: dict[int, int] = {}
    """The groups that can't be read back, each with the time of the snapshot from which that was tried."""
    bad_chunks: dict[int, int] = {}
    """For those groups, the first index of the chunk that could not be read, or 0."""


class Mark(msgspec.Struct, frozen=True):
    """The position of one group, according to its leader."""

    number: int
    index: int
    """The entries up to here include all that were acknowledged before the inquiry."""
    archived_index: int
    snapshot_ms: int
    """The time of the newest snapshot."""
    restorable_from_ms: int
    """0 while a snapshot is missing."""
    problem: str


class Answer(msgspec.Struct, frozen=True):
    node: str
    url: str
    """The node's ``backup.url`` or its archive's URL; empty if it has no backup."""
    marks: list[Mark] = []


def misconfiguration(urls: dict[str, str]) -> str:
    """Return a message if some of the nodes, whose URLs are those of `Answer`, don't back up to the same archive."""
    longest = max(urls.values(), key=len)
    for node, url in urls.items():
        if not url:
            return f"{node} has no backup.url, so nothing that it leads is backed up; set it on every node"
        if not f"{longest}/".startswith(f"{url}/"):
            return f"the nodes back up to different places, {longest} and {url}; set the same backup.url"
    return ""


class Recorder:
    """One node's part in recording. `run` is the only writer of records; `hear` learns those of other nodes."""

    def __init__(
        self,
        node: str,
        groups: Sequence[int],
        manifest: Manifest,
        shared: Shared,
        *,
        leads_catalog: Callable[[], bool],
        ask: Callable[[Inquiry], Awaitable[list[Answer]]],
        before_record: Callable[[Archive], Awaitable[None]] | None = None,
    ) -> None:
        """``ask`` returns the answers of this node and of the others that respond in time."""
        self.record: Record | None = None
        """The newest record that this node has written, read or heard of."""
        self.verified_ms = self.verification_failed_ms = 0
        self.period_seconds = max(PERIOD_SECONDS_MIN, UPLOADS_PER_ROUND * shared.config.interval_ms / 1_000)
        self._node = node
        self._manifest = manifest
        self._shared = shared
        self._leads_catalog = leads_catalog
        self._ask = ask
        self._before_record = before_record
        threads, budget = StoreThreads(READERS_MAX), ReadBudget()  # In the shared threads, reads would delay uploads.
        self._read_backs = {number: ReadBack(threads, budget) for number in groups}
        self._readers = READERS_MAX
        self._archive: Archive | None = None  # None until it is opened, and after a failure.
        self._started_ms = shared.clock_ms()
        self._failure = ""  # Why the current or last round has produced no record.
        self._misconfiguration = ""
        self._from_ms = 0  # No record may offer an earlier time.
        self._failed_verifications: list[str] = []  # Their keys at the last listing.
        self._heard_at = self._audit_due = self._listing_due = self._more_readers_due = 0.0  # On the loop's clock.
        self._rounds = 0  # Started.
        self._proven_round = 0  # The last one that wrote a record.
        self._requested_round = 0  # An operator waits for this round or a later one.
        self._flushes: dict[bytes, int] = {}  # By flush id, the first round that started after its first request.
        self._requested = asyncio.Event()
        self._proven = asyncio.Event()

    @property
    def problem(self) -> str:
        """Why there are no new records, or why they may stop; empty if all is well."""
        is_stale = self.record is not None and self.lag_ms > 1_000 * (STALE_SECONDS + self.period_seconds)
        stale = f"the archive's last record is {self.lag_ms // 1_000:,} s old" if is_stale else ""
        return self._misconfiguration or self._failure or stale

    @property
    def lag_ms(self) -> int:
        """The age of the record, or of this node's backup if it knows of none."""
        return max(0, self._shared.clock_ms() - (self._started_ms if self.record is None else self.record.time_ms))

    def hear(self, inquiry: Inquiry) -> None:
        """Learn from another node's inquiry. Of two nodes that record unasked, the one with the later name stops."""
        if inquiry.sender == self._node or inquiry.url != self._shared.config.url:
            return
        if inquiry.leads_catalog or inquiry.sender < self._node:
            self._heard_at = asyncio.get_running_loop().time()
            self._misconfiguration = ""
        self.verified_ms = max(self.verified_ms, inquiry.verified_ms)
        if self._learn(inquiry.record):
            self._failure, self._audit_due = "", 0.0

    def look_for_verifications(self) -> None:
        """Have the next round list the records, because an operator is watching."""
        self._listing_due = 0.0

    async def flush(self, flush_id: bytes) -> None:
        """Return when a record covers all that was acknowledged before the first call with this id."""
        if flush_id not in self._flushes:
            self._requested_round = self._rounds + 1
            self._requested.set()
            self._flushes = dict([*self._flushes.items(), (flush_id, self._requested_round)][-FLUSHES_MAX:])
        wanted = self._flushes[flush_id]
        while self._proven_round < wanted:
            await self._proven.wait()

    async def run(self) -> None:
        """Run rounds when they are due, until cancelled. A failure is reported, and retried after a growing wait."""
        loop, back_off = asyncio.get_running_loop(), BackOff(RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
        self._heard_at = due = loop.time()
        while True:
            is_fresh_request = self._requested_round > self._rounds
            if not is_fresh_request and not (loop.time() >= due and self._is_on_duty()):
                self._requested.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(due if due > loop.time() else loop.time() + POLL_SECONDS):
                        await self._requested.wait()
                due = min(due, loop.time())  # A timer may fire a little early.
                continue
            due = loop.time() + self.period_seconds
            try:
                await self._round()
                back_off.reset()
            except Exception as error:
                if not self._failure:
                    logger.warning("backup: %s; retrying", error, exc_info=not isinstance(error, BackupError))
                self._failure, self._archive, self._audit_due = str(error) or repr(error), None, 0.0
                self._shared.failures += 1
                if is_fresh_request:
                    back_off.reset()
                due = loop.time() + back_off.next_pause()

    def _is_on_duty(self) -> bool:
        is_silent = asyncio.get_running_loop().time() - self._heard_at > SILENT_ROUNDS_MAX * self.period_seconds
        return self._leads_catalog() or is_silent or self._requested_round > self._proven_round

    def _learn(self, record: Record | None) -> bool:
        is_newer = record is not None and (self.record is None or record.key > self.record.key)
        if record is not None:
            self._from_ms = max(self._from_ms, record.restorable_from_ms)
        if is_newer:
            self.record = record
        return is_newer

    # ------------------------------------------------------------ one round

    async def _round(self) -> None:
        self._rounds += 1
        loop, run = asyncio.get_running_loop(), self._shared.threads.run
        audit = self._requested_round > self._proven_round or loop.time() >= self._audit_due
        archive = await self._open()
        listing = await self._list(archive) if audit or loop.time() >= self._listing_due else None
        if audit:
            await self._take_over(archive)

        time_ms, any_entry = self._shared.clock_ms(), dict.fromkeys(self._read_backs, 0)
        marks = await self._gather(any_entry)
        later = await self._gather(any_entry)
        await self._gather({number: mark.index for number, mark in later.items() if mark.archived_index < mark.index})
        chains = await self._read_all_back(archive, marks, later, audit=audit)
        groups = {number: RecordedGroup(mark.index, chains[number]) for number, mark in sorted(marks.items())}
        self._from_ms = max(self._from_ms, *(mark.restorable_from_ms for mark in marks.values()))
        self._stop_offering(max(read_back.spoiled_until_ms for read_back in self._read_backs.values()))
        record = Record(time_ms, self._from_ms, groups, self._manifest)
        if self._before_record is not None:
            await self._before_record(archive)
        await run(add_record, archive, record)

        self._learn(record)
        if self._failure:
            logger.info("backup: the archive is complete again")
        self._failure, self._proven_round = "", self._rounds
        if audit:
            self._audit_due = loop.time() + AUDIT_SECONDS
        self._proven.set()
        self._proven.clear()
        await self._inquire()
        if listing is not None and listing.superseded:
            with suppress(StoreUnavailable):  # Old records do no harm, and the archivers report a refusal to delete.
                await run(archive.store.delete, listing.superseded[:DELETED_AT_ONCE])

    async def _open(self) -> Archive:
        """Return the archive after checking its manifest."""
        if self._archive is None:
            self._archive = await self._shared.open_archive()  # This writes a lost manifest again.
        await self._shared.threads.run(self._archive.manifest)
        return self._archive

    async def _list(self, archive: Archive) -> Listing:
        """Learn of verifications. After a failed one, nothing that was read back before counts."""
        self._listing_due = asyncio.get_running_loop().time() + LISTING_SECONDS
        listing = await self._shared.threads.run(list_records, archive)
        self.verified_ms, self.verification_failed_ms = listing.verified_ms, listing.failed_ms
        if set(listing.failures) - set(self._failed_verifications):
            for read_back in self._read_backs.values():
                read_back.forget()
        self._failed_verifications = listing.failures
        self._stop_offering(listing.spoiled_until_ms)
        return listing

    async def _take_over(self, archive: Archive) -> None:
        """Continue the work of the archive's last record. An audit must follow."""
        stored, _ = await self._shared.threads.run(newest_record, archive)
        self._learn(stored)
        if stored is not None and not self._failed_verifications:
            for number in stored.groups.keys() & self._read_backs.keys():
                self._read_backs[number].adopt(stored.groups[number].chain)

    def _stop_offering(self, spoiled_until_ms: int) -> None:
        if spoiled_until_ms > self._from_ms:
            logger.warning("backup: bad objects leave a gap before %s", format_time(spoiled_until_ms))
            self._from_ms = spoiled_until_ms
            self._shared.gaps += 1

    async def _gather(self, wanted: dict[int, int]) -> dict[int, Mark]:
        """Ask until each wanted group has a snapshot and has uploaded that entry. Raises BackupError."""
        loop, marks = asyncio.get_running_loop(), dict[int, Mark]()
        deadline = loop.time() + PATIENCE_SECONDS
        while wanted:
            answered = {mark.number: mark for answer in await self._inquire(wanted=wanted) for mark in answer.marks}
            for number, mark in answered.items():
                if number in wanted and mark.restorable_from_ms and mark.archived_index >= wanted[number]:
                    marks[number] = mark
            wanted = {number: index for number, index in wanted.items() if number not in marks}
            for number in wanted if loop.time() >= deadline else ():
                if problem := answered[number].problem if number in answered else NO_LEADER:
                    raise BackupError(f"{group_name(number)}: {problem}")
            if wanted:
                await asyncio.sleep(POLL_SECONDS)
        return marks

    async def _read_all_back(
        self, archive: Archive, marks: dict[int, Mark], later: dict[int, Mark], *, audit: bool
    ) -> dict[int, Chain]:
        """Read several groups at once. A store may refuse that, so what it fails is read one group at a time."""
        loop, chains, untried = asyncio.get_running_loop(), dict[int, Chain](), sorted(marks, reverse=True)
        if loop.time() >= self._more_readers_due:
            self._set_readers(2 * self._readers)

        async def read(number: int, *, audit: bool) -> None:
            chains[number] = await self._read_back(archive, marks[number], later[number].index, audit=audit)

        async def read_untried() -> None:
            while untried:
                await read(untried.pop(), audit=audit)

        readers = min(self._readers, len(marks))
        for error in await asyncio.gather(*(read_untried() for _ in range(readers)), return_exceptions=True):
            if error is not None and not (readers > 1 and isinstance(error, StoreUnavailable)):
                raise error
        if unread := sorted(marks.keys() - chains.keys()):
            self._set_readers(readers // 2)
            for number in unread:  # A read that was interrupted may have skipped its listing.
                await read(number, audit=audit or number not in untried)
        return chains

    def _set_readers(self, readers: int) -> None:
        self._readers = min(readers, READERS_MAX)
        self._more_readers_due = asyncio.get_running_loop().time() + CALM_SECONDS

    async def _read_back(self, archive: Archive, mark: Mark, index: int, *, audit: bool) -> Chain:
        read_back = self._read_backs[mark.number]
        try:
            return await read_back.read(archive.group(mark.number), index, mark.snapshot_ms, audit=audit)
        except BadObject as error:
            await self._inquire(doubted=mark)
            raise BackupError(
                f"{self._node} can't read back what the leader of {group_name(mark.number)} has uploaded: {error}. If "
                "this persists, delete the object if it is damaged, so that it is uploaded again, and check that "
                "backup.url leads to the same storage on every node"
            ) from error

    async def _inquire(self, *, wanted: dict[int, int] | None = None, doubted: Mark | None = None) -> list[Answer]:
        url, leads = self._shared.config.url, self._leads_catalog()
        inquiry = Inquiry(
            sender=self._node,
            url=url,
            leads_catalog=leads,
            record=self.record,
            verified_ms=self.verified_ms,
            wanted=wanted or {},
        )
        if doubted is not None:
            number = doubted.number
            bad_chunks = {number: self._read_backs[number].bad_chunk}
            inquiry = replace(inquiry, doubted={number: doubted.snapshot_ms}, bad_chunks=bad_chunks)
        answers = await self._ask(inquiry)
        self._misconfiguration = misconfiguration({answer.node: answer.url for answer in answers})
        return answers
