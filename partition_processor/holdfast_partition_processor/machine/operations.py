"""What operators do to invocations and state.

Pause and resume::

    INVOKED      ── pause ──▶ INVOKED, asked to leave ── suspends, fails ──▶ PAUSED
    BACKING_OFF, SUSPENDED ── pause ───────────────────────────────────────▶ PAUSED
    PAUSED, BACKING_OFF, SUSPENDED ── resume ──▶ INVOKED, its failures are counted from zero again

A handler that is under way is not cut off: what it did since its last wait would have to be done again. It may also
complete meanwhile. A paused invocation keeps its virtual object, and what it waits for goes on arriving.
"""

from __future__ import annotations

from typing import assert_never

from holdfast_partition_processor.machine import lifecycle, retention, virtual_object
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, SuspendAttempt
from holdfast_partition_processor.model.invocation import Status


def apply_kill(turn: Turn, command: c.Kill) -> None:
    live = load(turn, command.id)
    if live is None or (command.parent and command.parent != live.row.by_id):
        turn.reply(command.request, Outcome.NOT_FOUND)
    elif live.row.status is Status.COMPLETED:
        turn.reply(command.request, Outcome.ALREADY_COMPLETED)
    else:
        lifecycle.kill(turn, live)
        turn.reply(command.request, Outcome.DONE)


def apply_purge(turn: Turn, command: c.Purge) -> None:
    live = load(turn, command.id)
    if live is None:
        turn.reply(command.request, Outcome.NOT_FOUND)
    elif live.row.status is not Status.COMPLETED:
        turn.reply(command.request, Outcome.NOT_COMPLETED)
    else:
        if not command.journal_only:
            retention.purge(turn, live)
        elif not live.row.journal_purged:
            retention.purge_journal(turn, live)
        turn.reply(command.request, Outcome.DONE)


def apply_edit_state(turn: Turn, command: c.EditState) -> None:
    group = t.object_group(command.service, command.key)
    virtual_object.interrupt(turn, group)
    if command.replace:
        turn.storage.delete_group(t.STATE, group)
    for name in command.clear:
        turn.storage.delete(t.STATE, group, name)
    for name, value in command.set:
        turn.storage.put(t.STATE, group, name, value)
    turn.reply(command.request, Outcome.DONE)


def apply_pause(turn: Turn, command: c.PauseInvocation) -> None:
    live = load(turn, command.id)
    turn.reply(command.request, Outcome.NOT_FOUND if live is None else _pause(turn, live))


def _pause(turn: Turn, live: Live) -> Outcome:
    match live.row.status:
        case Status.SCHEDULED | Status.INBOXED:
            return Outcome.NOT_STARTED
        case Status.LIMITED if not live.row.has_begun:
            return Outcome.NOT_STARTED
        case Status.COMPLETED:
            return Outcome.ALREADY_COMPLETED
        case Status.PAUSED:
            return Outcome.DONE
        case Status.BACKING_OFF | Status.SUSPENDED | Status.LIMITED:
            live.record(turn, Status.PAUSED)
            lifecycle.rest(turn, live)
            return Outcome.DONE
        case Status.INVOKED:
            live.record(turn, Status.PAUSED)
            live.save(turn, Status.INVOKED, pause_asked=True)
            turn.actions.append(SuspendAttempt(live.id, live.row.attempt))
            return Outcome.APPENDED
        case _:
            assert_never(live.row.status)


def apply_resume(turn: Turn, command: c.ResumeInvocation) -> None:
    live = load(turn, command.id)
    turn.reply(command.request, Outcome.NOT_FOUND if live is None else _resume(turn, live, command.deployment))


def _resume(turn: Turn, live: Live, deployment: str) -> Outcome:
    match live.row.status:
        case Status.SCHEDULED | Status.INBOXED:
            return Outcome.NOT_STARTED
        case Status.LIMITED:
            if not live.row.has_begun:
                return Outcome.NOT_STARTED
            if not deployment:
                return Outcome.RUNNING
            live.deployment = deployment
            live.save(turn, Status.LIMITED)
            return Outcome.DONE
        case Status.COMPLETED:
            return Outcome.ALREADY_COMPLETED
        case Status.INVOKED:
            if deployment or not live.row.pause_asked:
                return Outcome.RUNNING
            live.record(turn, Status.INVOKED)
            live.save(turn, Status.INVOKED, pause_asked=False)
            turn.actions.append(SuspendAttempt(live.id, live.row.attempt, wanted=False))
            return Outcome.DONE
        case Status.PAUSED | Status.BACKING_OFF | Status.SUSPENDED:
            live.deployment = deployment or live.deployment
            live.record(turn, Status.INVOKED)
            if turn.format >= 3 and not live.row.has_reached_app:
                # It has used up no attempts, and its counts are what shows that it may still expire.
                lifecycle.retry_now(turn, live)
            else:
                lifecycle.retry_now(turn, live, retry_count=0, unreached=0, failed_in_steps=0, failed_steps=())
            return Outcome.DONE
        case _:
            assert_never(live.row.status)
