"""Keeps an invocation's first cancellation from the handler until the steps that it finds running have ended.

::

                       the steps are asked to stop,            the handler gets their successes,
    cancel signal ──▶  and the callees are cancelled  ──▶  and runs until it waits outside of cleanup  ──▶  raised
                       STOPPING                            DUE

The SDK issues a step of its own, which ends after the others, or after `STOP_SECONDS`. Its result or a second cancel
signal ends STOPPING, so the journal alone decides which successes the handler gets. All other notifications are held
meanwhile, because they have come after the cancellation.

In DUE, a new step or call is *refused*: it gets no command, and the cancellation is raised where the handler awaits it.
Cleanup is never refused. It would have run if the cancellation had been raised at the step.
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
    """Implements `PendingStop`. It is the journal's from `begin` until `end`."""

    def __init__(self, journal: Journal, runner: Runner, calls: OpenCalls) -> None:
        self._journal = journal
        self._runner = runner
        self._calls = calls
        self._futures: list[DurableFuture[Any]] = []  # those of the stopped steps, and of what was refused
        self._cancelled_calls: list[OpenCall] = []
        self._wait_step = 0  # Its completion id. It is 0 in DUE.
        self._held: list[_Notification] = []
        self._earlier_waiters: list[object] = []  # In DUE: what the handler awaited in STOPPING.
        self._is_repeated = False  # A further cancel signal has come in DUE.
        self.stopped: frozenset[int] = frozenset()

    def begin(self, issuer: StepIssuer, wait: Callable[[frozenset[int]], Any]) -> bool:
        """Ask the open steps to stop, and return whether there were any. ``wait`` is the function of the SDK's step."""
        journal, is_spared = self._journal, self._runner.spared_work()
        waiters: dict[int, Any] = journal.completions.waiters
        futures = {number: waiters[number].future_of_step() for number in journal.completions.open_steps()}
        steps = {n: each for n, each in futures.items() if not (each.done() or each.is_wait)}
        steps = {n: each for n, each in steps.items() if not is_spared(each, each.task)}
        if not steps:
            return False
        self._futures += steps.values()
        for future in self._futures:
            future.is_stopping = True
        calls = {n: each for n, each in waiters.items() if isinstance(each, OpenCall)}
        calls = {n: each for n, each in calls.items() if not is_spared(each.future, each.task)}
        self._cancelled_calls += calls.values()
        self.stopped = frozenset((*steps, *calls))
        journal.cancellation.set_stop(self)
        owner = journal.owner
        for call in self._cancelled_calls:
            self._calls.cancel(call)
        journal.enter()
        with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
            self._wait_step = journal.last_completion_id + 1  # A replay also passes the markers that follow it.
            ended = Context().run(issuer.start_stop_wait, partial(wait, frozenset(steps)), frozenset(steps))
            self._futures.append(ended)
            journal.completions.wait(self._wait_step, WatchedWaiter(ended, lambda _: None, awaited=True))
        if not owner:
            journal.leave()
        return True

    # ---------------------------------------------------------------- for the journal

    def takes(self, notification: _Notification) -> bool:
        number = _completion_id(notification)
        if not isinstance(notification, tuple) and notification.signal_id == SIGNAL_CANCEL:
            return self._takes_cancel_signal(notification)
        if self._wait_step and number == self._wait_step:
            self._deliver_successes()
            return False
        if self._wait_step or number in self.stopped:
            self._held.append(notification)
            return True
        return False

    def _takes_cancel_signal(self, signal: pb.Notification) -> bool:
        """A second cancellation ends the wait for the steps. It is raised as one with the first, to spare cleanup."""
        if not self._wait_step:
            self._is_repeated = True
            return False
        for call in self._cancelled_calls:
            self._calls.cancel(call, again=True)
        waiter: Any = self._journal.completions.waiters[self._wait_step]
        waiter.cancel()
        self._journal.completions.wait(self._wait_step, waiter.future_of_step())
        self._journal.cancellation.merge(signal)
        self._deliver_successes()
        return True

    def _deliver_successes(self) -> None:
        completions, held, self._held, self._wait_step = self._journal.completions, self._held, [], 0
        self._earlier_waiters += self._journal.awaited()
        self._runner.note_positions()
        results = {number: each for each in held if (number := _completion_id(each)) in self.stopped}
        failures = {n for n, each in results.items() if not isinstance(each, tuple) and each.HasField("failure")}
        for number, result in results.items():
            if isinstance(result, tuple):
                completions.resolve(*result)
            elif number in failures:
                self._held.append(result)
            else:
                completions.complete(number, result)
        self._journal.cancellation.note_late_successes(frozenset(results.keys() - failures))
        self._journal.deliver_first([each for each in held if _completion_id(each) not in results])

    # ---------------------------------------------------------------- for the handler and its runner

    def refusal(self, decode: Decode[T]) -> DurableFuture[T] | None:
        if self._journal.is_issuing_undo or self._runner.is_behind_shield or self._runner.runs_cleanup():
            return None
        self._futures.append(future := self._runner.future(decode))
        return future

    @property
    def has_ended(self) -> bool:
        if self._wait_step or self._journal.failure is not None:
            return False
        return self._is_repeated or not (self._runner.waits_in_cleanup() and self._has_new_wait())

    def _has_new_wait(self) -> bool:
        """Cleanup that waits only for stopped work would wait for ever."""
        waiters = self._journal.completions.waiters
        earlier = {*map(id, self._earlier_waiters), *(id(waiters.get(number)) for number in self.stopped)}
        return any(id(waiter) not in earlier for waiter in self._journal.awaited())

    def end(self) -> list[DurableFuture[Any]]:
        self._journal.cancellation.set_stop(None)
        self._journal.deliver_first(self._held)
        return self._futures


def _completion_id(notification: _Notification) -> int:
    return notification[0] if isinstance(notification, tuple) else notification.completion_id
