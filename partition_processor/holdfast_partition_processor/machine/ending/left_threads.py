"""Keeps the next run from overlapping a thread that a step of the previous one has left running.

A thread can't be stopped when its step times out or is given up. The run's result is delivered at once, but what the
run excludes stays excluded::

    the app reports a thread ──▶ LEFT_THREADS ── the run ends ──▶ THREAD_WAITS ── its last thread ends ──▶ the next run

    an object's key    the lock keeps its holder, and is marked `has_ended`
    the same id        a reset, a rerun or a singleton's next run is SCHEDULED, and marked `awaits_threads`
    a schedule         it gets the result, and later a second response
    a gathering        see `gathering.members`

These rows outlast the invocation's, which may be purged or replaced at once. Only a run that has such a thread reads
them when it ends. `thread_ends` ends the wait. Permits wait without a time limit; see `limits.retained_permits`.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext, is_well_formed
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import ThreadLeft
from holdfast_partition_processor.model.features.left_thread import THREAD_WAIT_MS, LeftThread, ThreadWait
from holdfast_partition_processor.model.features.schedule import RUN_ENDED
from holdfast_partition_processor.model.frame_body import InvalidFrame, decode
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType

NAME_CHARACTERS_MAX = 200


def record(context: ApplyContext, update: InvocationUpdate, report: ep.StepLimit, where: c.ReportedThread) -> None:
    """Apply the report of a thread. It replaces the process's earlier one for that step. The caller must `save`."""
    others = tuple(
        each
        for each in of_step(context.storage, update.id, report.step)
        if (each.deployment, each.process) != (where.deployment, where.process)
    )
    if report.has_outlasted_wait:
        store(context, update.id, report.step, others)
        return
    until_ms = t.clamp_time(context.now_ms + THREAD_WAIT_MS)
    thread = LeftThread(report.step, where.deployment, where.process, context.index, until_ms, update.row.incarnation)
    store(context, update.id, report.step, (*others, thread))
    update.row = update.row.with_extras(has_left_threads=True)
    context.actions.append(ThreadLeft(update.id, thread))


def store(context: ApplyContext, invocation_id: bytes, step: int, threads: tuple[LeftThread, ...]) -> None:
    """Replace a step's threads, and their timers."""
    timer = t.timer(t.TimerKind.THREAD, invocation_id, step)
    before = {each.until_ms for each in of_step(context.storage, invocation_id, step)}
    after = {each.until_ms for each in threads}
    for due_ms in sorted(before - after):
        context.drop_timer(due_ms, timer)
    for due_ms in sorted(after - before):
        context.set_timer(due_ms, timer)
    if threads:
        context.storage.put(t.LEFT_THREADS, invocation_id, t.number_key(step), threads)
    else:
        context.storage.delete(t.LEFT_THREADS, invocation_id, t.number_key(step))


def forget_all(context: ApplyContext, invocation_id: bytes) -> None:
    for thread in list(of_run(context.storage, invocation_id)):
        store(context, invocation_id, thread.step, ())


def begin_wait(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Let a run that is ending, and still has its journal, hold its key for its threads. Return whether it has any."""
    if not (update.row.has_left_threads and has_any(context.storage, update.id)):
        return False
    _name_steps(context, update)
    group = update.object if update.row.target.type is c.HandlerType.EXCLUSIVE else b""
    if group:
        locks.keep_for_threads(context, group)
    context.storage.put(t.THREAD_WAITS, b"", update.id, ThreadWait(update.row.target.service, group))
    return True


def _name_steps(context: ApplyContext, update: InvocationUpdate) -> None:
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if HEADER.unpack_from(frame.raw)[0] != MessageType.RUN:
            continue
        try:
            run = decode(pb.RunCommandMessage, "Run", frame.raw[HEADER_BYTES:])
        except InvalidFrame:
            continue  # A log may hold any bytes, and the name is only shown to operators.
        if threads := of_step(context.storage, update.id, run.result_completion_id):
            name, present = run.name[:NAME_CHARACTERS_MAX], update.row.incarnation
            named = tuple(replace(each, name=name) if each.incarnation == present else each for each in threads)
            store(context, update.id, run.result_completion_id, named)


def answer_schedules(context: ApplyContext, row: Invocation, failure: c.Failure | None) -> tuple[c.ResponseSink, ...]:
    """Send schedules the result of a run whose wait has begun. Return its other sinks."""
    schedules = tuple(sink for sink in row.sinks if sink.notification == RUN_ENDED and is_well_formed(sink))
    for sink in schedules:
        result = completion(sink.completion_id, None, failure)
        context.send(c.InvocationResponse(sink, result, threads=c.RunThreads.RUNNING))
    wait = context.storage.get(t.THREAD_WAITS, b"", row.id)
    assert wait is not None, "`begin_wait` has stored it"
    context.storage.put(t.THREAD_WAITS, b"", row.id, replace(wait, schedules=schedules))
    return tuple(sink for sink in row.sinks if sink not in schedules)


# ------------------------------------------------------------ questions


def of_step(storage: t.TableReader, invocation_id: bytes, step: int) -> tuple[LeftThread, ...]:
    return storage.get(t.LEFT_THREADS, invocation_id, t.number_key(step)) or ()


def of_run(storage: t.TableReader, invocation_id: bytes) -> Iterator[LeftThread]:
    return (thread for _, threads in storage.scan(t.LEFT_THREADS, invocation_id) for thread in threads)


def of_partition(storage: t.TableReader) -> list[ThreadLeft]:
    """Return the actions that a new leader has to repeat."""
    runs = list(storage.scan_groups(t.LEFT_THREADS, b""))
    return [ThreadLeft(run, thread) for run in runs for thread in of_run(storage, run)]


def has_any(storage: t.TableReader, invocation_id: bytes) -> bool:
    return any(True for _ in storage.scan(t.LEFT_THREADS, invocation_id, limit=1))


def are_awaited(storage: t.TableReader, invocation_id: bytes) -> bool:
    """Return whether a run with this id has ended, and its threads have not."""
    return storage.get(t.THREAD_WAITS, b"", invocation_id) is not None


def run_ahead_of(storage: t.TableReader, row: Invocation) -> bytes | None:
    """Return the id of the ended run whose threads keep this invocation from starting, if there is one."""
    if row.awaits_threads:
        return row.id
    if row.status is Status.INBOXED and row.target.type is c.HandlerType.EXCLUSIVE:
        lock = storage.get(t.LOCKS, b"", t.object_group(row.target.service, row.target.key or ""))
        return lock.holder if lock is not None and lock.has_ended else None
    return None
