"""Finds the calls and events that a reset would repeat after their keys have expired; see `key_expiry`."""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_partition_processor.machine.reset.recorded_run import Entry, RecordedRun, listed
from holdfast_partition_processor.machine.retention import key_expiry
from holdfast_partition_processor.model import tables as t
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import CALLS
from holdfast_proto.names.identifiers import decode_invocation_id

REPLAY_MS = 10_000
"""What the new run is allowed for reaching a call, in addition to the sleeps and steps before it."""


def doubts(storage: t.TableReader, run: RecordedRun, cut: int, now_ms: int) -> Iterator[str]:
    expiries = {each: at_ms for each, _, at_ms in _keyed(storage, run)}
    expired: list[Entry] = []
    busy_ms = busy_until_ms = 0  # The time that the dropped sleeps and steps so far have taken, and will take again.
    for command in run.commands[run.commands_before(cut) :] if expiries else ():
        if command in expiries and expiries[command] <= now_ms + busy_ms + REPLAY_MS:
            expired.append(command)
        elif command.code in (M.SLEEP, M.RUN) and (result := run.result_of(command)) is not None:
            busy_ms += max(result.frame.appended_ms - max(command.frame.appended_ms, busy_until_ms), 0)
            busy_until_ms = max(busy_until_ms, result.frame.appended_ms)
    if expired:
        yield (
            f"the key of {listed(expired)} has expired, or will have when it is used again, so what it has done may be "
            "done twice"
        )


def carried_rows(storage: t.TableReader, run: RecordedRun) -> list[tuple[bytes, int]]:
    """Return what the next run must know. A callee that has not succeeded is reset or goes on, so it expires later."""
    expiries = {subject: at_ms for each, subject, at_ms in _keyed(storage, run) if run.has_succeeded(each)}
    return key_expiry.rows(storage, t.sortable_id(run.row.id), expiries)


def _keyed(storage: t.TableReader, run: RecordedRun) -> Iterator[tuple[Entry, bytes, int]]:
    """Yield each command with a key, an id for that key, and the earliest time at which it can expire."""
    sub = t.sortable_id(run.row.id)
    for each in run.with_code(M.PUBLISH_EVENT, *CALLS):
        message, since_ms = each.message, each.frame.appended_ms
        if each.code == M.PUBLISH_EVENT and message.HasField("idempotency_key"):
            subject = key_expiry.event_subject(message)
        elif each.code in CALLS and not run.was_refused(each) and run.finds_callee_again(each):
            subject = decode_invocation_id(run.callee_of(each))
            if each.code == M.ONE_WAY_CALL:
                since_ms = max(since_ms, message.invoke_time)
            elif (result := run.result_of(each)) is not None:
                since_ms = result.frame.appended_ms
        else:
            continue
        yield each, subject, key_expiry.expiry_ms(storage, sub, subject, since_ms)
