"""Decides which tasks of an ``async def`` handler are cancelled, and when.

asyncio passes a cancellation only along awaits, so it misses a task that nothing awaits. Such a task may have work to
undo, and must get its turn before the invocation ends. Three rules decide the order:

1. **A task is left to its creator** as long as that lives, because the creator may cancel it, or need it for its own
   cleanup. The SDK cancels the main task, and later the *orphans*: tasks whose creator has ended.
2. **A task is cancelled once for each cause**, because a further cancellation would interrupt its cleanup. Only
   another cancellation of the invocation may do that, which is how an operator ends a cleanup that hangs.
3. **What a shield protects is not cancelled**, and a cancelled handler waits for it; see `shields`.

What is to be done depends on whether a cancellation was delivered, and on whether the main task has ended::

       RUNNING ──────── cancellation ────▶ CANCELLED ───── cancellation: it also reaches the tasks that are
          │                                    │                         cleaning up; the phase stays
    main task ends                       main task ends
          ▼                                    ▼
     ENDING_SAGAS ───── cancellation ────▶ ENDING_TASKS ── cancellation: it aborts all tasks, also shielded
                                                                         ones; the phase stays

In any phase, a saga whose block has failed has the tasks of that block cancelled by the same rules.

This module chooses the tasks. `tasks` says which error they get, and `open_calls` cancels their callees. Cleanup code
issues commands, so **the order of the cancellations is part of the journal**: a change of it needs a new version of
the rules. For the same reason `wind_down` cancels nothing while the loop is paused: a replay pauses at other places.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container
from enum import Enum, auto
from functools import partial
from typing import Any, cast

from holdfast._handler.diagnostics.failure import final_cause
from holdfast._handler.journal.cancellation import PendingStop
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import MISTAKE_RULES
from holdfast._handler.runners.awaited_work import is_cleaning_up
from holdfast._handler.runners.blocks import CURRENT_BLOCK, Block
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.open_calls import OpenCall, OpenCalls
from holdfast._handler.runners.owed_tasks import OwedTasks
from holdfast._handler.runners.shields import LiveTasks, ShieldedWork
from holdfast._handler.runners.tasks import CancelRequest, DurableTask, TaskCancelled, cancel_task
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import Cancelled, TerminalError
from holdfast_proto.features.endings import UNDO_FAILED
from holdfast_proto.system.asyncio_internals import awaited_future

logger = SdkLogger()


class Phase(Enum):
    RUNNING = auto()
    """The main task runs, and no cancellation was delivered."""
    CANCELLED = auto()
    """The main task has got a cancellation. It cleans up, or goes on."""
    ENDING_SAGAS = auto()
    """The main task has ended without a cancellation. Sagas with undos are undone, and then the other tasks dropped."""
    ENDING_TASKS = auto()
    """The main task of a cancelled handler has ended. All others are cancelled and awaited, as by ``asyncio.run``."""


RUNNING, CANCELLED, ENDING_SAGAS, ENDING_TASKS = Phase

AFTER_CANCELLATION = {RUNNING: CANCELLED, CANCELLED: CANCELLED, ENDING_SAGAS: ENDING_TASKS, ENDING_TASKS: ENDING_TASKS}
AFTER_MAIN_TASK = {
    RUNNING: ENDING_SAGAS,
    CANCELLED: ENDING_TASKS,
    ENDING_SAGAS: ENDING_SAGAS,
    ENDING_TASKS: ENDING_TASKS,
}


class TaskCancellation:
    """The cancellations of one attempt under `TASK_RULES`. The loop must be the running one.

    Only `_pass_on` and `wind_down` change the phase, by the two tables above.
    """

    def __init__(self, journal: Journal, loop: InvocationLoop, calls: OpenCalls) -> None:
        self._journal = journal
        self._loop = loop
        self._calls = calls
        self._phase = RUNNING
        self.owed: OwedTasks | None = None
        """Set from the delivery of late successes until the next cancellation."""
        self._latest: CancelRequest | None = None
        """The latest cancellation; None in RUNNING and ENDING_SAGAS."""
        self._shielded = ShieldedWork(loop)
        """What shields have protected since then. Each cancellation replaces it, so a shield holds against only one."""
        self._earlier_calls: set[OpenCall] = set()
        """Until `owed` is passed on, those that are no cleanup. Only cleanup makes further calls."""
        self._saga_tasks: set[int] = set()
        """In ENDING_SAGAS, the serials of the tasks that are awaited: each has been in a saga with undos."""
        self.failed_undo: TerminalError | None = None
        """The error of the first of those tasks that could not undo its saga."""
        self._stopped_tasks: set[int] = set()
        """In ENDING_SAGAS, the serials of the orphans that were cancelled. asyncio forgets that at ``uncancel``."""
        self._reached_through = 0
        """In ENDING_TASKS, a serial up to which a cancellation has reached all live tasks. It only saves searches."""

    # ---------------------------------------------------------------- a cancellation arrives

    @property
    def has_cancelled(self) -> bool:
        return self._latest is not None

    def deliver(self, main: DurableTask[Any]) -> None:
        """Deliver the cancel signal that the journal has just taken."""
        self.owed = None
        self._latest = CancelRequest(self._journal.cancellation.error(), partial(_on_reach, self._calls))
        self._pass_on(main, self._latest, ())

    def _pass_on(self, main: DurableTask[Any], request: CancelRequest, spared: Container[OpenCall]) -> None:
        before = AFTER_MAIN_TASK[self._phase] if main.done() else self._phase
        self._phase = AFTER_CANCELLATION[before]
        if before is ENDING_TASKS:
            self._abort(request)
        else:
            self._interrupt(main, request, spared, is_first=before is not CANCELLED)
        self._let_tasks_react()

    # ---------------------------------------------------------------- it has waited for steps

    def deliver_successes(self, stop: PendingStop) -> None:
        """Let the tasks run on with the late successes. Their sagas can only undo. `pay_owed` must follow."""
        spared = {id(future): future for future in stop.take_spared()}
        owed = self.owed = OwedTasks(self._loop, self._journal, spared.values())
        error = self._journal.cancellation.error()
        request = CancelRequest(error, partial(_on_reach, self._calls), owed.puts_off, owed.note_missed)
        self._latest, self._earlier_calls = request, {it for it in self._calls.calls if id(it.future) not in spared}
        tasks = self._loop.live_tasks()
        for serial in {0, *(future.task for future in stop.deliver_successes())} & tasks.keys():
            request.on_reach(tasks[serial])
        self._loop.run()

    def pay_owed(self, main: DurableTask[Any], stop: PendingStop) -> bool:
        """Raise the cancellation in the blocked tasks that are owed it and don't clean up. Return whether any were."""
        owed, request = self.owed, self._latest
        assert owed is not None
        assert request is not None
        has_paid = not owed.is_passed_on
        if has_paid:
            owed.pass_on()
            self._pass_on(main, request, self._calls.calls.keys() - self._earlier_calls)
            self._earlier_calls = set()
        elif due := owed.take_due():
            has_paid = True
            for task in due:
                self._cancel_owed(task, request)
            self._let_tasks_react()
        if not self._loop.paused and (futures := stop.take_without_result()):
            self._fail_stopped(futures, request)
            return True
        return has_paid

    def _cancel_owed(self, task: DurableTask[Any], request: CancelRequest) -> None:
        if task.request is request:  # It was only noted as reached.
            task.request = None
        cancel_task(task, request)

    def _fail_stopped(self, futures: list[Any], request: CancelRequest) -> None:
        """These get no result, so whoever waits for them gets the cancellation, even a task whose creator lives."""
        ids = set(map(id, futures))
        for task in self._loop.live_tasks().values():
            if task.request is None and id(awaited_future(task)) in ids:
                cancel_task(task, request)
        for future in futures:
            if not future.done():
                future.fail(self.error())
                future.exception()  # asyncio would report an error that nothing retrieves.
        self._let_tasks_react()

    # ---------------------------------------------------------------- passing it on

    def _interrupt(
        self, main: DurableTask[Any], request: CancelRequest, spared: Container[OpenCall], *, is_first: bool
    ) -> None:
        """Cancel the main task, and the tasks that an earlier cancellation has reached."""
        tasks = self._loop.live_tasks()
        shielded = self._shielded = ShieldedWork.now(self._loop)
        self._calls.pass_on_cancellation(lambda call: call in spared or shielded.has_call(call, tasks))
        for task in tasks.values():
            is_shielded = shielded.has_task(task.serial, tasks)
            if is_first:  # A later shield may guard what a saga does after it has swallowed the first.
                task.was_shielded = is_shielded
            has_only_earlier = task.request is not None and task.request is not request
            if (task is main or has_only_earlier) and not is_shielded:
                cancel_task(task, request)

    def _abort(self, request: CancelRequest) -> None:
        """Cancel all callees again, and all tasks with a plain CancelledError, which ``except Exception`` lets pass.

        A saga's undos still run: it shields each of them anew, and a call that a live task shields is spared. A plain
        cancellation does not set `DurableTask.request`, so `_end_tasks` cancels a task without one a second time.
        """
        tasks, standing = self._loop.live_tasks(), ShieldedWork.now(self._loop)
        for call in list(self._calls.calls):
            if not (call.task in tasks and standing.has_future(call.future)):
                self._calls.cancel(call, again=True)
        self._shielded = ShieldedWork(self._loop)
        for task in tasks.values():
            request.on_reach(task)
            task.cancel()

    # ---------------------------------------------------------------- the main task has ended

    def wind_down(self) -> bool:
        """Cancel what is due now, and return whether the handler may end. Call it again after each notification."""
        self._phase = AFTER_MAIN_TASK[self._phase]
        return self._end_tasks() if self._phase is ENDING_TASKS else self._end_sagas()

    def _end_tasks(self) -> bool:
        """Pass the cancellation to the orphans, and to those that their end leaves behind."""
        loop, request = self._loop, self._latest
        assert request is not None, "ENDING_TASKS follows a cancellation"
        while not loop.paused and loop.newest_serial > self._reached_through:
            tasks = loop.live_tasks()
            unreached = (task for task in self._unshielded_orphans(tasks, tasks) if task.request is None)
            due = [task for task in unreached if not (task.is_told and is_cleaning_up(task))]  # as after a refusal
            if not due:
                if all(task.request is not None for task in tasks.values()):
                    self._reached_through = loop.newest_serial
                break
            self._calls.mark_unwanted(partial(self._is_ordinary_work, tasks))
            for task in due:
                if task.request is None:  # An older one may have passed it on.
                    cancel_task(task, request)
            self._let_tasks_react()
        has_shielded_work = self._shielded.await_steps_and_calls()
        return not has_shielded_work and not loop.newest_serial

    def _is_ordinary_work(self, tasks: LiveTasks, call: OpenCall) -> bool:
        """Return whether a call is neither shielded nor cleanup: its task lives, and has got no cancellation yet."""
        task = tasks.get(call.task)
        return task is not None and task.request is None and not self._shielded.has_call(call, tasks)

    def _end_sagas(self) -> bool:
        """Cancel the orphans as long as a saga with undos is among the tasks.

        Those outside sagas are cancelled too, or they would go on working meanwhile. A task that is undoing a block
        would not notice a cancellation, so it is cancelled afterwards.
        """
        while not self._loop.paused:
            tasks = self._loop.live_tasks()
            self._note_saga_tasks(tasks)
            if self._saga_tasks.isdisjoint(tasks):
                return True
            exempt = self._stopped_tasks | {block.task for block in self._calls.blocks or () if block.is_failing}
            orphans = self._unshielded_orphans(tasks, tasks)
            due = [task for task in orphans if not task.is_cancelled and task.serial not in exempt]
            if not due:
                break
            for task in due:
                if not task.is_cancelled:  # An older one may have passed it on.
                    self._stopped_tasks.add(task.serial)
                    task.cancel()
            self._loop.run()
        return False

    def _note_saga_tasks(self, tasks: LiveTasks) -> None:
        """A task stays noted when its saga has ended, so that the cleanup around the saga runs too."""
        for block in self._calls.blocks or ():
            if block.has_undos and block.task in tasks and block.task not in self._saga_tasks:
                self._saga_tasks.add(block.task)
                tasks[block.task].add_done_callback(self._report_failure)

    def _report_failure(self, task: asyncio.Future[Any]) -> None:
        """Keep or log the error of a task that has outlived the handler."""
        invocation = self._loop.invocation
        if task.cancelled() or (error := task.exception()) is None:
            return
        if isinstance(error, Exception) and self._journal.rules >= MISTAKE_RULES and self.failed_undo is None:
            terminal = final_cause(error, self._journal.rules)
            self.failed_undo = terminal if terminal is not None and UNDO_FAILED in terminal.message else None
        if not invocation.replaying:
            extra = {"holdfast": (invocation, True)}
            logger.error("%s has ended, and a saga that it left failed: %s", invocation.path, error, extra=extra)

    # ---------------------------------------------------------------- for sagas, in any phase

    def cancel_block(self, block: Block) -> list[DurableTask[Any]]:
        """Cancel the tasks that began in a saga's block, and return those that live. Call it again when one has ended.

        They receive the invocation's cancellation if the caller is handling that.
        """
        tasks, current = self._loop.live_tasks(), asyncio.current_task(self._loop)
        members: dict[int, DurableTask[Any]] = {}
        for serial, task in tasks.items():
            own = _block_of(task)
            if task is not current and own is not None and own.is_within(block):
                members[serial] = task
        for task in self._unshielded_orphans(members, tasks):
            if not task.is_cancelled:
                task.cancel()
        return list(members.values())

    def is_shielded(self, call: OpenCall) -> bool:
        """Return whether a shield protects the call's own future, or has done so since the latest cancellation."""
        self._shielded.note_standing_shields()
        return self._shielded.has_future(call.future)

    def would_spare(self, serial: int) -> bool:
        """Return whether a cancellation would spare this task if it came now."""
        return ShieldedWork.now(self._loop).has_task(serial, self._loop.live_tasks())

    def error(self) -> Cancelled:
        """Return a new error for the latest cancellation, which passes it on like the one that a task received."""
        assert self._latest is not None, "a cancellation was delivered"
        error = cast("Cancelled", TaskCancelled.of(self._latest, self._loop))
        return self._journal.cancellation.annotate(error)

    # ---------------------------------------------------------------- shared steps

    def _unshielded_orphans(self, group: LiveTasks, tasks: LiveTasks) -> list[DurableTask[Any]]:
        """Return the tasks of a group whose creator is not in it, and that no shield protects. Note the shields."""
        self._shielded.note_standing_shields()
        orphans = (task for task in group.values() if task.creator not in group)
        return [task for task in orphans if not self._shielded.has_task(task.serial, tasks)]

    def _let_tasks_react(self) -> None:
        """Run the tasks until they block, and cancel the callees for which they have stopped waiting."""
        self._loop.run()
        self._calls.cancel_unwanted()


def _on_reach(calls: OpenCalls, task: DurableTask[Any]) -> None:
    """Note that the invocation's cancellation has reached a task, so that the sagas around its code can't commit."""
    task.was_shielded = False
    if (block := _block_of(task)) is not None:
        calls.cancel_blocks(block.outwards())


def _block_of(task: DurableTask[Any]) -> Block | None:
    return cast("InvocationLoop", task.get_loop()).context_of(task).get(CURRENT_BLOCK)
