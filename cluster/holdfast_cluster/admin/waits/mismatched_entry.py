"""Finds the journal entry that an invocation's code does not match, from which a reset has to start.

An SDK counts only commands. `describe` and a reset count entries, which include the commands' results.
"""

from __future__ import annotations

from itertools import islice

from holdfast_partition_processor.leader.maintenance.mover import Stay
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.features.workers import JOURNAL_MISMATCH
from holdfast_proto.journal.framing import HEADER, is_notification


def entry_of_failure(row: Invocation, storage: t.TableReader) -> int | None:
    """Return the entry at which the last attempt has failed, if that was a mismatch."""
    last = row.last_failure
    if last is None or last.failure.code != JOURNAL_MISMATCH or not row.retry_count:
        return None
    return _entry_of_command(row, storage, last.related_index)


def entry_of_check(row: Invocation, storage: t.TableReader, stay: Stay) -> int | None:
    """Return the entry that strands the invocation, if a worker's check has found a mismatch."""
    return _entry_of_command(row, storage, stay.mismatched_command)


def _entry_of_command(row: Invocation, storage: t.TableReader, command: int) -> int | None:
    """The input is command 0. Return None if the journal lacks the command."""
    if command < 1:
        return None
    frames = enumerate(storage.scan(t.JOURNAL, t.sortable_id(row.id), t.number_key(1)), 1)
    commands = (index for index, (_, frame) in frames if not is_notification(HEADER.unpack_from(frame.raw)[0]))
    return next(islice(commands, command - 1, None), None)
