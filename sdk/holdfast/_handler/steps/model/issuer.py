"""Turns a ``ctx.run`` into a command, a future and, unless its result is recorded, a `Step` for the attempt to start.

A feature that concerns steps *wraps* the issuing of their commands, from its first use on::

    start ─▶ NewStep ─▶ wrappers ─▶ the Run command ─▶ future ─▶ Step

A wrapper may change the `NewStep` before the command is issued, and after that. Wrappers are nested in the order of
their first use, so each must leave the fields of the others alone.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import Context, copy_context
from functools import partial
from typing import Any, cast

import msgspec

from holdfast._handler.attempt.interception import Interception
from holdfast._handler.attempt.invocation import CURRENT, Invocation
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal import commands
from holdfast._handler.journal.draws import has_shifted, may_have_shifted
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import ARGUMENT_RULES, PLACEHOLDER_RULES
from holdfast._handler.journal.waiter import WatchedWaiter
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.framework_runs import FRAMEWORK_RUN
from holdfast._handler.runners.handling import present_handling
from holdfast._handler.runners.runner import DurableFuture, Runner
from holdfast._handler.sameness.marks import arguments_field, identity_field
from holdfast._handler.steps.model.at_most_once import decode_failure
from holdfast._handler.steps.model.options import COMMON_OPTIONS, failure_options, policy_of
from holdfast._handler.steps.model.references import StepOrigin, recorded_task, task_field
from holdfast._handler.steps.model.step import DEFAULT_POLICY, Step, StepKind, kind_of, refusing
from holdfast._handler.steps.results.exceptions import rebuild_terminal_error
from holdfast.context import Future, StepOptions
from holdfast.errors import AttemptStopped, TerminalError, UsageError
from holdfast.retry_policy import RetryPolicy
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.journal_commands import RUNNING_STEPS_WAIT, WAIT_STEP_PREFIX

_AT_MOST_ONCE = pb.IssuedAt(at_most_once=True).SerializeToString()
_RUN = MessageType.RUN
_OWN_FRAMES = 3
"""The frames of the SDK between the handler and `Journal.command`, without those of wrappers."""


class NewStep(msgspec.Struct, eq=False):
    """A step that is being issued. Wrappers may change the fields from `options` on."""

    completion_id: int
    kind: StepKind
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    after: frozenset[int]  # as in `Step`; only the SDK's own steps have any
    task: int  # the `DurableTask.path` of the task that issues it
    mark: bytes  # the encoded field that tells it from other steps of its name
    references: list[bytes]  # the digits of the values of ``ctx.uuid()`` among its arguments
    depth: int  # as in `Journal.command`

    options: StepOptions
    fields: bytes  # further encoded fields of `IssuedAt` for its command
    draws: bytes = b""  # the encoded fields that record the handler's random values; see `journal.draws`
    is_in_batch: bool = False  # as in `StepOrigin`
    item: bytes = b""  # see `StepOrigin.item`
    durable_first: int = 0  # This and the next two are as in `Step`.
    is_commit: bool = False
    is_interruptible: bool = True


IssueCommand = Callable[[NewStep], bytes | None]
"""Issues the command of a step. Returns the recorded command on replay, and None for a new one."""

StepWrapper = Callable[[IssueCommand, NewStep], bytes | None]
"""Calls the given function with the step, and returns its result."""


class StepIssuer(msgspec.Struct, eq=False):
    """Issues the steps of one attempt, on the handler's side."""

    _invocation: Invocation
    _opening: ep.Open
    _journal: Journal
    _runner: Runner
    _clock: HandlerClock
    _is_embedded: bool
    new_steps: list[Step] = []  # msgspec gives each instance its own
    """The steps to start when the handler next blocks. The attempt takes them."""
    interception: Interception | None = None
    retried: tuple[int, int] = (0, 0)
    """The number of failed attempts, and the milliseconds elapsed, since the last command was recorded."""
    was_reset: bool = False
    """Whether the recorded commands have passed through a reset."""
    wrappers: list[StepWrapper] = []
    saga_waits: Sequence[tuple[Future[Any], Sequence[int]]] = ()
    """The futures of `note_saga_wait`, with the steps that they wait for."""
    _counts: dict[tuple[int | bytes, str], int] = {}  # The latest `StepOrigin.number`, by item or task, and name.

    def wrap(self, wrapper: StepWrapper) -> None:
        """Pass all further steps through ``wrapper``. Any thread may call this."""
        self.wrappers.append(wrapper)

    def start(
        self,
        options: StepOptions,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        after: frozenset[int] = frozenset(),
        on_issued: Callable[[int, StepOrigin], None] | None = None,
    ) -> Future[Any]:
        """Issue a step, and return its future. This is one function because every step pays for each call in it.

        ``on_issued`` gets the step's completion id and origin, even if its result is recorded."""
        journal, invocation = self._journal, self._invocation
        journal.check()
        if journal.cancellation.guard is not None and not after:
            journal.cancellation.guard()
        kind = kind_of(function, options)
        refusal = kind.result.json_problem and kind.result.refusal(invocation.rules)
        for argument in args:
            if DurableFuture in type(argument).__mro__:  # isinstance takes far longer for an abstract class
                raise UsageError(
                    f"a step's argument is a future that was not awaited, in {caller()}: wait for its result first"
                )
        failures = None if not options or COMMON_OPTIONS.issuperset(options) else failure_options(options)
        references: list[bytes] = []
        stop = journal.cancellation.stop
        if stop is not None and not after and stop.refuses:
            arguments_field(function, args, kwargs, invocation.references, references, in_pieces=True)
            journal.cancellation.note_refused(references)
            return cast("Future[Any]", stop.refuse(kind.decode))

        number = journal.completion_id()
        if (identity := options.get("identity")) is None:
            in_pieces = journal.rules >= ARGUMENT_RULES
            mark = arguments_field(function, args, kwargs, invocation.references, references, in_pieces)
        else:
            mark = identity_field(identity)
        fields = _AT_MOST_ONCE if failures is not None and options.get("at_most_once") else b""
        task = self._runner.task_path()
        new = NewStep(number, kind, function, args, kwargs, after, task, mark, references, _OWN_FRAMES, options, fields)
        issue: IssueCommand = self._issue_command
        for wrapper in self.wrappers:
            issue = partial(wrapper, issue)
            new.depth += 1
        recorded = issue(new)

        future = self._runner.future(kind.decode)
        rebuild = rebuild_terminal_error if failures is None else failures.decode
        future.decode_failure = partial(decode_failure, rebuild, journal.rules, fields is _AT_MOST_ONCE)
        future.is_step, future.step_id = True, number
        if task or after:
            future.task, future.is_wait = self._runner.task_serial, bool(after)
            future.framework_run = FRAMEWORK_RUN.get()
        if (cleanup := self._runner.running_cleanup()) or stop is not None:
            future.task, future.is_cleanup, future.cleanup_call = self._runner.task_serial, True, cleanup
        journal.completions.wait(number, future)
        if recorded is not None and not new.item:
            task = recorded_task(recorded)
        series = new.item or task, kind.name
        count = self._counts[series] = self._counts.get(series, 0) + 1
        has_result = (again := recorded is not None) and journal.has_result(number)
        if has_result and on_issued is None:
            return future
        position, readings = journal.command_index, self._clock.readings_ms or ()
        origin = StepOrigin(
            invocation.random_seed, self._opening, task, new.item, kind.name, count, position,
            new.is_in_batch, readings, again, self._opening,
        )  # fmt: skip
        if on_issued is not None:
            on_issued(number, origin)
            if has_result:
                return future

        # Nobody reads the result of an undo, and refusing it would leave the work standing.
        if refusal and not (journal.rules >= PLACEHOLDER_RULES and journal.is_issuing_undo):
            kind, function = refusing(kind, refusal, UsageError if self._is_embedded else TerminalError)
        policy = DEFAULT_POLICY if failures is None else policy_of(new.options, failures)
        retry = options.get("retry")
        if not (retry is None or isinstance(retry, RetryPolicy)):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"retry must be a RetryPolicy, such as RetryPolicy(max_attempts=3), got {retry!r}")
        around = None if after or self.interception is None else self.interception.step(kind.name, args, kwargs)
        variables = copy_context()
        variables.run(CURRENT.set, (invocation, False, number))  # This attributes the step's logs and items.
        step = Step(
            number, kind, function, args, kwargs, variables, future, invocation, position, retry, policy, around, after,
            again, origin, new.durable_first, new.is_commit, new.is_interruptible,
        )  # fmt: skip
        if task or sys.exception() is not None:
            step.note_handling(present_handling(journal.outer_error, is_cleanup=cleanup is not None))
        if again:
            step.restore_failures(*self.retried)
        self.new_steps.append(step)
        return future

    def _issue_command(self, step: NewStep) -> bytes | None:
        """Raises JournalMismatch also if the step was recorded with other random values, or they are gone now."""
        journal, draws = self._journal, step.draws
        fields = draws + step.fields + task_field(step.task) if step.task else draws + step.fields
        command = commands.run(step.completion_id, step.kind.name_field)
        recorded = journal.command(_RUN, command, None, step.depth, step.mark, fields)
        # After a reset, even a doubt about a step's random values is a mismatch.
        if recorded is not None and (
            has_shifted(recorded, draws, step.references) or (self.was_reset and may_have_shifted(recorded, draws))
        ):
            raise journal.stop_for_draws(recorded)
        return recorded

    # ---------------------------------------------------------------- the SDK's own steps

    def start_empty(self, name: str, after: frozenset[int] = frozenset()) -> Future[None]:
        """Issue a step that does nothing. It ends when none of the steps in ``after`` runs any more."""
        return self.start({"name": name}, _no_op, (), {}, after)

    def start_stop_wait(self, function: Callable[[], Any], after: frozenset[int]) -> DurableFuture[None] | None:
        """Issue the step that waits for those that were asked to stop. Unlike the others, it waits for a limited time.

        Return None if the journal refuses it. That keeps the reason, and the attempt ends with it."""
        journal = self._journal
        # The function holds a time of this process, which must not become the mark of the command.
        options: StepOptions = {"name": RUNNING_STEPS_WAIT, "identity": ""}
        try:
            future = cast("DurableFuture[None]", Context().run(self.start, options, function, (), {}, after))
        except AttemptStopped:
            return None
        if self.new_steps and self.new_steps[-1].future is future:
            self.new_steps[-1].limit_wait()
        journal.completions.wait(future.step_id, WatchedWaiter(future, lambda _: None, awaited=True))
        return future

    def abandon(self, steps: Iterable[int]) -> Future[None] | None:
        """Cancel those of ``steps`` that have no result yet.

        Return a future that completes when none of them runs any more, or None if all have results. The choice is the
        same on replay, because results are delivered in recorded order.
        """
        waiters = {
            number: waiter for number in steps if (waiter := self._journal.completions.waiter(number)) is not None
        }
        if not waiters:
            return None
        for waiter in waiters.values():
            cast("Future[Any]", waiter).cancel()
        return self.start_empty(f"{WAIT_STEP_PREFIX}other steps)", after=frozenset(waiters))

    def abandon_for_saga(self, steps: Sequence[int]) -> Future[None] | None:
        """Like `abandon`, and let the heartbeats report that undos wait for the steps."""
        if (ended := self.abandon(steps)) is not None:
            self.note_saga_wait(ended, steps)
        return ended

    def note_saga_wait(self, ended: Future[Any], steps: Iterable[int]) -> None:
        """Let the heartbeats report that undos wait for these steps or their threads, until ``ended`` is done."""
        self.saga_waits = [*(each for each in self.saga_waits if not each[0].done()), (ended, tuple(steps))]


async def _no_op() -> None:
    pass
