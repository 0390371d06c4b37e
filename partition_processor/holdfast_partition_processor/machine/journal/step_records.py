"""What steps without a result have stored for their next execution: their progress, and the fact that they started.

A step has one row in STEP_RECORDS, which each report replaces and its result deletes, so storage does not grow with the
number of reports. The rows of steps that never get a result are retained as long as the journal, for a restart.

Progress that is too large to rewrite is a list of *increments*. Each has a further row, whose key begins with the
step's. A report keeps a prefix of the list and appends to it, so the rows are always a prefix of the app's own list.

A step that runs at most once asks before it starts, and `apply` decides::

    app                                   log
    StepStart(step, token) ─────────────▶ no token, or the same one: store it ─▶ the step runs
                                          another token: refuse ───────────────▶ it fails with OutcomeUnknown
    the same, withdrawn ────────────────▶ the same token: forget it, so that the step may start later

The answer is an action, so it leaves the node only when the token is durable. An app repeats a token if the answer was
lost with its node, and otherwise chooses a new one. The step's Run command can't serve as the mark, because it is also
stored for a step that is still queued.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StepStartDecided
from holdfast_partition_processor.model.cluster.release import DETACHED_STEPS_FORMAT, INCREMENTS_FORMAT
from holdfast_partition_processor.model.frame_body import INCREMENTS_BYTES_MAX
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import STEP_INCREMENTS_MAX

_NUMBER_BYTES = 4
_NO_RECORD = t.StepRecord()


def apply_start(context: ApplyContext, update: InvocationUpdate, message: ep.StepStart) -> None:
    """Record the start of a step unless it has started before, and answer. A token of 0 withdraws the start."""
    step, token = message.step, message.token
    record = read(context, update, step)
    if message.withdrawn and context.format >= DETACHED_STEPS_FORMAT:
        if token and token == record.start_token:
            _write(context, update, completion_key(step), replace(record, start_token=0))
        return
    is_refused = update.is_completed(context, step) or (token != 0 and record.start_token not in (0, token))
    if not is_refused:
        _write(context, update, completion_key(step), replace(record, start_token=token))
    if token:
        context.actions.append(StepStartDecided(update.id, update.row.attempt, step, token, is_refused))


def apply_progress(context: ApplyContext, update: InvocationUpdate, message: ep.StepProgress) -> None:
    """Replace a step's progress. A task that the step has left behind may still report after the step's result."""
    if update.is_completed(context, message.step):
        return
    if message.HasField("increments") and context.format >= INCREMENTS_FORMAT:
        _apply_increments(context, update, message.step, message.increments)
        if message.increments.keeps_value:
            return
    record = replace(read(context, update, message.step), progress=message.value, progress_ms=context.now_ms)
    _write(context, update, completion_key(message.step), record)


def _apply_increments(context: ApplyContext, update: InvocationUpdate, step: int, change: ep.Increments) -> None:
    total_bytes = 0
    if change.kept:
        if (last := context.storage.get(t.STEP_RECORDS, update.sub, _increment_key(step, change.kept - 1))) is None:
            return  # An earlier increment has exceeded a limit.
        total_bytes = last.total_bytes
    _truncate(context, update, step, change.kept)
    for number, value in enumerate(change.values, change.kept):
        total_bytes += len(value)
        if number >= STEP_INCREMENTS_MAX or total_bytes > INCREMENTS_BYTES_MAX:
            return
        record = t.StepRecord(progress=value, progress_ms=context.now_ms, total_bytes=total_bytes)
        _write(context, update, _increment_key(step, number), record)


def forget(context: ApplyContext, update: InvocationUpdate, step: int) -> None:
    """Delete the rows of a step that has its result, except for the fact that its thread ran on."""
    if (word := read(context, update, step).last_word) is t.LastWord.THREAD_RAN_ON:
        _write(context, update, completion_key(step), t.StepRecord(last_word=word))
    else:
        context.storage.delete(t.STEP_RECORDS, update.sub, completion_key(step))
    _truncate(context, update, step, kept=0)


def set_last_word(context: ApplyContext, update: InvocationUpdate, step: int, word: t.LastWord) -> None:
    _write(context, update, completion_key(step), replace(read(context, update, step), last_word=word))


def purge(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete all records, together with the journal."""
    context.storage.delete_group(t.STEP_RECORDS, update.sub)
    update.row = replace(update.row, has_step_records=False)


def copy(context: ApplyContext, old: InvocationUpdate, new: InvocationUpdate, steps: Iterable[int]) -> None:
    """Copy the records of these steps to the invocation that restarts ``old``."""
    for step in steps:
        if (record := read(context, old, step)) is not _NO_RECORD:
            _write(context, new, completion_key(step), replace(record, last_word=t.LastWord.NONE))
        for key, record in _increments(context, old, step):
            _write(context, new, key, record)


def keep_progress(
    context: ApplyContext, new: InvocationUpdate, records: list[tuple[bytes, t.StepRecord]], steps: Container[int]
) -> None:
    """Give these steps the progress and the last word that they had before a reset. They may start again.

    A step that keeps its result keeps the fact that its thread ran on, because a later reset may repeat it."""
    for sub, record in records:
        if step_of(sub) in steps:
            word = record.last_word if record.last_word is t.LastWord.FAILED else t.LastWord.NONE
            if record.progress is not None or word:
                _write(context, new, sub, replace(record, start_token=0, last_word=word))
        elif record.last_word is t.LastWord.THREAD_RAN_ON and new.is_completed(context, step_of(sub)):
            _write(context, new, sub, record)


def step_of(key: bytes) -> int:
    """Return the step that a row of STEP_RECORDS belongs to."""
    return int.from_bytes(key[:_NUMBER_BYTES], "big")


def is_increment(key: bytes) -> bool:
    return len(key) > _NUMBER_BYTES


def _increment_key(step: int, number: int) -> bytes:
    return completion_key(step) + number.to_bytes(_NUMBER_BYTES, "big")


def _increments(
    context: ApplyContext, update: InvocationUpdate, step: int, first: int = 0
) -> Iterator[tuple[bytes, t.StepRecord]]:
    """Yield the rows of a step's increments from number ``first`` on."""
    for number in range(first, STEP_INCREMENTS_MAX):
        if (record := context.storage.get(t.STEP_RECORDS, update.sub, key := _increment_key(step, number))) is None:
            return
        yield key, record


def _truncate(context: ApplyContext, update: InvocationUpdate, step: int, kept: int) -> None:
    for key, _ in _increments(context, update, step, kept):
        context.storage.delete(t.STEP_RECORDS, update.sub, key)


def read(context: ApplyContext, update: InvocationUpdate, step: int) -> t.StepRecord:
    record = (
        context.storage.get(t.STEP_RECORDS, update.sub, completion_key(step)) if update.row.has_step_records else None
    )
    return _NO_RECORD if record is None else record


def _write(context: ApplyContext, update: InvocationUpdate, key: bytes, record: t.StepRecord) -> None:
    context.storage.put(t.STEP_RECORDS, update.sub, key, record)
    if not update.row.has_step_records:
        update.row = replace(update.row, has_step_records=True)
