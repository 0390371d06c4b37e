"""Invariants of invocations, checked against a reference state machine that never crashes.

For each partition, the reference applies each committed entry once to tables in memory, and so knows every result. The
rules are:

==================  ====================================================================================================
same state          tables at the same entry are equal on all nodes, and equal to the reference's
one result          every client of an invocation receives the same result, which is the reference's
message once        a duplicate of a message from another partition has no effect
counted once        each program that adds to an object's number does so exactly once
edit seen           a call reads the last edit of its object before it got the object, or a later one
step after start    a step runs only after the log has started its attempt
stream whole        a stream holds each item once and in order, without the items of a step's superseded runs
replay              an attempt is sent all that earlier attempts are known to have done, and nothing else
completed once      each completion is delivered to an attempt once
step runs once      a step is not run again by an attempt that started after its result was stored
offer stored        a task's offered output is confirmed only when it is the result, and no cancellation preceded it
timer not early     no handler wakes before its due time, by the clock of the log
no run missed       each due time of a schedule has a run, as far as its policy for missed runs requires
no run doubled      no due time of a schedule has two runs
limit               no more invocations or steps run at once than their limit allows, across all partitions
==================  ====================================================================================================

Simulated handlers run programs, which add to a counter in their object, its *number*. An invocation has a ``flow`` if
it runs under a limit.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from holdfast_log.simulation.history import Milestones, require
from holdfast_log.types import Entry, EntryKind
from holdfast_partition_processor.machine.invocation.queries import read_stream
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import (
    CallSpilled,
    InboxInterrupted,
    InvocationCompleted,
    LimitWaited,
    Reply,
    StartAttempt,
    StepAdmitted,
)
from holdfast_partition_processor.model.command import Batch, Command, EditState, Effects, HandlerType, Ingest
from holdfast_partition_processor.model.features.schedule import Schedule
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.log_encoding import decode_batch
from holdfast_partition_processor.simulation.client import EDIT_REQUEST, SIMULATED
from holdfast_partition_processor.simulation.handler_run import STATE_KEY
from holdfast_partition_processor.simulation.program import COUNTER, GREETER, QUIET, decode_output
from holdfast_partition_processor.simulation.queue_checks import queue_faults
from holdfast_partition_processor.simulation.schedules import check_runs, is_over, planned_runs_started
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, split_frames

DIGEST_EVERY = 64
"""Entries between two comparisons of tables."""

HOLDS_OBJECT = frozenset({Status.INVOKED, Status.BACKING_OFF, Status.SUSPENDED, Status.PAUSED, Status.LIMITED})


@dataclass(slots=True)
class Reference:
    """The reference state of one partition, which no fault affects."""

    machine: StateMachine
    storage: MemoryStorage
    applied: int = 0
    now_ms: int = 0
    digests: dict[int, str] = field(default_factory=dict)
    ingested: dict[int | bytes, int] = field(default_factory=dict)
    """The highest sequence number received from each source partition."""
    written: list[bytes] = field(default_factory=list)
    """The objects on which the current entry has completed a call."""


class ServiceChecks:
    """Checks the rules in the module's table during one simulation run. Implements `RunChecks`."""

    def __init__(self, partitions: int, milestones: Milestones) -> None:
        self.results: dict[bytes, InvocationCompleted] = {}
        self.milestones = milestones
        self._partitions = partitions
        self._references = [self._new_reference(partition) for partition in range(partitions)]
        self._numbers: dict[bytes, int] = {}  # Each object's number, by row group.
        self._edits: dict[bytes, list[int]] = {}  # By group, the numbers of its edits in the order of the log.
        self._edits_before: dict[bytes, int] = {}  # By invocation, how many edits preceded its first attempt.
        self._journals: dict[bytes, tuple[int, list[tuple[int, bytes]]]] = {}  # The last attempt and its journal.

    def _new_reference(self, partition: int) -> Reference:
        storage = MemoryStorage()
        return Reference(StateMachine(storage, partition, self._partitions), storage)

    # ------------------------------------------------------------ entries

    def on_entry(self, partition: int, entry: Entry) -> None:
        """Apply an entry that a node has received as committed, unless the reference has already applied it."""
        reference = self._references[partition]
        if entry.index <= reference.applied:
            return
        assert entry.index == reference.applied + 1, "no entry is handed over before the one before it"
        reference.applied = entry.index
        if entry.kind is EntryKind.NORMAL:
            batch = decode_batch(entry.payload)
            reference.now_ms = max(reference.now_ms, batch.now_ms)
            expected = self._without_repeated(reference, partition, entry.index, batch)
            if any(type(command) is Effects and command.interruptions is not None for command in batch.commands):
                self.milestones.reach("a queued call runs speculatively")
            self._check_spilled(reference, batch)
            for action in reference.machine.apply(entry.index, batch):
                self._track_edits(batch, action)
                if type(action) is InboxInterrupted:
                    self.milestones.reach("an inbox is interrupted")
                elif type(action) is InvocationCompleted:
                    self._completed(reference, action)
                elif type(action) is StartAttempt and action.invocation.flow is not None:
                    self._check_limit()
                elif type(action) is CallSpilled:
                    self.milestones.reach("a call awaits its app" if action.queue.awaits_app else "a long queue spills")
                elif type(action) is StepAdmitted:
                    self._check_limited_steps()
                elif type(action) is LimitWaited:
                    self.milestones.reach("a call waits for room under a limit")
            self._check_numbers(reference)
            same = expected is None or digest(reference.storage) == expected
            require(
                same, "message once", f"a message that came again in entry {entry.index} of {partition} did something"
            )
        if entry.index % DIGEST_EVERY == 0:
            reference.digests[entry.index] = digest(reference.storage)
            self._check_rows(partition)

    def _check_spilled(self, reference: Reference, batch: Batch) -> None:
        """Check that no app runs a spilled attempt, which a new leader would not look for."""
        for command in batch.commands:
            if type(command) is Effects and command.interruptions is None:
                row = reference.storage.get(t.INVOCATIONS, b"", t.sortable_id(command.id))
                is_spilled = row is not None and row.is_spilled and row.attempt == command.attempt
                require(not is_spilled, "same state", f"{command.id.hex()} runs while it is spilled")

    def _track_edits(self, batch: Batch, action: object) -> None:
        """Record the operators' edits of each object, and how many preceded each call's first attempt."""
        if type(action) is Reply and action.request > EDIT_REQUEST:
            edit = next(each for each in batch.commands if type(each) is EditState and each.request == action.request)
            self._edits.setdefault(t.object_group(edit.service, edit.key), []).append(action.request - EDIT_REQUEST)
        elif type(action) is StartAttempt and action.invocation.target.type is HandlerType.EXCLUSIVE:
            group = t.object_group(action.invocation.target.service, action.invocation.target.key or "")
            self._edits_before.setdefault(action.invocation.id, len(self._edits.get(group, ())))

    def _check_numbers(self, reference: Reference) -> None:
        """Check that each object's number matches the writes of its completed calls and of its current holder."""
        for group in reference.written:
            lock, known = reference.storage.get(t.LOCKS, b"", group), self._numbers[group]
            expected = known if lock is None else _written(reference.storage, lock.holder, known)
            stored = int(t.state_value(reference.storage.get(t.STATE, group, STATE_KEY)) or 0)
            require(stored == expected, "counted once", f"{group!r} should be {expected}, but is {stored}")
        reference.written.clear()

    def _without_repeated(self, reference: Reference, partition: int, index: int, batch: Batch) -> str | None:
        """Return the digest of the tables after applying ``batch`` without its duplicates; None if it has none."""
        fresh: list[Command] = []
        for command in batch.commands:
            if isinstance(command, Ingest):
                if command.sequence <= reference.ingested.get(command.source, 0):
                    continue
                reference.ingested[command.source] = command.sequence
            fresh.append(command)
        if len(fresh) == len(batch.commands):
            return None
        self.milestones.reach("a message comes again")
        copied = MemoryStorage()
        for table in t.ALL_TABLES:
            for group in reference.storage.scan_groups(table, b""):
                for sub, row in reference.storage.scan(table, group):
                    copied.put(table, group, sub, row)
        StateMachine(copied, partition, self._partitions).apply(index, replace(batch, commands=tuple(fresh)))
        return digest(copied)

    def _check_limit(self) -> None:
        """Check the concurrency limit. One partition manages it, but its invocations may be in any partition."""
        running = 0
        for reference in self._references:
            for invocation_id, _ in reference.storage.scan(t.RUNNING, b""):
                row = reference.storage.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))
                running += row is not None and row.flow is not None
        most = SIMULATED.limit.at_once or 0
        require(running <= most, "limit", f"{running} run under a limit of {most}")

    def _check_limited_steps(self) -> None:
        rows = (row for reference in self._references for _, row in reference.storage.scan(t.INVOCATIONS, b""))
        running = sum(not step.waits_since_ms for row in rows for step in row.steps)
        self.milestones.reach("a step runs under a limit")
        require(running <= 1, "limit", f"{running} steps run under a limit of 1")

    def compare(self, partition: int, index: int, storage: t.Storage, where: str) -> None:
        """Compare the tables of node ``where`` after entry ``index`` with the reference."""
        reference = self._references[partition]
        expected = digest(reference.storage) if index == reference.applied else reference.digests.get(index)
        same = expected is None or digest(storage) == expected
        require(same, "same state", f"partition {partition} on {where} differs from the reference after entry {index}")

    def _check_stream(self, reference: Reference, invocation_id: bytes, seen: tuple[str, ...]) -> None:
        """Check the items of an invocation's stream against ``seen``, the results of its steps and calls."""
        names = [name for name in seen if name != "failed" and not name.startswith(("{", QUIET))]
        expected = [item for name in names for item in (name, f"{name} begins", f"{name} ends")]
        parts, _ = read_stream(reference.storage, invocation_id, offset=0, bytes_max=sys.maxsize)
        emitted = [value.decode() for part in parts for value in part.values]
        require(emitted == expected, "stream whole", f"{invocation_id.hex()[:16]} emitted {emitted}, not {expected}")

    def _completed(self, reference: Reference, action: InvocationCompleted) -> None:
        """Record an invocation's result, and check its stream and the state that it read."""
        if action.id in self.results:
            return  # A client has repeated its request.
        self.results[action.id] = action
        row = reference.storage.get(t.INVOCATIONS, b"", t.sortable_id(action.id))
        assert row is not None, "results are kept for longer than a run"
        if action.value is not None and row.target.service in (COUNTER, GREETER):
            self._check_stream(reference, action.id, decode_output(action.value).seen)
        if row.target.type is not HandlerType.EXCLUSIVE:
            return
        group = t.object_group(row.target.service, row.target.key or "")
        known = self._numbers.get(group, 0)
        if action.value is not None:
            output = decode_output(action.value)
            if output.after is not None:
                require(output.before == known, "counted once", f"{row.target.key} was {known}, then {output}")
                possible = [0, *self._edits.get(group, ())][self._edits_before[row.id] :]
                require(output.edited in possible, "edit seen", f"{output} has seen none of the edits {possible}")
        self._numbers[group] = _written(
            reference.storage, row.id, known
        )  # A call that was killed may have written too.
        reference.written.append(group)

    def _check_rows(self, partition: int) -> None:
        """Check that the tables of a partition are consistent with each other."""
        storage = self._references[partition].storage
        fault = next(queue_faults(storage), "")
        require(not fault, "same state", fault)
        holders = {group: lock.holder for group, lock in storage.scan(t.LOCKS, b"")}
        for _, row in storage.scan(t.INVOCATIONS, b""):
            if row.target.type is HandlerType.EXCLUSIVE and row.status in HOLDS_OBJECT:
                group = t.object_group(row.target.service, row.target.key or "")
                require(holders.get(group) == row.id, "one at a time", f"{row.id.hex()} runs without its object")

    # ------------------------------------------------------------ observations of handlers

    def on_attempt(self, invocation: bytes, attempt: int, commands: list[tuple[int, bytes]]) -> None:
        known_attempt, known = self._journals.get(invocation, (0, []))
        if attempt < known_attempt:
            self.milestones.reach("an attempt that is over begins")
            return
        self._journals[invocation] = (attempt, commands)
        same = commands[: len(known)] == known
        require(same, "replay", f"attempt {attempt} of {invocation.hex()} is not sent what attempt {known_attempt} was")

    def on_step(self, invocation: bytes, attempt: int, completion: int) -> None:
        storage = self._storage_of(invocation)
        row = self.row(invocation)
        has_started = row is not None and row.attempt >= attempt
        require(has_started, "step after start", f"{invocation.hex()} runs step {completion} while it is queued")
        index = storage.get(t.COMPLETED_COMMANDS, t.sortable_id(invocation), completion_key(completion))
        if row is not None and index is not None and row.attempt == attempt:
            fresh = index >= row.replayed
            require(fresh, "step runs once", f"attempt {attempt} of {invocation.hex()} runs step {completion} again")

    def on_output_stored(self, invocation: bytes, output: bytes) -> None:
        self.milestones.reach("an offered output is stored")
        result, row = self.results.get(invocation), self.row(invocation)
        is_result = result is not None and result.value == output
        require(is_result, "offer stored", f"the output of {invocation.hex()} is confirmed, but it has {result}")
        require(row is None or not row.cancelled_ms, "offer stored", f"{invocation.hex()} was cancelled, and succeeds")

    def on_awake(self, invocation: bytes, due_ms: int) -> None:
        now_ms = self._references[partition_of_id(invocation, self._partitions)].now_ms
        require(now_ms >= due_ms, "timer not early", f"{invocation.hex()} wakes {due_ms - now_ms} ms too early")

    # ------------------------------------------------------------ observations of clients

    def on_result(self, result: InvocationCompleted) -> None:
        expected = self.results.get(result.id)
        require(expected is not None, "one result", f"a client received {result}, but no result is committed")
        require(result == expected, "one result", f"a client received {result}, but {expected} is committed")

    # ------------------------------------------------------------ checks at rest

    def row(self, invocation: bytes) -> Invocation | None:
        return self._storage_of(invocation).get(t.INVOCATIONS, b"", t.sortable_id(invocation))

    def unfinished(self) -> list[str]:
        """Describe the work that is still unfinished in any partition."""
        left: list[str] = []
        for number, reference in enumerate(self._references):
            tables: tuple[t.Table[Any], ...] = (t.RUNNING, t.QUEUES, t.LOCKS, t.INBOX, t.OUTBOX)
            for table in tables:
                for group in reference.storage.scan_groups(table, b""):
                    left += [f"{table.name} {number} {sub.hex()}" for sub, _ in reference.storage.scan(table, group)]
            for _, row in reference.storage.scan(t.INVOCATIONS, b""):
                if row.status is not Status.COMPLETED:
                    left.append(f"{row.status.name} {row.id.hex()}")
            for _, schedule in reference.storage.scan(t.SCHEDULES, b""):
                if not is_over(schedule):
                    left.append(f"schedule {schedule.spec.name}")
        return left

    def scheduled_runs(self) -> int:
        """Return how many runs the schedules have started; see `planned_runs_started`."""
        return sum(map(planned_runs_started, self._schedules()))

    def are_schedules_over(self) -> bool:
        """Return whether no schedule has work left. Unlike `unfinished`, it reads no invocation."""
        return all(map(is_over, self._schedules()))

    def _schedules(self) -> list[Schedule]:
        return [row for reference in self._references for _, row in reference.storage.scan(t.SCHEDULES, b"")]

    def check_at_rest(self) -> None:
        """Check the tables and the schedules' runs, once all work has finished."""
        for partition in range(self._partitions):
            self._check_rows(partition)
        check_runs([reference.storage for reference in self._references], self.milestones)

    def applied(self, partition: int) -> int:
        return self._references[partition].applied

    def _storage_of(self, invocation: bytes) -> MemoryStorage:
        return self._references[partition_of_id(invocation, self._partitions)].storage


def _written(storage: t.Storage, invocation: bytes, default: int) -> int:
    """Return the number that the invocation has stored in its object, or ``default`` if it has stored none."""
    for _, frame in storage.scan(t.JOURNAL, t.sortable_id(invocation)):
        for code, _, body in split_frames(frame.raw):
            if code == MessageType.SET_STATE:
                default = int(pb.SetStateCommandMessage.FromString(body).value.content)
    return default
