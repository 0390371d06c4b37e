"""Records the `LastWord` of each step without a result, so that a reset can tell whether the step may have acted.

The log does not show when an execution begins, because that would cost each step a commit. So a step that nothing is
known of may have acted, and a failure counts only until something interrupts the attempt that may be retrying it::

    any ── its execution fails ────▶ FAILED ──── interrupted after its back-off ────▶ LOST
    NONE, FAILED ── has not begun ─▶ WAITING ─── its permit is granted ─────────────▶ NONE
    any ── it holds a permit, and the attempt is lost ──────────────────────────────▶ LOST
    any ── it is over, but its thread runs on ──────────────────────────────────────▶ THREAD_RAN_ON, which is final

The functions change ``update.row``, which their caller must save.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import failed_steps
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import step_records
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import LAST_WORDS_FORMAT
from holdfast_partition_processor.model.command import AttemptFailed
from holdfast_partition_processor.model.invocation import COMPLETION_ID_MAX, Status
from holdfast_partition_processor.model.tables import LastWord
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType, is_notification

_REPLACES = {
    LastWord.NONE: (LastWord.WAITING,),
    LastWord.WAITING: (LastWord.NONE, LastWord.FAILED),
    LastWord.FAILED: (LastWord.NONE, LastWord.WAITING, LastWord.LOST),
    LastWord.LOST: (LastWord.NONE, LastWord.WAITING, LastWord.FAILED),
    LastWord.THREAD_RAN_ON: tuple(LastWord),
}


def note(context: ApplyContext, update: InvocationUpdate, step: int, word: LastWord) -> None:
    """Record the word, unless an earlier one outranks it."""
    if context.format < LAST_WORDS_FORMAT or not 0 < step <= COMPLETION_ID_MAX:  # A log may hold any number.
        return
    is_open = word is LastWord.THREAD_RAN_ON or not update.is_completed(context, step)
    if is_open and step_records.read(context, update, step).last_word in _REPLACES[word]:
        step_records.set_last_word(context, update, step, word)


def interrupt(context: ApplyContext, update: InvocationUpdate, waiting: Container[int] = ()) -> None:
    """Doubt the failures whose retries may be running, because the attempt is cancelled or ends without their outcome.

    ``waiting`` lists the failed steps whose retries are known not to have begun."""
    row = update.row
    if not row.has_step_records or row.status is not Status.INVOKED or row.is_spilled:
        return
    records = context.storage.scan(t.STEP_RECORDS, update.sub)
    for step in [step_records.step_of(key) for key, record in records if record.last_word is LastWord.FAILED]:
        failed = failed_steps.read(context.storage, row, step)  # A resume deletes these rows, and retries the steps.
        if step not in waiting and (failed is None or 0 < failed.due_ms <= context.now_ms):
            note(context, update, step, LastWord.LOST)


def note_failed_attempt(context: ApplyContext, update: InvocationUpdate, command: AttemptFailed) -> None:
    """Record what the failure says about the attempt's steps. Restate's SDKs have no other report of a failed step."""
    if context.format < LAST_WORDS_FORMAT:
        return
    is_unexplained = command.reached and command.related_index < 0 and not command.suspension
    if is_unexplained or command.steps_may_run or command.crash is not None:
        interrupt(context, update, frozenset(command.waiting_steps))
        for permit in update.steps:
            if not permit.waits_since_ms:
                note(context, update, permit.step, LastWord.LOST)
    elif not update.row.uses_own_sdk and command.related_type == MessageType.RUN:
        note(context, update, _step_at(context, update, command.related_index), LastWord.FAILED)


def _step_at(context: ApplyContext, update: InvocationUpdate, index: int) -> int:
    """Return the completion id of the command with this index, or 0 if that is no step."""
    if not 0 < index < update.commands:
        return 0
    frames = (frame.raw for _, frame in context.storage.scan(t.JOURNAL, update.sub))
    raw = next(islice((each for each in frames if not is_notification(HEADER.unpack_from(each)[0])), index, None))
    is_step = HEADER.unpack_from(raw)[0] == MessageType.RUN
    return pb.RunCommandMessage.FromString(raw[HEADER_BYTES:]).result_completion_id if is_step else 0
