"""Injected bugs in the layers above the log: tables, processor, snapshots and the public log."""

from __future__ import annotations

from tests.simulation.mutant import Mutant, Tests, Transcripts, World, mutant

LOG = "holdfast_log"
PROCESSOR = "holdfast_partition_processor"

STATE_MACHINE = Tests("tests/partition_processor/machine/test_transcripts.py")
RANDOM_LOGS = Tests("tests/partition_processor/machine/test_random_logs.py")
LEADERSHIP = Tests("tests/partition_processor/leader/test_processor.py")
SNAPSHOTS = Tests("tests/partition_processor/tables/test_store_snapshots.py")
STREAMS = Tests("tests/sdk/testing/test_streams.py")
CHECKPOINTS = Tests("tests/sdk/testing/test_checkpoints.py")
PUBLIC_LOG = Tests("tests/log/public")
PIPELINING = Tests("tests/sdk/testing/test_pipelining.py")
HOT_KEY = World(nodes=(1,), steps=40, hot_key_share=1.0)

PROCESSOR_MUTANTS = (
    # ------------------------------------------------------------ rates and restricted tokens
    mutant(
        "refund-from-the-newest-slot",
        "a step's unused weight is refunded from the newest slot of a rate instead of its own",
        f"{PROCESSOR}.machine.limits.rate",
        "    counted = dict(state.starts).get(slot_ms, 0) if",
        "    slot_ms = state.starts[-1][0] if state.starts else 0\n    counted = dict(state.starts).get(slot_ms, 0) if",
        Tests("tests/partition_processor/machine/test_rate.py"),
    ),
    mutant(
        "hidden-filters-reach-partitions",
        "partitions evaluate a restricted token's filters on hidden columns",
        "holdfast_cluster.admin.sql.visibility",
        "        kept = tuple(item for item in filters if item.column not in masks)\n",
        "        kept = filters\n",
        Tests("tests/cluster/sql/test_visibility.py"),
    ),
    # ------------------------------------------------------------ pipelined calls
    mutant(
        "speculation-always-counts",
        "the commands of a speculative attempt count although its inbox was interrupted",
        f"{PROCESSOR}.machine.objects.locks",
        "        return lock.holder_interruptions == interruptions\n",
        "        return True\n",
        PIPELINING,
    ),
    mutant(
        "edit-does-not-interrupt",
        "queued calls run on the state from before an operator's edit",
        f"{PROCESSOR}.machine.invocation.operations",
        "    locks.interrupt(context, group)\n",
        "",
        HOT_KEY,
    ),
    mutant(
        "kill-does-not-interrupt",
        "queued calls run on the state of a call that was killed or cancelled",
        f"{PROCESSOR}.machine.invocation.lifecycle",
        "    if is_exclusive and not (by_end and row.attempt == 1) and row.status is not Status.SCHEDULED:\n",
        "    if False:\n",
        HOT_KEY,
    ),
    mutant(
        "confirmed-before-durable",
        "the steps of a queued call start when its predecessor's End is proposed",
        f"{PROCESSOR}.invoker.pipeline",
        "        self._invoker.assign_slot(attempt)\n",
        "        self._invoker.assign_slot(attempt)\n        _wire(attempt).send(_CONFIRM)\n",
        HOT_KEY,
    ),
    mutant(
        "successor-overtakes",
        "the commands of a queued call overtake the later parts of its predecessor's",
        f"{PROCESSOR}.invoker.pipeline",
        "        if not pipelines.host.is_proposing(previous.invocation.id):\n",
        "        if True:\n",
        PIPELINING,
    ),
    # ------------------------------------------------------------ tables and processor
    mutant(
        "trimmed-too-far",
        "the log is trimmed up to the applied index instead of the last write-back",
        f"{PROCESSOR}.tables.write_back",
        "            self._log.trim(max(0, index - self._options.log_tail_entries))\n",
        "            self._log.trim(self._applied_index)\n",
        World(nodes=(1,), faults=("crash", "power"), seed=7008),
    ),
    mutant(
        "index-apart-from-rows",
        "a write-back records an applied index that is one too high",
        f"{PROCESSOR}.tables.store",
        "        self._frozen_index = applied_index\n",
        "        self._frozen_index = applied_index + 1\n",
        World(nodes=(1,)),
    ),
    mutant(
        "deleted-row-comes-back",
        "a row that is deleted in the overlay is read from the file again",
        f"{PROCESSOR}.tables.store",
        "                if sub in rows:\n                    row: V = rows[sub]\n",
        "                if rows.get(sub, TOMBSTONE) is not TOMBSTONE:\n                    row: V = rows[sub]\n",
        World(nodes=(1,)),
    ),
    mutant(
        "message-applied-twice",
        "a duplicate of a message from another partition is applied again",
        f"{PROCESSOR}.machine.delivery",
        "        return\n    context.queue.append(command.message)\n",
        "        pass\n    context.queue.append(command.message)\n",
        STATE_MACHINE,
    ),
    mutant(
        "zombie-attempt",
        "the commands of a superseded attempt are applied",
        f"{PROCESSOR}.machine.journal.effects",
        "    if row.status is not _INVOKED or row.attempt != command.attempt:\n",
        "    if row.status is not _INVOKED:\n",
        STATE_MACHINE,
    ),
    Mutant(
        "one-too-many",
        "a limit grants one permit more than it has",
        f"{PROCESSOR}.machine.limits.permits",
        (("or state.used < limit.at_once\n", "or state.used <= limit.at_once\n"),),
        STATE_MACHINE,
    ),
    mutant(
        "steps-keep-their-permits",
        "the permits of an attempt's steps are not released when it ends",
        f"{PROCESSOR}.machine.invocation.update",
        "            permits.leave_step(context, self.id, permit)\n",
        "            pass\n",
        RANDOM_LOGS,
    ),
    mutant(
        "leads-too-early",
        "a leader starts its work before it has applied what earlier leaders acknowledged",
        f"{PROCESSOR}.leader.processor",
        "        self._elected_term = term\n",
        "        self._elected_term = term\n        self._start_leading()\n",
        LEADERSHIP,
    ),
    mutant(
        "deposed-leader-continues",
        "a deposed leader's attempts, timers and messages continue",
        f"{PROCESSOR}.leader.processor",
        "        if duties is not None:\n            duties.close()\n",
        "        if duties is not None:\n",
        LEADERSHIP,
    ),
    mutant(
        "running-forgotten",
        "a new leader does not restart the running invocations",
        f"{PROCESSOR}.leader.leadership",
        '        self._to_start = {sub: None for sub, _ in self._processor.storage.scan(t.RUNNING, b"")}\n',
        "        self._to_start = {}\n",
        World(nodes=(1,), seed=7002),
    ),
    mutant(
        "outbox-forgotten",
        "a new leader does not send the messages left in the outbox",
        f"{PROCESSOR}.leader.leadership",
        "        self._outbox.start()\n",
        "",
        Tests("tests/partition_processor/leader/test_recovery.py"),
    ),
    mutant(
        "timers-forgotten",
        "a new leader does not load the stored timers",
        f"{PROCESSOR}.leader.timers",
        "        self._queues.read(self._clock_ms())\n        self._sleep()\n",
        "        self._queues._cursor = None\n",
        World(nodes=(1,), seed=7002),
    ),
    mutant(
        "timer-early",
        "a timer fires before its time",
        f"{PROCESSOR}.leader.timers",
        "take_due(now, cleanup=False)",
        "take_due(now + 100, cleanup=False)",
        World(nodes=(1,)),
    ),
    mutant(
        "due-again",
        "a schedule does not record the due times for which it ran",
        f"{PROCESSOR}.machine.schedules",
        "done_ms=max(row.done_ms, command.done_ms), ",
        "",
        World(nodes=(1,)),
    ),
    mutant(
        "missed-for-good",
        "a new leader skips the due times that have already passed",
        f"{PROCESSOR}.leader.schedule_planner",
        "recurrence.between(oldest_ms, now_ms)",
        "recurrence.between(max(oldest_ms, now_ms - 100), now_ms)",
        World(nodes=(1,)),
    ),
    mutant(
        "object-not-passed-on",
        "a virtual object's lock is not passed to the next call",
        f"{PROCESSOR}.machine.invocation.lifecycle",
        "        release_object(context, update.object, update.id)\n",
        "        pass\n",
        World(nodes=(1,)),
    ),
    mutant(
        "two-at-a-time",
        "a virtual object's lock is granted while it is held",
        f"{PROCESSOR}.machine.objects.locks",
        "    if lock is None:\n        context.storage.put",
        "    if True:\n        context.storage.put",
        World(nodes=(1,)),
    ),
    mutant(
        "step-completed-twice",
        "the second result of a step is stored too",
        f"{PROCESSOR}.machine.invocation.update",
        "        elif self.is_completed(context, completion_id):\n",
        "        elif False:\n",
        STATE_MACHINE,
    ),
    mutant(
        "last-completion-taken-for-new",
        "a step that ran twice has two results if it was the latest step",
        f"{PROCESSOR}.machine.invocation.update",
        "if completion_id > self.completed_max:\n            self.completed_max",
        "if completion_id >= self.completed_max:\n            self.completed_max",
        STATE_MACHINE,
    ),
    Mutant(
        "retried-call-runs-again",
        "a call that is retried after it has completed runs again",
        f"{PROCESSOR}.machine.invocation.calls",
        (
            (
                "elif _is_duplicate_request(update, command):",
                "elif update.row.status is not Status.COMPLETED and _is_duplicate_request(update, command):",
            ),
            ("return retention.is_expired(holder.row, context.now_ms) and", "return holder.row.completed_ms > 0 and"),
        ),
        STATE_MACHINE,
    ),
    mutant(
        "part-of-the-journal",
        "an attempt is sent all of its journal but the last entry",
        f"{PROCESSOR}.invoker.invoker",
        "journal = self._host.read_journal(invocation.id, attempt.known_entries)",
        "attempt.known_entries = max(1, attempt.known_entries - 1)\n"
        "            journal = self._host.read_journal(invocation.id, attempt.known_entries)",
        World(nodes=(1,)),
    ),
    # ------------------------------------------------------------ streams and checkpoints
    mutant(
        "step-items-duplicated",
        "the items that a step emitted before it ran again are not retracted",
        f"{PROCESSOR}.machine.journal.streams",
        "    if message.again:\n        stream = _retract(context, update, stream, step)\n",
        "",
        World(nodes=(1,), faults=("crash",)),
    ),
    mutant(
        "reader-not-rewound",
        "a reader is not notified that items it has read were retracted",
        f"{PROCESSOR}.machine.invocation.queries",
        "            if row.void < offset:\n",
        "            if row.void < 0:\n",
        STREAMS,
    ),
    mutant(
        "checkpoint-forgets-signals",
        "signals that a handler has not received are lost at its checkpoint",
        f"{PROCESSOR}.machine.invocation.checkpoint",
        ", *unread.named_signals(context.storage, update.sub, message)]\n",
        "]\n",
        CHECKPOINTS,
    ),
    # ------------------------------------------------------------ public log and snapshots
    mutant(
        "appended-twice",
        "records that a producer sends again are appended again",
        f"{LOG}.public.proposals",
        "        known = min(count, expected - first_sequence)\n",
        "        known = 0\n",
        PUBLIC_LOG,
    ),
    mutant(
        "stale-offsets",
        "after the whole log is trimmed, readers search for records at the positions of older ones",
        f"{LOG}.public.state",
        "            self.offsets.clear()\n",
        "            self.offsets.trim(self.next_offset)\n",
        PUBLIC_LOG,
    ),
    mutant(
        "snapshot-of-another-entry",
        "a snapshot records the current applied index instead of the one that it contains",
        f"{PROCESSOR}.tables.store",
        "            done(None if error else future.result(), error)\n",
        "            done(None if error else applied_index, error)\n",
        SNAPSHOTS,
    ),
    mutant(
        "snapshot-keeps-old-changes",
        "after a snapshot is installed, changes in memory from before it still count",
        f"{PROCESSOR}.tables.store",
        "        self._frozen = None\n        self._start_overlay(self._file",
        "        self._frozen = None\n        (lambda _: None)(self._file",
        SNAPSHOTS,
    ),
    mutant(
        "snapshot-unchecked",
        "a snapshot is installed without checking that it is still needed",
        f"{LOG}.raft.raft",
        "if not wanted or self._installing is not None or self._holds(meta):",
        "if not wanted or self._installing is not None:",
        Transcripts(),
    ),
)
