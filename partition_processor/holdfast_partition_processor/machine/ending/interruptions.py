"""Predicts whether commands that are not applied yet may cancel or pause a running job.

A command can cancel an invocation that it does not name: through a caller, a schedule, an event, a newer run or a
handler's signal. So every command counts as a risk, unless it is of a kind that is listed here as harmless.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_partition_processor.model.command import Command, Effects, Ingest, Invoke, OutboxShipped
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.spill import RecallInvocation, SpillAttempt
from holdfast_proto.journal.framing import MessageType as M

COMMANDS_READ_MAX = 64
"""Bounds the search. With more commands ahead, many jobs share each commit anyway."""
_OF_STEPS = frozenset(
    map(int, (M.RUN, M.PROPOSE_RUN_COMPLETION, M.LOG, M.ITEMS, M.STEP_START, M.STEP_PROGRESS, M.STEP_SETTLEMENT))
)
_OF_JOBS = _OF_STEPS | {int(M.OUTPUT), int(M.END)}


def may_be_interrupted(row: Invocation, commands: Iterable[Command]) -> bool:
    """Return False if the invocation is certain to have no cancel signal and no request to pause after ``commands``."""
    has_notifications = row.journal_length != row.commands
    if has_notifications or row.pause_requested or row.target.key is not None or row.membership is not None:
        return True
    for count, command in enumerate(commands):
        if count == COMMANDS_READ_MAX or not _is_harmless(command.message if type(command) is Ingest else command, row):
            return True
    return False


def _is_harmless(command: object, row: Invocation) -> bool:
    """Whatever ends or replaces a caller may cancel its calls, so fewer commands are harmless if a handler waits."""
    if type(command) is Effects:
        harmless = _OF_STEPS if row.sinks else _OF_JOBS
        return all(frame.type in harmless for frame in command.frames)
    if row.sinks:
        return type(command) is OutboxShipped
    if type(command) is Invoke:
        return command.id != row.id  # Otherwise it may add a caller.
    return type(command) in (OutboxShipped, SpillAttempt, RecallInvocation)
