"""Makes the tables of all partitions fit together after they were recovered from different points in time.

A restore goes back to a consistent cut. A recovery does not, because that would discard acknowledged work in every
partition that survived better than the worst one. So the two ends of a message may disagree::

    the source is behind    source: counter 5            target: has applied 8
                            The source would use 6 to 8 again, and the target would drop those messages as duplicates.
                            The counter is raised to 8. Work that the source repeats may send the same messages again.

    the target is behind    source: has deleted up to 8  target: has applied 5
                            The messages in between are gone, and can only be counted. A source numbers its messages to
                            all targets with one counter, so the count is an upper bound.

The catalog in partition 0 may be behind too. Invocations that are pinned to a deployment which it lacks are paused, so
that the operator can move them to another one before the cluster is resumed.

`limits.hold_repair` does the same for held permits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION, read_catalog_rows, schedules_of
from holdfast_partition_processor.machine.ending.detailed_status import detailed_status
from holdfast_partition_processor.machine.events import repair as event_repair
from holdfast_partition_processor.machine.gathering import repair as gathering_repair
from holdfast_partition_processor.machine.limits.hold_repair import DisplacedHolder, repair_holds
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import (
    BACKUP_FORMAT,
    OUTBOX_COUNTER,
    shipped_key,
    start_new_history,
)
from holdfast_partition_processor.model.cluster.pause import mark_paused
from holdfast_partition_processor.model.cluster.upgrade import offline_format
from holdfast_partition_processor.model.ids import partition_of_id, schedule_id
from holdfast_partition_processor.model.invocation import Invocation, Status


class LostMessages(msgspec.Struct, frozen=True):
    """Messages that ``source`` has delivered and deleted, but that ``target`` lacks. There is at least one."""

    source: int
    target: int
    at_most: int


class ForgottenMessages(msgspec.Struct, frozen=True):
    """Messages that ``source`` has sent, as other partitions prove, but has no record of."""

    source: int
    at_least: int


class Repairs(msgspec.Struct, frozen=True):
    """The report of `repair`: the inconsistencies that it found, for the operator."""

    lost: list[LostMessages]
    forgotten: list[ForgottenMessages]
    uncounted: list[int]
    """The sources whose lost messages can't be counted, because their format does not record what was delivered."""
    unknown_deployments: dict[str, int]
    """For each deployment that the catalog lacks, the number of invocations that were paused because of it."""
    unknown_services: dict[str, int]
    """For each service that the catalog lacks, the number of its unfinished invocations."""
    schedules: list[str]
    """The schedules that registered code declares, and that had to be created again."""
    displaced: list[DisplacedHolder] = []
    """The invocations that were paused because another has their permit."""
    left_paused: dict[str, list[bytes]] = {}
    """For each of ``unknown_deployments``, those of its invocations that a person holds or that are displaced."""


def without_outbox_deletions(batch: c.Batch) -> c.Batch:
    """Return an entry to replay in a recovery: messages stay in the outbox, in case their target has lost them."""
    return replace(batch, commands=tuple(each for each in batch.commands if type(each) is not c.OutboxShipped))


def repair(partitions: Sequence[t.Storage], index: int, now_ms: int) -> Repairs:
    """Repair the tables of all partitions, and pause them. The changes count as those of log entry ``index``."""
    lost, forgotten = list(_lost_messages(partitions)), list(_raise_outbox_counters(partitions))
    uncounted = [
        number
        for number, storage in enumerate(partitions)
        if storage.get(t.META, b"", OUTBOX_COUNTER) and (storage.get(t.META, b"", t.FORMAT) or 0) < BACKUP_FORMAT
    ]
    catalog = read_catalog_rows(partitions[CATALOG_PARTITION]).deployments
    deployments = {each.id for each in catalog}
    services = {service.name for each in catalog for service in each.services}
    declared = [
        c.PutSchedule(schedule_id(name), spec, by) for name, (by, spec) in sorted(schedules_of(catalog).items())
    ]
    unknown_deployments, unknown_services, schedules = Counter[str](), Counter[str](), list[str]()
    of_gatherings = list(gathering_repair.repairs(partitions, list(_undelivered(partitions))))
    of_events = list(event_repair.repairs(partitions, _undelivered(partitions), index, now_ms))
    holds = repair_holds(partitions, index, now_ms)
    displaced = {each.id: each for each in holds.displaced}
    paused: list[DisplacedHolder] = []
    left_paused: dict[str, list[bytes]] = {}
    log_format = offline_format(partitions)
    for number, storage in enumerate(partitions):
        commands: list[c.Command] = []
        commands += [
            each for each in (*of_gatherings, *of_events) if partition_of_id(each.id, len(partitions)) == number
        ]
        for _, row in storage.scan(t.INVOCATIONS, b""):
            if row.status is Status.COMPLETED:
                continue
            if row.target.service not in services:
                unknown_services[row.target.service] += 1
            # An invocation whose journal has only the input starts on the latest deployment by itself.
            if row.deployment and row.deployment not in deployments and row.commands > 1:
                unknown_deployments[row.deployment] += 1
                lost_deployment = f"deployment {row.deployment} was lost when the cluster was recovered"
                if row.status is not Status.PAUSED:
                    commands.append(_pause(row, c.Failure(404, lost_deployment)))
                if row.pause_requested or detailed_status(row) == "held" or row.id in displaced:
                    left_paused.setdefault(row.deployment, []).append(row.id)
            elif (holder := displaced.get(row.id)) is not None:
                lost_permit = f"its permit of the limit {holder.limit} went to another when the cluster was recovered"
                commands.append(_pause(row, c.Failure(409, lost_permit)))
            if row.id in displaced:
                paused.append(displaced[row.id])
        commands += [each for each in holds.messages if partition_of_id(each.id, len(partitions)) == number]
        for put in declared:
            if partition_of_id(put.id, len(partitions)) == number and storage.get(t.SCHEDULES, b"", put.id) is None:
                schedules.append(put.spec.name)
                commands.append(put)
        StateMachine(storage, number, len(partitions)).apply(index, c.Batch(log_format, now_ms, tuple(commands)))
        start_new_history(storage, len(partitions), now_ms)
        mark_paused(storage, now_ms)
    return Repairs(
        lost,
        forgotten,
        uncounted,
        unknown_deployments=dict(unknown_deployments),
        unknown_services=dict(unknown_services),
        schedules=sorted(schedules),
        displaced=paused,
        left_paused=left_paused,
    )


def _received(target: t.TableReader, source: int) -> int:
    """Return the number of the last message from partition ``source`` that ``target`` has applied."""
    return target.get(t.DEDUP, b"", source.to_bytes(2, "big")) or 0


def _undelivered(partitions: Sequence[t.Storage]) -> Iterator[c.Message]:
    for source, sender in enumerate(partitions):
        for target, receiver in enumerate(partitions):
            start = (_received(receiver, source) + 1).to_bytes(8, "big")
            yield from (message for _, message in sender.scan(t.OUTBOX, target.to_bytes(2, "big"), start))


def _lost_messages(partitions: Sequence[t.Storage]) -> Iterator[LostMessages]:
    for source, sender in enumerate(partitions):
        for target, receiver in enumerate(partitions):
            missing = (sender.get(t.META, b"", shipped_key(target)) or 0) - _received(receiver, source)
            if missing > 0:
                yield LostMessages(source, target, missing)


def _raise_outbox_counters(partitions: Sequence[t.Storage]) -> Iterator[ForgottenMessages]:
    for source, sender in enumerate(partitions):
        sent = sender.get(t.META, b"", OUTBOX_COUNTER) or 0
        received = max(_received(receiver, source) for receiver in partitions)
        if received > sent:
            sender.put(t.META, b"", OUTBOX_COUNTER, received)
            yield ForgottenMessages(source, received - sent)


def _pause(row: Invocation, failure: c.Failure) -> c.Command:
    """Return the command that pauses an invocation at once. `PauseInvocation` would wait for a running attempt."""
    if row.status is not Status.INVOKED:
        return c.PauseInvocation(row.id)
    return c.AttemptFailed(row.id, row.attempt, failure, c.Pause(), incarnation=row.incarnation, reached=False)
