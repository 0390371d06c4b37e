"""Keeps an invocation's first cancellation from the handler until the steps that it finds running have ended.

::

                       the steps are asked to stop,        the handler gets their successes,
    cancel signal ──▶  and the callees are cancelled  ──▶  and is *owed* the cancellation      ──▶  raised at a wait
                                                                                                    outside of cleanup

The SDK issues a step of its own, which ends after the others, or after `STOP_SECONDS`. Its result or a second cancel
signal ends the wait, so the journal alone decides which successes the handler gets. All other notifications are held
meanwhile, because they have come after the cancellation. Only shielded work goes on.

Code that is owed the cancellation begins no step and no call. Such a command is *refused*: it is not recorded, and its
future raises the cancellation. Cleanup is never refused. It would have run if the cancellation had been raised at the
step.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from holdfast._calls.wire import Decode
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.waiter import WatchedWaiter
from holdfast._handler.runners.open_calls import OpenCall, OpenCalls
from holdfast._handler.runners.runner import DurableFuture, Runner
from holdfast._handler.steps.model.issuer import StepIssuer
from holdfast.errors import AttemptStopped
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL

T = TypeVar("T")
_Notification = pb.Notification | tuple[int, Any]


class StepStop:
    """Implements `PendingStop`. It is the journal's from `begin` on."""

    def __init__(self, journal: Journal, runner: Runner, calls: OpenCalls) -> None:
        self._journal = journal
        self._runner = runner
        self._calls = calls
        self._stopped: dict[int, DurableFuture[Any]] = {}  # the steps and calls, by completion id
        self._cancelled_calls: list[OpenCall] = []
        self._shielded: set[int] = set()  # the completion ids that shielded work waited for at the beginning
        self._wait_step = 0  # Its completion id, until the wait has ended.
        self._held: list[_Notification] = []
        self._without_result: list[DurableFuture[Any]] = []
        self._refused_calls: list[DurableFuture[Any]] = []

    def begin(self, issuer: StepIssuer, wait: Callable[[frozenset[int]], Any]) -> bool:
        """Ask the open steps to stop, and return whether there were any. ``wait`` is the function of the SDK's step."""
        journal, is_shielded = self._journal, self._runner.shield_test()
        waiters: dict[int, Any] = journal.completions.waiters
        self._shielded = {number for number, waiter in waiters.items() if is_shielded(waiter)}
        futures = {n: waiters[n].future_of_step() for n in journal.completions.open_steps() if n not in self._shielded}
        steps = {number: future for number, future in futures.items() if not (future.done() or future.is_wait)}
        if not steps:
            return False
        for future in steps.values():
            future.is_stopping = True
        calls = {n: each for n, each in waiters.items() if isinstance(each, OpenCall) and n not in self._shielded}
        self._stopped = steps | {number: call.future for number, call in calls.items()}
        self._without_result, self._cancelled_calls = [*steps.values()], [*calls.values()]
        journal.cancellation.set_stop(self)
        for call in self._cancelled_calls:
            self._calls.cancel(call)
        self._issue_wait(issuer, partial(wait, frozenset(steps)), frozenset(steps))
        return True

    def _issue_wait(self, issuer: StepIssuer, function: Callable[[], Any], steps: frozenset[int]) -> None:
        journal, owner = self._journal, self._journal.owner
        self._wait_step = journal.last_completion_id + 1
        journal.enter()
        with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
            ended = Context().run(issuer.start_stop_wait, function, steps)
            journal.completions.wait(self._wait_step, WatchedWaiter(ended, lambda _: None, awaited=True))
        if not owner:
            journal.leave()

    # ---------------------------------------------------------------- for the journal

    def takes(self, notification: _Notification) -> bool:
        if not self._wait_step:
            return False
        if not isinstance(notification, tuple) and notification.signal_id == SIGNAL_CANCEL:
            self._end_wait_early(notification)
            return True
        number = _completion_id(notification)
        if number == self._wait_step:
            self._wait_step = 0
        elif number < self._wait_step and number not in self._shielded:  # Only shielded work has issued a later one.
            self._held.append(notification)
            return True
        return False

    def _end_wait_early(self, signal: pb.Notification) -> None:
        """A second cancellation is raised as one with the first, to spare the cleanup."""
        for call in self._cancelled_calls:
            self._calls.cancel(call, again=True)
        completions, number, self._wait_step = self._journal.completions, self._wait_step, 0
        waiter: Any = completions.waiters[number]
        completions.wait(number, waiter.future_of_step())
        waiter.cancel()
        self._journal.cancellation.merge(signal)

    # ---------------------------------------------------------------- for the runner

    @property
    def has_waited(self) -> bool:
        return not self._wait_step

    def deliver_successes(self) -> list[DurableFuture[Any]]:
        completions, held, self._held = self._journal.completions, self._held, []
        successes = {n: each for each in held if (n := _completion_id(each)) in self._stopped and _is_success(each)}
        for number, result in successes.items():
            if isinstance(result, tuple):
                completions.resolve(*result)
            else:
                completions.complete(number, result)
        self._journal.cancellation.note_late_successes(frozenset(successes))
        self._journal.deliver_first([each for each in held if _completion_id(each) not in successes])
        return [self._stopped[number] for number in successes]

    def release(self) -> None:
        held, self._held, self._wait_step = self._held, [], 0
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


def _completion_id(notification: _Notification) -> int:
    return notification[0] if isinstance(notification, tuple) else notification.completion_id


def _is_success(notification: _Notification) -> bool:
    return isinstance(notification, tuple) or not notification.HasField("failure")
