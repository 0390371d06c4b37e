"""Injected bugs in the backup, the restore and its cut."""

from __future__ import annotations

from dataclasses import replace

from tests.simulation.mutant import Backups, Tests, mutant

BACKUP = "holdfast_cluster.core.backup"
CUT = "holdfast_partition_processor.machine.cut"

DEPENDENCIES = Tests("tests/partition_processor/machine/test_cut_dependencies.py")
RESTORES = Tests("tests/cluster/backup/test_restore_guards.py")

ACKNOWLEDGES_A_GAP = mutant(
    "acknowledges-a-gap",
    "an outbox reports the number before its first message in flight, which may be another target's",
    "holdfast_partition_processor.leader.messages.ordered_sender",
    "next(iter(self._in_flight.values()))[0] if",
    "next(iter(self._in_flight)) - 1 if",
    Tests("tests/partition_processor/leader/test_ordered_sender.py"),
    Backups(),
)
WAITS_FOR_A_GAP = mutant(
    "waits-for-a-gap",
    "an outbox reports another target's number, and a restore waits for that message",
    CUT,
    '    return any(int.from_bytes(sub, "big") <= command.sequence for sub, _ in first_unreceived)\n',
    "    return True\n",
    DEPENDENCIES,
    Backups(rule="restorable"),
)

BACKUP_MUTANTS = (
    ACKNOWLEDGES_A_GAP,
    replace(WAITS_FOR_A_GAP, together_with=ACKNOWLEDGES_A_GAP),
    mutant(
        "message-before-its-sending",
        "a restore includes a message that its source has not sent",
        CUT,
        "command.sequence > _sent(replays[source]):",
        "False:",
        DEPENDENCIES,
        Backups(),
    ),
    mutant(
        "conflict-counts-as-stored",
        "an upload that meets a conflict counts as stored",
        f"{BACKUP}.cloud_store",
        "                        obstore.get(self._client(), key)",
        "                        pass",
        Tests("tests/cluster/backup/test_cloud_store.py"),
    ),
    mutant(
        "listing-as-it-arrives",
        "a listing is assumed to arrive in order",
        f"{BACKUP}.cloud_store",
        "            ordered = sorted(listing)\n",
        "            ordered = listing\n",
        Tests("tests/cluster/backup/test_cloud_store.py"),
        Backups(),
    ),
    mutant(
        "record-with-a-later-time",
        "a record states the time at which it was written instead of the time before its leaders were asked",
        f"{BACKUP}.recorder",
        "Record(time_ms, ",
        "Record(self._shared.clock_ms(), ",
        Tests("tests/cluster/backup/test_recorder.py"),
    ),
    mutant(
        "restore-empties-the-outbox",
        "a restore drops the messages that wait in an outbox",
        f"{BACKUP}.restore",
        "                await store.flush(start_index)\n",
        "                for target in list(store.scan_groups(t.OUTBOX, b'')):\n"
        "                    store.delete_group(t.OUTBOX, target)\n"
        "                await store.flush(start_index)\n",
        RESTORES,
        Backups(rule="exactly once"),
    ),
    mutant(
        "restore-stops-early",
        "a restore to a time stops a second before it",
        f"{BACKUP}.restore",
        "replay_to_cut(replays, self._until_ms)",
        "replay_to_cut(replays, self._until_ms and self._until_ms - 1_000)",
        RESTORES,
        Backups(rule="nothing lost"),
    ),
    mutant(
        "snapshot-ahead-of-the-cut",
        "a restore keeps a snapshot that is ahead of the cut",
        f"{BACKUP}.restore",
        "ahead = ahead_of_cut(replays)",
        "ahead = set()",
        RESTORES,
    ),
    mutant(
        "job-item-pins-unnoticed",
        "a restore overlooks that a job's item pins a deployment",
        CUT,
        "logged.action if isinstance(logged, c.RunJobItem) else logged",
        "logged",
        DEPENDENCIES,
    ),
)
