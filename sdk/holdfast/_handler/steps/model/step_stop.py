"""Keeps an invocation's first cancellation from the handler until the steps and calls that it stops have ended.

::

                       the steps are asked to stop,        the handler gets their successes,
    cancel signal ──▶  and the callees are cancelled  ──▶  and is *owed* the cancellation      ──▶  raised at a wait
                                                                                                    outside of cleanup

For the steps, the SDK issues a step of its own, which ends after the others, or after `STOP_SECONDS`. For the calls, it
waits for their results, or for a sleep of that length. A second cancel signal ends both waits. So the journal alone
decides which successes the handler gets. All other notifications are held meanwhile, because they have come after the
cancellation. Only shielded work goes on.

The two limits can't be one. A step would keep the invocation from suspending while its callees run, and the end of a
sleep can't reach a Lambda function whose step hangs.

Code that is owed the cancellation begins no step and no call. Such a command is *refused*: it is not recorded, and its
future raises the cancellation. Cleanup is never refused. It would have run if the cancellation had been raised at the
step. For the same reason, the steps and calls that cleanup has already begun are *spared*: they are not stopped.
So are reads of state.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from holdfast._calls.wire import Decode, from_failure
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.open_calls import OpenCall, OpenCalls
from holdfast._handler.runners.runner import DurableFuture, Runner
from holdfast._handler.steps.model.at_most_once import is_unknown
from holdfast._handler.steps.model.wait_table import STOP_SECONDS
from holdfast.errors import AttemptStopped
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL
from holdfast_proto.journal.journal_commands import CANCELLED_CALLS_WAIT

T = TypeVar("T")
_Notification = pb.Notification | tuple[int, Any]
_Wait = Callable[[frozenset[int]], object]


class StepStop:
    """Implements `PendingStop`. It is the journal's from `begin` on."""

    def __init__(self, journal: Journal, runner: Runner, calls: OpenCalls) -> None:
        self._journal = journal
        self._runner = runner
        self._calls = calls
        self._stopped: dict[int, DurableFuture[Any]] = {}  # the steps and calls, by completion id
        self._cancelled_calls: dict[int, OpenCall] = {}  # Likewise, until their results arrive.
        self._shielded: set[int] = set()  # the completion ids that shielded work waited for at the beginning
        self._last_earlier = journal.last_completion_id  # Later ids belong to the wait itself, or to shielded work.
        self._wait_step = 0  # Its completion id, until the wait for the steps has ended.
        self._call_wait = _CallWait(calls)
        self._held: list[_Notification] = []
        self._without_result: list[DurableFuture[Any]] = []
        self._refused_calls: list[DurableFuture[Any]] = []
        self._spared: list[DurableFuture[Any]] = []

    def begin(self, clock: HandlerClock, wait: _Wait) -> bool:
        """Stop the open steps and calls that are no cleanup, and return whether the handler still wants any at all.

        ``wait`` issues the SDK's step."""
        journal, is_shielded = self._journal, self._runner.shield_test()
        waiters: dict[int, Any] = journal.completions.waiters
        self._shielded = {number for number, waiter in waiters.items() if is_shielded(waiter)}
        futures = {n: waiters[n].future_of_step() for n in journal.completions.open_steps() if n not in self._shielded}
        steps = {number: future for number, future in futures.items() if not (future.done() or future.is_wait)}
        calls = {n: each for n, each in waiters.items() if isinstance(each, OpenCall) and n not in self._shielded}
        for call in calls.values():
            call.future.task = call.task
        open_work = steps | {number: call.future for number, call in calls.items() if not call.future.done()}
        reads = [it for n, it in waiters.items() if n not in futures and n not in self._shielded and _is_read(it)]
        if not (open_work or reads):
            return False
        self._spared += reads
        is_cleanup = self._runner.cleanup_test()
        for number, future in open_work.items():
            if is_cleanup(future):
                self._spared.append(future)
                del (steps if number in steps else calls)[number]
        wanted = {number: call for number, call in calls.items() if not call.future.done()}
        for future in steps.values():
            future.is_stopping = True
        self._stopped = steps | {number: call.future for number, call in calls.items()}
        self._without_result, self._cancelled_calls, self._call_wait.running = [*steps.values()], calls, wanted
        journal.cancellation.set_stop(self)
        for call in calls.values():
            self._calls.cancel(call)
        self._issue_waits(clock, wait, frozenset(steps))
        return True

    def _issue_waits(self, clock: HandlerClock, wait: _Wait, steps: frozenset[int]) -> None:
        journal, owner = self._journal, self._journal.owner
        journal.enter()
        with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
            if steps:
                self._wait_step = journal.last_completion_id + 1
                wait(steps)
            if self._call_wait.running:
                clock.start_limit(int(STOP_SECONDS * 1000), self._call_wait, CANCELLED_CALLS_WAIT)
        if not owner:
            journal.leave()

    # ---------------------------------------------------------------- for the journal

    def takes(self, notification: _Notification) -> bool:
        if self.has_waited:
            return False
        if not isinstance(notification, tuple) and notification.signal_id == SIGNAL_CANCEL:
            self._end_wait_early(notification)
            return True
        number = _completion_id(notification)
        if self._holds(number):
            self._held.append(notification)
            self._cancelled_calls.pop(number, None)
            self._call_wait.running.pop(number, None)
            return True
        if number == self._wait_step:
            self._wait_step = 0
        return False

    def waking_ids(self, awaited: list[int]) -> list[int]:
        if self.has_waited:
            return awaited
        return [*self._call_wait.running, *(number for number in awaited if not self._holds(number))]

    def _holds(self, number: int) -> bool:
        """A signal has the number 0."""
        return number <= self._last_earlier and number not in self._shielded

    def _end_wait_early(self, signal: pb.Notification) -> None:
        """A second cancellation is raised as one with the first, to spare the cleanup."""
        for call in self._cancelled_calls.values():
            self._calls.cancel(call, again=True)
        self._call_wait.running.clear()
        if number := self._wait_step:
            completions, self._wait_step = self._journal.completions, 0
            waiter: Any = completions.waiters[number]
            completions.wait(number, waiter.future_of_step())
            waiter.cancel()
        self._journal.cancellation.merge(signal)

    # ---------------------------------------------------------------- for the runner

    @property
    def has_waited(self) -> bool:
        return not (self._wait_step or self._call_wait.running)

    def take_spared(self) -> list[DurableFuture[Any]]:
        spared, self._spared = self._spared, []
        return spared

    def deliver_successes(self) -> list[DurableFuture[Any]]:
        completions, held, self._held = self._journal.completions, self._held, []
        stopped = {n: each for each in held if (n := _completion_id(each)) in self._stopped}
        successes = {number: each for number, each in stopped.items() if self._may_have_acted(each)}
        for number, result in successes.items():
            if isinstance(result, tuple):
                completions.resolve(*result)
            else:
                completions.complete(number, result)
        self._journal.cancellation.note_late_successes(frozenset(successes))
        self._journal.deliver_first([each for each in held if _completion_id(each) not in successes])
        return [self._stopped[number] for number in successes]

    def _may_have_acted(self, result: _Notification) -> bool:
        """A step's unknown outcome counts like a success, or the cancellation would lead into a fallback for it."""
        if isinstance(result, tuple) or not result.HasField("failure"):
            return True
        return hasattr(self._stopped[result.completion_id], "is_step") and is_unknown(from_failure(result.failure))

    def release(self) -> None:
        held, self._held, self._wait_step = self._held, [], 0
        self._call_wait.running.clear()
        self._journal.deliver_first(held)

    def take_without_result(self) -> list[DurableFuture[Any]]:
        futures, self._without_result = self._without_result, []
        return [future for future in futures if not future.done()]

    @property
    def has_refused_call(self) -> bool:
        return any(not future.done() for future in self._refused_calls)

    # ---------------------------------------------------------------- for the handler's operations

    @property
    def refuses(self) -> bool:
        return not self._journal.is_issuing_undo and self._runner.is_owed_cancellation()

    def refuse(self, decode: Decode[T], *, is_call: bool = False) -> DurableFuture[T]:
        self._without_result.append(future := self._runner.future(decode))
        if is_call:
            self._refused_calls.append(future)
        return future


class _CallWait:
    """The wait for the cancelled calls, as the `Waiter` of the timer that limits it."""

    def __init__(self, calls: OpenCalls) -> None:
        self._calls = calls
        self.running: dict[int, OpenCall] = {}  # by completion id; empty once the wait has ended

    @property
    def awaited(self) -> bool:
        return bool(self.running)

    def complete(self, notification: pb.Notification) -> None:
        if self.running:
            self._calls.report_outlasting(self.running.values())
            self.running.clear()

    def fail(self, error: BaseException) -> None:
        """Do nothing, because no code of the handler waits for the timer."""


def _is_read(waiter: object) -> bool:
    """See `spare_read`."""
    return isinstance(waiter, DurableFuture) and waiter.is_cleanup and not waiter.done()


def _completion_id(notification: _Notification) -> int:
    return notification[0] if isinstance(notification, tuple) else notification.completion_id
