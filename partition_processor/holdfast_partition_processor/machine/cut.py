"""Finds the latest consistent cut of all partitions' logs, at which a restore from a backup stops replaying them.

Partitions share no instant, and the clocks of their leaders differ, so a cut by timestamp alone can include an effect
without its cause. The target would then have a message that its source has not sent: the source sends it again under
another number, and reuses the number for a message that the target drops. Or the source has deleted a message that the
target lacks. So an entry is applied only after the entries that it depends on:

=====================  ===================================================================
the entry holds        it waits until
=====================  ===================================================================
`Ingest`               the source's outbox counter has reached the message's number
`OutboxShipped`        the target has applied every message that the entry deletes
a deployment's id      partition 0 has registered the deployment, if the entry pins to it
a time after the cut   forever
=====================  ===================================================================

Each dependency was committed before the entry that waits for it, so there is no cycle. When every partition waits, no
consistent cut is later in any partition. `blocked_forever` checks the first claim, so that a log which breaks it fails
the restore instead of shortening it. A snapshot can't wait: `ahead_of_cut` finds those that hold too much.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import OUTBOX_COUNTER, removed_key, shipped_key

_PINNING = (c.Effects, c.AttemptFailed, c.ResumeInvocation, c.MoveInvocation, c.RestartInvocation, c.ResetInvocation)


class Replay:
    """The replay of one partition's log, from a snapshot up to the cut."""

    def __init__(
        self,
        partition: int,
        partitions: int,
        storage: t.Storage,
        batches: Iterator[tuple[int, c.Batch]],
        deployments: Collection[str] = (),
    ) -> None:
        """``storage`` holds the snapshot, which may refer to ``deployments``. ``batches`` yields the later entries."""
        self.partition = partition
        self.storage = storage
        self.deployments = deployments
        self.index = self.time_ms = 0
        """The index of the last replayed entry, and the latest time in any; 0 if there was none."""
        self.waits_for: int | None = None
        """The partition on which `next` depends; None if it is after the cut's time, or if the log has ended."""
        self._machine = StateMachine(storage, partition, partitions)
        self._batches = batches
        self.next = next(batches, None)
        """The first entry that is not applied; None at the end of the log."""

    def apply_next(self) -> None:
        assert self.next is not None
        self.index, batch = self.next
        self._machine.apply(self.index, batch)
        self.time_ms = max(self.time_ms, batch.now_ms)
        self.next = next(self._batches, None)


def replay_to_cut(replays: Sequence[Replay], until_ms: int | None) -> Iterator[Replay]:
    """Apply entries up to the latest consistent cut that has no entry after ``until_ms``.

    ``replays`` has all partitions in order. A replay is yielded after each of its entries, so that the caller can write
    its changes back.
    """
    progressed = True
    while progressed:
        progressed = False
        for replay in replays:
            replay.waits_for = None
            while replay.next is not None and (until_ms is None or replay.next[1].now_ms <= until_ms):
                replay.waits_for = _unmet_dependency(replays, replay, replay.next[1])
                if replay.waits_for is not None:
                    break
                replay.apply_next()
                progressed = True
                yield replay


def blocked_forever(replays: Sequence[Replay]) -> list[Replay]:
    """After `replay_to_cut`, return the replays that wait in a cycle, or for one. No later entry can release them."""

    def is_blocked(replay: Replay) -> bool:
        for _ in replays:  # A longer chain has visited some partition twice.
            if replay.waits_for is None:
                return False
            replay = replays[replay.waits_for]
        return True

    return list(filter(is_blocked, replays))


def ahead_of_cut(replays: Sequence[Replay]) -> set[int]:
    """Return the partitions that hold an effect whose cause is missing. After `replay_to_cut`, their snapshots are too
    new; the cut is consistent if there are none."""
    ahead = set()
    for replay in replays:
        for other in replays:
            if _received(replay, other.partition) > _sent(other):
                ahead.add(replay.partition)
            if (replay.storage.get(t.META, b"", shipped_key(other.partition)) or 0) > _received(
                other, replay.partition
            ):
                ahead.add(replay.partition)
        if not all(_was_registered(replays, deployment) for deployment in replay.deployments):
            ahead.add(replay.partition)
    return ahead


def _unmet_dependency(replays: Sequence[Replay], replay: Replay, batch: c.Batch) -> int | None:
    """Return a partition that has not yet applied something on which ``batch`` depends, or None."""
    registered = {""}
    for logged in batch.commands:
        command = logged.action if isinstance(logged, c.RunJobItem) else logged
        if isinstance(command, _PINNING):
            if command.deployment in registered or replay.partition == CATALOG_PARTITION:
                continue
            if _was_registered(replays, command.deployment):
                registered.add(command.deployment)
            elif (row := replay.storage.get(t.INVOCATIONS, b"", t.sortable_id(command.id))) is not None and (
                row.deployment != command.deployment
            ):
                return CATALOG_PARTITION
        elif type(command) is c.Ingest:
            source = command.source
            if type(source) is int and 0 <= source < len(replays) and command.sequence > _sent(replays[source]):
                return source
        elif type(command) is c.OutboxShipped:
            target = command.target
            if 0 <= target < len(replays) and _deletes_unreceived(replay, replays[target], command):
                return target
    return None


def _deletes_unreceived(source: Replay, target: Replay, command: c.OutboxShipped) -> bool:
    """Return whether the command would delete a message that its target has not applied.

    The command's number alone does not tell: in logs of format 3 and earlier it can be that of a message to another
    target, which this one never receives."""
    received = _received(target, source.partition)
    if command.sequence <= received:
        return False
    group, start = target.partition.to_bytes(2, "big"), (received + 1).to_bytes(8, "big")
    first_unreceived = list(source.storage.scan(t.OUTBOX, group, start, limit=1))
    return any(int.from_bytes(sub, "big") <= command.sequence for sub, _ in first_unreceived)


def _sent(source: Replay) -> int:
    """Return the number of the last message that ``source`` has put into its outbox."""
    return source.storage.get(t.META, b"", OUTBOX_COUNTER) or 0


def _received(target: Replay, source: int) -> int:
    """Return the number of the last message from partition ``source`` that ``target`` has applied."""
    return target.storage.get(t.DEDUP, b"", source.to_bytes(2, "big")) or 0


def _was_registered(replays: Sequence[Replay], deployment: str) -> bool:
    """Return whether partition 0 has the deployment, or had it and removed it."""
    catalog = replays[CATALOG_PARTITION].storage
    return (
        catalog.get(t.DEPLOYMENTS, b"", deployment.encode()) is not None
        or catalog.get(t.META, b"", removed_key(deployment)) is not None
    )
