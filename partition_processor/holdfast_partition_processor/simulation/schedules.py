"""Creates schedules in the simulation, and checks that each due time had exactly one run."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulation.history import Milestones, require
from holdfast_log.types import LogError
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationCompleted, Reply
from holdfast_partition_processor.model.command import InvokedBy, Missed, Overlap, PutSchedule, ScheduleSpec
from holdfast_partition_processor.model.features.schedule import LATE_MS, Schedule, format_due_time, recurrence_of
from holdfast_partition_processor.model.ids import partition_of_id, schedule_id
from holdfast_partition_processor.simulation.client import RESPONSE_TIMEOUT_SECONDS, RETRY_SECONDS, Cluster
from holdfast_partition_processor.simulation.plan import Tick
from holdfast_partition_processor.simulation.program import encode_program, target_of
from holdfast_proto import protocol_pb2 as pb


class ScheduleCreator:
    """Retries creating a schedule until it exists. Implements `Waiter`."""

    def __init__(self, tick: Tick, partitions: int, cluster: Cluster, time: VirtualTime) -> None:
        self.done = False
        spec = ScheduleSpec(
            name=f"tick{tick.number}",
            target=target_of(tick.key),
            input=pb.InputCommandMessage(value=pb.Value(content=encode_program(tick.program))).SerializeToString(),
            every_ms=tick.every_ms,
            overlap=Overlap(tick.overlap),
            missed=Missed(tick.missed),
        )
        self._command = PutSchedule(schedule_id(spec.name), spec, must_be_new=True)
        self._partition = partition_of_id(self._command.id, partitions)
        self._lasts_ms = tick.lasts_ms
        self._cluster = cluster
        self._time = time

    def ask(self) -> None:
        """Send the request that creates the schedule, and repeat it until it has a reply."""
        if not self.done:
            self._cluster.ask(self._partition, self._submit)
            self._time.call_later(RESPONSE_TIMEOUT_SECONDS, self.ask)

    def _submit(self, processor: PartitionProcessor) -> None:
        # The partition's clock may be an hour behind, and an end in true time would then take an hour of runs.
        spec = replace(self._command.spec, end_ms=processor.clock_ms() + self._lasts_ms)
        try:
            processor.submit(replace(self._command, spec=spec, request=processor.next_request(self)))
        except LogError as error:
            self.lost(error)

    def replied(self, reply: Reply) -> None:
        self.done = True

    def completed(self, result: InvocationCompleted) -> None:
        raise AssertionError("waits for a command, not for an invocation")

    def lost(self, error: LogError) -> None:
        self._time.call_later(RETRY_SECONDS, self.ask)


def is_over(row: Schedule) -> bool:
    """Return whether the schedule has no further due time, no active run and no queued run."""
    return not (row.wake_ms or row.running or row.waiting)


def planned_runs_started(row: Schedule) -> int:
    """Return the number of started runs, but at most one for each due time, so that a runaway schedule is stuck."""
    return min(row.started, max(row.spec.end_ms - row.created_ms, 0) // row.spec.every_ms + 1)


def check_runs(partitions: list[t.Storage], milestones: Milestones) -> None:
    """Check, at rest, that each due time of each schedule had one run or was counted as skipped.

    Due times that were more than a minute late are exempt, unless the schedule catches up on all missed runs.
    """
    runs: dict[str, set[str]] = {}
    for storage in partitions:
        for _, row in storage.scan(t.INVOCATIONS, b""):
            if row.by is InvokedBy.SCHEDULE:
                assert row.idempotency_key is not None
                runs.setdefault(row.by_id.decode(), set()).add(row.idempotency_key)
    for storage in partitions:
        for _, schedule in storage.scan(t.SCHEDULES, b""):
            name, spec = schedule.spec.name, schedule.spec
            due = [
                f"{name} {format_due_time(at)}" for at in recurrence_of(spec).between(schedule.created_ms, spec.end_ms)
            ]
            ran = runs.get(name, set())
            milestones.reach("a schedule ran to its end")
            require(schedule.started == len(ran), "no run doubled", f"{name} started {schedule.started} runs: {ran}")
            require(ran <= set(due), "no run doubled", f"{name} ran when it was not due: {sorted(ran - set(due))}")
            if spec.missed is Missed.ALL or schedule.modified_ms + LATE_MS > schedule.done_ms:
                missing = sorted(set(due) - ran)
                skipped = f"{schedule.skipped} were skipped because of overlap; never ran: {missing}"
                require(len(missing) == schedule.skipped, "no run missed", f"{name}: {skipped}")
            elif due and not schedule.skipped:
                require(due[-1] in ran, "no run missed", f"{name} never ran for its last time, {due[-1]}")
