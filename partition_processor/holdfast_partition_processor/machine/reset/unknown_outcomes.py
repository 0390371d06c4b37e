"""Finds the steps that a reset would run again although they may have acted: they began, and have no outcome.

`machine.journal.last_words` records which steps are known to have failed, or not to have begun.
"""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.machine.reset.recorded_run import Entry, RecordedRun, listed
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.tables import LastWord
from holdfast_proto.journal.framing import MessageType as M


def doubts(
    storage: t.TableReader, run: RecordedRun, cut: int, repeated: list[Entry], keeps_cancellation: bool
) -> Iterator[str]:
    """``repeated`` are the steps that the new run has no result of, without those that an undo has covered."""
    unknown, ran_on = list[Entry](), list[Entry]()
    given_up = _given_up(run, cut, keeps_cancellation)
    for step in repeated:
        # A step that runs at most once asks before it begins, and has a doubt of its own.
        if step.code != M.RUN or run.has_succeeded(step) or step in given_up or step.issued_at.at_most_once:
            continue
        record = storage.get(t.STEP_RECORDS, t.sortable_id(run.row.id), completion_key(step.result_id))
        word, has_failed = LastWord.NONE if record is None else record.last_word, run.result_of(step) is not None
        if word is LastWord.THREAD_RAN_ON:
            ran_on.append(step)
        elif not has_failed and word in (LastWord.NONE, LastWord.LOST):
            unknown.append(step)
    if unknown:
        yield f"{listed(unknown)} has no outcome and may have acted, so its work may be done twice"
    if ran_on:
        yield f"{listed(ran_on)} was left running and may have acted, so its work may be done twice"


def _given_up(run: RecordedRun, cut: int, keeps_cancellation: bool) -> set[Entry]:
    """Return the steps without a result that the new run gives up too, so that it does not start them.

    The marks of the command at the cut count, because all that has led to it is kept. Those of the output don't: an
    error gives up every step, and corrected code may wait for them."""
    open_steps = [each for each in run.steps if each.code == M.RUN and run.result_of(each) is None]
    if not open_steps:
        return set()
    last = min(cut, run.end - 1) if keeps_cancellation else min(cut, run.reaction - 1)
    marked = {number for each in run.commands[: run.commands_before(last + 1)] for number in each.issued_at.given_up}
    undos = (each.issued_at.undo for each in run.undos if each.index < cut)
    blocks = {(each.block_after, each.began_after) for each in undos}
    return {
        each
        for each in open_steps
        if (keeps_cancellation and each.index < run.reaction)
        or each.result_id in marked
        or (not each.is_undo and any(start < each.number <= end for start, end in blocks))
    }
