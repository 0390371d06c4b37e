"""A voting member of the coordination group: pysyncobj, driven by this module, which alone uses its private names.

::

    messages, proposals ─▶ guard ─▶ pysyncobj ─▶ log.sync ─▶ outgoing messages, outcomes
                                        └─▶ metadata

`Member.step` does all of this and blocks on the disk, so it runs in its own thread. No message leaves before the state
that it promises is durable. After any error the member is discarded and rebuilt from its files, as after a crash.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial

import msgspec
import pysyncobj.syncobj
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from holdfast_cluster.core.coordination.catching_up import CatchingUp
from holdfast_cluster.core.coordination.changes import BadChange, Outcome, apply, decode_change
from holdfast_cluster.core.coordination.guard import Guard, RawMessage
from holdfast_cluster.core.coordination.message import (
    BATCH_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    Acknowledge,
    Append,
    BadMessage,
    Consensus,
    Entry,
    RequestVote,
    Snapshot,
    Standing,
    to_change,
    to_command,
)
from holdfast_cluster.core.coordination.metadata import ClusterView, from_rows, to_rows
from holdfast_cluster.core.coordination.storage import (
    Command,
    CommittedLogConflict,
    CoordinationLog,
    StoredRows,
    read_snapshot,
    write_snapshot,
)
from holdfast_log.runtime.files import Disk, read_file, write_file
from holdfast_log.runtime.scheduler import DiskThread

logger = logging.getLogger(__name__)

TICK_SECONDS = 0.5
"""Interval between steps while idle, and so between a leader's heartbeats."""
ELECTION_SECONDS_MIN = 1.5
ELECTION_SECONDS_MAX = 3.0
"""Only placement waits for an election, so the timeout is long enough that a busy machine does not start one."""
SOLE_VOTER_ELECTION_SECONDS = 0.1
"""Election timeout of a sole voter, which need not wait for others."""
COMPACTION_ENTRIES = 256
"""Entries after which the log is compacted into a snapshot. It stays small because it is rewritten as a whole."""

CHANGE = 0
"""pysyncobj's number for the only replicated method."""

# pysyncobj has an interface for its log but accepts only a file name, so the log object is passed as that name.
pysyncobj.syncobj.createJournal = lambda journal: journal


class Work(msgspec.Struct, frozen=True):
    """The input of one step: everything that has happened since the previous one."""

    connected: frozenset[str] = frozenset()
    received: Sequence[tuple[str, Consensus | Standing]] = ()
    proposals: Sequence[tuple[int, str]] = ()
    """Proposed changes, each with the number under which its outcome is reported."""
    leave: bool = False
    """Whether to transfer the leadership to another member."""
    successor: str = ""
    """The member to transfer it to; by default the one with the longest log."""
    time_ms: int = 0
    """The node's time, from which a candidate takes its term."""


class Report(msgspec.Struct, frozen=True):
    """The output of one step."""

    outgoing: list[tuple[str, Consensus | Standing]]
    outcomes: list[tuple[int, Outcome | None]]
    """The outcome for each proposal number; None if the change was not committed, or if that is unknown."""
    view: ClusterView
    leader: str
    """The leader's name, or empty if unknown. This node counts only once it has applied all earlier entries."""


class Member:
    """One voter's pysyncobj instance with its log and snapshot files, advanced only by `step`."""

    def __init__(
        self,
        name: str,
        voters: Collection[str],
        disk: Disk,
        directory: str,
        *,
        generation: int = 0,
        conflicted: bool = False,
        is_new: bool = False,
    ) -> None:
        """Open the member's files, discarding its metadata if the last run ``conflicted``. Raises OSError.

        ``is_new`` means that this node is known not to have voted in this generation before it created those files.
        """
        self.name = name
        self._disk, self._directory = disk, directory
        self._failure: Exception | None = None
        self._snapshot_written = False
        self._led_at = -ELECTION_SECONDS_MAX  # when a leader's message last arrived
        self._connected: frozenset[str] = frozenset()
        self._outcomes: list[tuple[int, Outcome | None]] = []
        disk.make_directory(directory)
        self._log = CoordinationLog(disk, directory, CHANGE, is_new=is_new)
        if conflicted:
            self._log.forget()
        self._log.align_with(self._snapshot_at_start(damaged=conflicted))
        self._alone = len(voters) == 1
        self._transport = _GuardedTransport()
        others = [Node(voter) for voter in voters if voter != name]
        self._guard = Guard(self._log, [node.id for node in others], CHANGE, self._transport.deliver)
        self._transport.send_raw = self._guard.send_raw
        self._rows = _Rows(Node(name), others, self._configuration(), transport=self._transport)
        self._rows.generation = generation
        self._time_ms = 0
        self._ask_at: dict[str, float] = {}  # When each voter may next be asked for its standing.
        self._catching_up: CatchingUp | None = None  # Set while the log is not complete.
        if not self._log.is_complete:
            self._catching_up = CatchingUp([node.id for node in others], grace_seconds=ELECTION_SECONDS_MIN)

    @property
    def has_log(self) -> bool:
        """Whether the log is complete and not empty."""
        return self._log.is_complete and self._log.last_term > 0

    def _configuration(self) -> SyncObjConf:
        alone = self._alone
        return SyncObjConf(
            autoTick=False,
            journalFile=self._log,
            fullDumpFile=f"{self._directory}/snapshot",
            serializer=self._write_snapshot,
            deserializer=self._load_snapshot,
            useFork=False,
            onStateChanged=self._role_changed,
            commandsWaitLeader=False,
            appendEntriesUseBatch=False,  # send a change at once, not with the next heartbeat
            appendEntriesBatchSizeBytes=BATCH_BYTES_MAX,
            appendEntriesPeriod=SOLE_VOTER_ELECTION_SECONDS / 4 if alone else TICK_SECONDS * 0.8,
            raftMinTimeout=SOLE_VOTER_ELECTION_SECONDS if alone else ELECTION_SECONDS_MIN,
            raftMaxTimeout=2 * SOLE_VOTER_ELECTION_SECONDS if alone else ELECTION_SECONDS_MAX,
            leaderFallbackTimeout=ELECTION_SECONDS_MAX,
            logCompactionMinEntries=COMPACTION_ENTRIES,
            logCompactionBatchSize=MESSAGE_BYTES_MAX,
        )

    # ------------------------------------------------------------ one step

    def step(self, work: Work) -> Report:
        """Process one batch of input. After any exception, from the disk or pysyncobj, the member must be discarded."""
        self._time_ms = work.time_ms
        self._update_connections(work.connected)
        outgoing = self._exchange_standings(work)
        for sender, message in work.received:
            if not isinstance(message, Standing):
                self._receive(sender, message)
        for number, change in work.proposals:
            self._rows.change(change, callback=partial(self._agreed, number))
        if work.leave and self._rows._isLeader():
            self._rows.transferLeadership(Node(work.successor) if work.successor else None)
        self._tick()
        if self._alone and work.proposals:
            self._tick()  # The entries are durable now, which commits them for a sole voter.
        outgoing += [(to, message) for to, message in self._guard.outgoing if self._may_send(message)]
        self._guard.outgoing.clear()
        outcomes, self._outcomes = self._outcomes, []
        return Report(outgoing, outcomes, self._rows.view, self._leader())

    def _receive(self, sender: str, message: Consensus) -> None:
        """Pass a message to the guard, but ignore vote requests while a leader is active.

        Otherwise a node that is cut off from only the leader would depose it again and again. The leader itself does
        accept vote requests, so that a node that returns with a higher term can rejoin.
        """
        now = pysyncobj.syncobj.monotonicTime()
        if isinstance(message, RequestVote) and now - self._led_at < ELECTION_SECONDS_MIN:
            return
        if self._catching_up is not None and not self._catching_up.admits(message):
            return
        try:
            self._guard.receive(sender, message)
        except BadMessage as error:
            logger.warning("node %s: %s", sender, error)
        else:
            if isinstance(message, Append | Snapshot) and message.term == self._log.term:
                self._led_at = now

    def _tick(self) -> None:
        self._rows.doTick()
        if self._failure is not None:
            raise self._failure
        if self._snapshot_written:
            # The snapshot's name must be durable before the log is compacted.
            self._disk.sync_directory(self._directory)
            self._snapshot_written = False
        self._log.sync()

    def _update_connections(self, connected: frozenset[str]) -> None:
        """Tell pysyncobj of the connections. While catching up it gets none, which keeps it from campaigning."""
        self._connected = connected
        if self._catching_up is None:
            for node in connected ^ self._transport.connected:
                self._transport.set_connected(node, node in connected)

    def _agreed(self, number: int, outcome: Outcome | None, reason: int) -> None:
        """Record a proposal's outcome. pysyncobj calls this when the proposal is applied or has failed."""
        agreed = reason == FAIL_REASON.SUCCESS and outcome is not Outcome.WRONG_GENERATION
        self._outcomes.append((number, outcome if agreed else None))

    def _leader(self) -> str:
        if self._rows._isLeader():
            caught_up = self._log.term_at(self._rows.raftLastApplied) == self._log.term
            return self.name if caught_up else ""
        leader = self._rows._getLeader()
        return str(leader.id) if leader is not None and leader.id in self._connected else ""

    # ------------------------------------------------------------ lost logs

    def _exchange_standings(self, work: Work) -> list[tuple[str, Consensus | Standing]]:
        """Return the standings to send: replies, and while catching up a request to each voter once per tick."""
        log, now = self._log, pysyncobj.syncobj.monotonicTime()
        own = partial(Standing, log.term, log.last_index, log.last_term, self.has_log, self._rows._isLeader())
        outgoing: list[tuple[str, Consensus | Standing]] = [
            (sender, own()) for sender, each in work.received if isinstance(each, Standing) and each.wants_reply
        ]
        if self._catching_up is not None:
            for voter in sorted(work.connected):
                if now >= self._ask_at.get(voter, now):
                    self._ask_at[voter] = now + TICK_SECONDS / 2
                    outgoing.append((voter, own(wants_reply=True)))
            self._catch_up(self._catching_up, work, now)
        return outgoing

    def _catch_up(self, catching_up: CatchingUp, work: Work, now: float) -> None:
        for sender, message in work.received:
            if isinstance(message, Standing):
                catching_up.hear(sender, message)
        catching_up.set_connected(work.connected)
        if catching_up.is_done((self._log.last_term, self._log.last_index), now):
            # This voter may have voted in that term. A vote for itself keeps it from voting there again.
            self._rows.set_term(max(self._log.term, catching_up.term), voted_for=self.name)
            self._log.mark_complete()
            self._catching_up = None
            self._update_connections(work.connected)

    def _may_send(self, message: Consensus) -> bool:
        """Return whether a message may leave. While catching up, a member acknowledges no entries."""
        return self._catching_up is None or not (isinstance(message, Acknowledge) and message.success)

    def _role_changed(self, old: int, new: int) -> None:
        """Raise a new candidate's term to the time. pysyncobj calls this just before it increments the term.

        Raft takes entries with the same index and term to be equal. Voters that have lost their logs would otherwise
        count from 1 again, and a returning voter could not tell their history from its own.
        """
        if new == pysyncobj.syncobj._RAFT_STATE.CANDIDATE and self._time_ms > self._log.term:
            self._rows.set_term(self._time_ms, voted_for=self.name)

    # ------------------------------------------------------------ snapshots

    def _snapshot_at_start(self, *, damaged: bool) -> StoredRows | None:
        """Read the stored snapshot, if any. A damaged one is deleted, because the other members have the metadata."""
        if "snapshot" not in self._disk.list_directory(self._directory):
            return None
        path = f"{self._directory}/snapshot"
        if not damaged:
            try:
                return read_snapshot(read_file(self._disk, path))
            except BadMessage as error:
                logger.error("%s can't be used: %s", path, error)
        self._disk.unlink(path)
        return None

    def _write_snapshot(self, path: str, state: tuple[Command, Command, object]) -> None:
        """Write a snapshot to a temporary path, which pysyncobj renames afterwards."""
        last, first = (Entry(index, term, to_change(command)) for command, index, term in state[:2])
        write_file(self._disk, path, write_snapshot(first, last, to_rows(self._rows.view)))
        self._snapshot_written = True

    def _load_snapshot(self, path: str) -> tuple[Command, Command, object]:
        """Load a snapshot, at startup or after receiving one.

        pysyncobj swallows exceptions from here and would still acknowledge the snapshot, so they are stored in
        ``_failure``.
        """
        try:
            self._sync_file(path)
            stored = read_snapshot(read_file(self._disk, path))
        except (OSError, BadMessage) as error:
            self._failure = error
            raise
        self._rows.view = from_rows(stored.rows)
        first, last = stored.first, stored.last
        return (
            (to_command(last.change, CHANGE), last.index, last.term),
            (to_command(first.change, CHANGE), first.index, first.term),
            None,
        )

    def _sync_file(self, path: str) -> None:
        """Make a received snapshot durable, because the log is about to depend on it."""
        handle = self._disk.open(path)
        try:
            self._disk.fdatasync(handle)
        finally:
            self._disk.close(handle)
        self._disk.sync_directory(self._directory)


class _Rows(SyncObj):  # type: ignore[misc]
    """The replicated object."""

    view = ClusterView()
    generation = 0

    def set_term(self, term: int, *, voted_for: str) -> None:
        self._SyncObj__setCurrentTerm(term, voted_for)

    @replicated  # type: ignore[untyped-decorator]
    def change(self, text: str) -> Outcome:
        if self.view.founded and self.view.generation != self.generation:
            return Outcome.WRONG_GENERATION
        try:
            self.view, outcome = apply(self.view, decode_change(text))
        except BadChange as error:
            logger.error("skipping a metadata change made by a newer release; upgrade this node: %s", error)
            return Outcome.REFUSED
        return outcome


class _GuardedTransport(Transport):  # type: ignore[misc]
    """pysyncobj's side of the guard."""

    def __init__(self) -> None:
        super().__init__(None, None, None)
        self.send_raw: Callable[[str, RawMessage], None]
        self.connected: set[str] = set()

    def send(self, node: Node, message: RawMessage) -> bool:
        self.send_raw(node.id, message)
        if message.get("serialized", ...) is None:
            # The snapshot is not ready. pysyncobj would resend this message in a loop until the next heartbeat unless
            # the peer is disconnected, so disconnect it until the next step.
            self.set_connected(node.id, connected=False)
        return True

    def deliver(self, sender: str, message: RawMessage) -> None:
        self._onMessageReceived(Node(sender), message)

    def set_connected(self, node: str, connected: bool) -> None:
        (self.connected.add if connected else self.connected.discard)(node)
        (self._onNodeConnected if connected else self._onNodeDisconnected)(Node(node))


# ---------------------------------------------------------------- the member's thread


RESTART_SECONDS = 2.0
"""Delay before restarting after an error, since a full disk may have space again by then."""
WAITING_MAX = 10_000
"""Limit on the messages and on the proposals queued during a step. More are dropped, and their senders retry."""


class MemberThread:
    """Runs a `Member` in a worker thread. Every method except `_step` runs on the event loop's thread."""

    def __init__(
        self,
        name: str,
        voters: Collection[str],
        disk: Disk,
        directory: str,
        on_report: Callable[[Report], None],
        *,
        generation: int,
        is_new: bool,
        clock_ms: Callable[[], int],
    ) -> None:
        self._make = partial(Member, name, voters, disk, directory, generation=generation, is_new=is_new)
        self._clock_ms = clock_ms
        self._alone = len(voters) == 1
        self._on_report = on_report
        self._loop = asyncio.get_running_loop()
        self._thread = DiskThread("coordination", self._loop.call_soon_threadsafe)
        self._member: Member | None = None
        self._conflicted = False
        self._connected: frozenset[str] = frozenset()
        self._received: list[tuple[str, Consensus | Standing]] = []
        self._proposals: list[tuple[int, str]] = []
        self._leave = False
        self._successor = ""
        self._busy = False
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._wake()

    def set_connected(self, nodes: frozenset[str]) -> None:
        self._connected = nodes
        self._wake()

    def receive(self, sender: str, message: Consensus | Standing) -> None:
        if len(self._received) < WAITING_MAX:
            self._received.append((sender, message))
        self._wake()

    def propose(self, number: int, change: str) -> None:
        if len(self._proposals) < WAITING_MAX:
            self._proposals.append((number, change))
        self._wake()

    @property
    def current_step(self) -> int | None:
        """The number of the step in progress, if any."""
        return self._thread.current_job

    @property
    def has_kept_its_log(self) -> bool:
        """Whether the member has a log that other voters have confirmed. Read it only after `close`."""
        return not self._alone and self._member is not None and self._member.has_log

    def leave(self, successor: str = "") -> None:
        """Transfer the leadership, if this node has it, to ``successor`` or else to any member."""
        self._leave, self._successor = True, successor
        self._wake()

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        await asyncio.to_thread(self._thread.stop)

    def _wake(self) -> None:
        if self._busy or self._closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._busy = True
        work = Work(self._connected, self._received, self._proposals, self._leave, self._successor, self._clock_ms())
        self._received, self._proposals, self._leave = [], [], False
        self._thread.submit(lambda: self._step(work), self._done)

    def _step(self, work: Work) -> Report:
        if self._member is None:
            self._member = self._make(conflicted=self._conflicted)
            self._conflicted = False
        return self._member.step(work)

    def _done(self, report: Report | None, error: BaseException | None) -> None:
        if self._closed:
            return
        if report is None:
            logger.error("coordination restarts from its files: %s", error, exc_info=error)
            self._member, self._conflicted = None, isinstance(error, CommittedLogConflict)
            self._timer = self._loop.call_later(RESTART_SECONDS, self._next)
            return
        self._busy = False
        self._on_report(report)
        if self._received or self._proposals or self._leave:
            self._wake()
        # A sole voter can't lose its leadership, so it needs no ticks.
        elif not self._busy and not (self._alone and report.leader):
            self._timer = self._loop.call_later(TICK_SECONDS, self._wake)

    def _next(self) -> None:
        self._busy = False
        self._wake()
