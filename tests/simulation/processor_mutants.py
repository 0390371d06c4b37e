"""Planted mistakes in what stands above the log: tables, processor, snapshots and the public log."""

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
    # ------------------------------------------------------------ pipelined calls
    mutant(
        "speculation-always-counts",
        "the commands of a speculative attempt count although its inbox was interrupted",
        f"{PROCESSOR}.machine.objects.locks",
        "        return lock.holder_interruptions == interruptions\n",
        "        return True\n",
        HOT_KEY,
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
        "        self._invoker.assign_slot(attempt)\n        attempt.stream.send(_CONFIRM)\n",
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
        "the log is trimmed up to what is applied, not up to what is in a durable checkpoint",
        f"{PROCESSOR}.tables.write_back",
        "            self._log.trim(max(0, index - self._options.log_tail_entries))\n",
        "            self._log.trim(self._applied_index)\n",
        World(nodes=(1,), faults=("crash", "power"), seed=7008),
    ),
    mutant(
        "index-apart-from-rows",
        "a checkpoint says that it holds one entry more than it does",
        f"{PROCESSOR}.tables.store",
        "        self._frozen_index = applied_index\n",
        "        self._frozen_index = applied_index + 1\n",
        World(nodes=(1,)),
    ),
    mutant(
        "deleted-row-comes-back",
        "a deleted row shows again what the layer below has",
        f"{PROCESSOR}.tables.store",
        "                if row is not MISSING:\n                    return None if row is TOMBSTONE else row\n",
        "                if row is not MISSING and row is not TOMBSTONE:\n                    return row\n",
        World(nodes=(1,)),
    ),
    mutant(
        "message-applied-twice",
        "a message from another partition is applied each time that it comes",
        f"{PROCESSOR}.machine.delivery",
        '    if command.sequence <= (context.storage.get(t.DEDUP, b"", source) or 0):\n        return\n',
        "",
        STATE_MACHINE,
    ),
    mutant(
        "zombie-attempt",
        "what an attempt that is over still sends counts",
        f"{PROCESSOR}.machine.journal.effects",
        "    if row.status is not _INVOKED or row.attempt != command.attempt:\n",
        "    if row.status is not _INVOKED:\n",
        STATE_MACHINE,
    ),
    Mutant(
        "one-too-many",
        "a limit gives out one place more than it has",
        f"{PROCESSOR}.machine.limits.permits",
        (("or state.used < limit.at_once\n", "or state.used <= limit.at_once\n"),),
        STATE_MACHINE,
    ),
    mutant(
        "steps-keep-their-places",
        "what the steps of an attempt had under limits is lost when that is over",
        f"{PROCESSOR}.machine.invocation.update",
        "            permits.leave_step(context, self.id, permit)\n",
        "            pass\n",
        RANDOM_LOGS,
    ),
    mutant(
        "leads-too-early",
        "a leader begins its work before it knows what earlier leaders acknowledged",
        f"{PROCESSOR}.leader.processor",
        "        self._elected_term = term\n",
        "        self._elected_term = term\n        self._start_leading()\n",
        LEADERSHIP,
    ),
    mutant(
        "deposed-leader-goes-on",
        "a deposed leader's attempts, timers and messages go on",
        f"{PROCESSOR}.leader.processor",
        "        if duties is not None:\n            duties.close()\n",
        "        if duties is not None:\n",
        LEADERSHIP,
    ),
    mutant(
        "running-forgotten",
        "a new leader does not go on with what was running",
        f"{PROCESSOR}.leader.leadership",
        '        self._to_start = {sub: None for sub, _ in self._processor.storage.scan(t.RUNNING, b"")}\n',
        "        self._to_start = {}\n",
        World(nodes=(1,), seed=7002),
    ),
    mutant(
        "outbox-forgotten",
        "a new leader does not ship what its predecessor had not shipped",
        f"{PROCESSOR}.leader.leadership",
        "        self._outbox.start()\n",
        "",
        World(nodes=(1,), seed=7015),
    ),
    mutant(
        "timers-forgotten",
        "a new leader does not know the timers of its predecessor",
        f"{PROCESSOR}.leader.timers",
        "        self._refill()\n        self._sleep()\n",
        "        self._horizon = None\n",
        World(nodes=(1,), seed=7002),
    ),
    mutant(
        "timer-early",
        "a timer fires before its time",
        f"{PROCESSOR}.leader.timers",
        "            if due_ms > now:\n",
        "            if due_ms > now + 100:\n",
        World(nodes=(1,)),
    ),
    mutant(
        "due-again",
        "a schedule does not remember for which due times it ran",
        f"{PROCESSOR}.machine.schedules",
        "done_ms=max(row.done_ms, command.done_ms), ",
        "",
        World(nodes=(1,)),
    ),
    mutant(
        "missed-for-good",
        "a new leader begins with the due times that are still to come",
        f"{PROCESSOR}.leader.schedule_planner",
        "recurrence.between(oldest_ms, now_ms)",
        "recurrence.between(max(oldest_ms, now_ms - 100), now_ms)",
        World(nodes=(1,)),
    ),
    mutant(
        "object-not-passed-on",
        "nobody is told when a virtual object is free",
        f"{PROCESSOR}.machine.invocation.lifecycle",
        "        release_object(context, update.object, update.id)\n",
        "        pass\n",
        World(nodes=(1,)),
    ),
    mutant(
        "two-at-a-time",
        "a virtual object takes whoever comes",
        f"{PROCESSOR}.machine.objects.locks",
        "    if lock is None:\n        context.storage.put",
        "    if True:\n        context.storage.put",
        World(nodes=(1,)),
    ),
    mutant(
        "step-completed-twice",
        "the second outcome of a step is stored too",
        f"{PROCESSOR}.machine.invocation.update",
        "        if not self.is_completed(context, completion_id):\n            self.notify",
        "        if True:\n            self.notify",
        STATE_MACHINE,
    ),
    mutant(
        "last-completion-taken-for-new",
        "a step that ran twice has two outcomes if it was the latest one",
        f"{PROCESSOR}.machine.invocation.update",
        "if completion_id > self.completed_max:",
        "if completion_id >= self.completed_max:",
        STATE_MACHINE,
    ),
    Mutant(
        "asked-again-runs-again",
        "a call that is sent again when it is over begins anew",
        f"{PROCESSOR}.machine.invocation.calls",
        (
            (
                "if update is not None and _is_sent_again(update, command):",
                "if update is not None and update.row.status is not Status.COMPLETED"
                " and _is_sent_again(update, command):",
            ),
            ("retention.is_expired(update.row, context.now_ms):", "update.row.status is Status.COMPLETED:"),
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
        "step-said-twice",
        "what a step emitted before it was run again still holds",
        f"{PROCESSOR}.machine.journal.streams",
        "    if message.again:\n        stream = _retract(context, update, stream, step)\n",
        "",
        World(nodes=(1,), faults=("crash",)),
    ),
    mutant(
        "reader-not-told",
        "who has read what does not hold any more is not told",
        f"{PROCESSOR}.machine.invocation.queries",
        "            if row.void < offset:\n",
        "            if row.void < 0:\n",
        STREAMS,
    ),
    mutant(
        "checkpoint-forgets-signals",
        "signals that a handler has not taken are gone after its checkpoint",
        f"{PROCESSOR}.machine.invocation.checkpoint",
        "            if seen[name] >= message.signals.get(name, 0) or (name, seen[name]) in unread:\n",
        "            if False:\n",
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
        "stale-places",
        "behind a trim of everything, readers look for records where older ones were",
        f"{LOG}.public.state",
        "            self.offsets.clear()\n",
        "            self.offsets.trim(self.next_offset)\n",
        PUBLIC_LOG,
    ),
    mutant(
        "snapshot-of-another-entry",
        "a copy of the tables says that it holds what is applied, not what is in it",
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
        "whether a snapshot is still wanted is not asked before it is installed",
        f"{LOG}.raft.raft",
        "if not wanted or self._installing is not None or self._holds(meta):",
        "if not wanted or self._installing is not None:",
        Transcripts(),
    ),
)
