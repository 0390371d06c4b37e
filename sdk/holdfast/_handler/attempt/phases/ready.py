"""Starts the handler of a loaded attempt, once it has its slot, its turn and its predecessor's state."""

from __future__ import annotations

from contextvars import Context

from holdfast._handler.attempt.added_fields import lacked_here
from holdfast._handler.attempt.core import Core
from holdfast._handler.attempt.inputs import decode_arguments
from holdfast._handler.attempt.interception import Interception
from holdfast._handler.attempt.output import earlier_mode
from holdfast._handler.attempt.phases.loaded import Loaded
from holdfast._handler.attempt.phases.running import Running
from holdfast._handler.attempt.state import AttemptState
from holdfast._handler.attempt.state_fetching import StateFetcher
from holdfast._handler.diagnostics import sentry_scope
from holdfast._handler.journal.code_digest import has_changed
from holdfast._handler.journal.earlier_values import read_under
from holdfast._handler.journal.rules import LOSSLESS_RULES, VARIABLE_RULES
from holdfast._handler.runners.async_runner import AsyncRunner
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.open_calls import OpenCalls
from holdfast._handler.runners.runner import Outcome
from holdfast._handler.runners.thread_runner import ThreadRunner
from holdfast._handler.steps.model.issuer import StepIssuer
from holdfast._handler.steps.process.isolation import AttemptTurns
from holdfast._running import DESTINATION
from holdfast._values.mode import MODE
from holdfast.handler import HandlerType
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.values.schemas import WHOLE_CLASS

_SERVICE = HandlerType.SERVICE  # Looking up an enum member costs as much as a function call.


class Ready(Loaded):
    start: pb.StartMessage

    @property
    def is_new(self) -> bool:
        return True

    def prepare(self) -> bool:
        attempt = self.attempt
        if attempt.is_queued or attempt.out.sink.congested or not self.is_admitted():
            return False
        try:
            if attempt.turns is None or self._may_replay(attempt.turns):
                self._start_handler(self._build())
        except Exception as error:  # noqa: BLE001 - it is reported
            attempt.fail_unexpectedly(error)
        return attempt.phase.async_runner is not None

    def _may_replay(self, turns: AttemptTurns) -> bool:
        invocation, detached = self.attempt.invocation, self.attempt.environment.steps.detached
        if turns.is_suspect and detached.has_steps(invocation.id, invocation.created_ms):
            turns.acquit()  # This process has outlived the lost attempt.
        return turns.may_replay()

    def _build(self) -> Running:
        attempt, start = self.attempt, self.start
        definition, environment, opening = attempt.definition, attempt.environment, attempt.opening
        journal, invocation = attempt.journal, attempt.invocation
        newer_fields = opening.newer_fields
        added = lacked_here(text, environment.own_types) if (text := opening.added_fields) else ()
        if (lost := opening.lost_fields) or newer_fields or added:
            invocation.newer_fields = [
                each
                for each in (*added, *newer_fields, *lost)
                if not each.until_ms and (not each.is_retired or each.name.startswith(WHOLE_CLASS))
            ]
            journal.allow_lacked_fields(invocation.newer_fields)
            invocation.retired_fields = frozenset((each.type, each.name) for each in lost if each.is_retired)
        if opening.attempt != 1 and opening.awaited_signals and has_changed(definition, opening.awaited_by):
            journal.require_waits(opening.awaited_signals)
        if opening.awakeables:
            journal.number_awakeables_from(opening.awakeables)
        clock = HandlerClock(journal, environment.clock)
        calls = OpenCalls(journal, invocation)
        runner: AsyncRunner | ThreadRunner
        async_runner = thread_runner = None
        if definition.is_async:
            runner = async_runner = AsyncRunner(invocation, journal, clock, calls, attempt.must_yield, attempt.checks)
        else:
            runner = thread_runner = ThreadRunner(
                invocation,
                journal,
                calls,
                threads=environment.handler_threads,
                on_blocked=attempt.handler_blocked,
                must_yield=attempt.must_yield,
                function=definition.function,
                checks=attempt.checks,
            )
        steps = StepIssuer(invocation, opening, journal, runner, clock, environment.is_embedded)
        if environment.step_wrapper is not None:
            steps.wrap(environment.step_wrapper(invocation))
        if journal.commands_left:
            steps.was_reset = bool(opening.resets)
            steps.retried = (start.retry_count_since_last_stored_entry, start.duration_since_last_stored_entry)
        fetcher = None
        if definition.type is not _SERVICE and opening.HasField("state_fetching"):
            fetcher = StateFetcher(opening.state_fetching, is_writer=definition.type.writes_state)
        state = AttemptState(journal, environment.clock, (start, opening), fetcher)
        if attempt.inherited is not None:
            state.inherit(attempt.inherited)
        core = Core(
            definition, invocation, opening, environment, journal, runner, clock, calls, steps, state, newer_fields
        )
        return Running(attempt, self.warning_bytes, core, attempt.context_type(core), async_runner, thread_runner)

    def _start_handler(self, running: Running) -> None:
        attempt, core = self.attempt, running.core
        definition, invocation = core.definition, core.invocation
        attempt.phase, invocation.active_attempt = running, attempt
        decode = decode_arguments if core.conversion is None else core.conversion.decode_arguments
        arguments = read_under(core.journal.rules, decode, core)
        if isinstance(arguments, Outcome):
            running.finish(arguments)
            return
        args, kwargs = arguments
        function = definition.function
        args.insert(0, running.context)
        if definition.interceptors:
            core.steps.interception = Interception(definition, invocation, args[1:], kwargs)
            function, args, kwargs = core.steps.interception.handler(running.context), [], {}
        core.runner.start(function, args, kwargs, _context_variables(core))
        if not definition.is_async and core.environment.capacity is not None and attempt.phase.awaits_thread:
            core.environment.capacity.handler_waits(attempt)


def _context_variables(core: Core) -> Context:
    environment, invocation, rules = core.environment, core.invocation, core.journal.rules
    variables = environment.context.copy()
    if rules < LOSSLESS_RULES:
        variables.run(MODE.set, earlier_mode(rules))
    # A journal of earlier rules depends on whether its handler began without variables. Then no scope is shared.
    if sentry_scope.is_in_use() and (rules >= VARIABLE_RULES or {*environment.context} - {DESTINATION}):
        variables.run(sentry_scope.enter, invocation)
    if invocation.trace is not None:
        variables.run(invocation.trace.enter)
    return variables
