"""The phase in which the handler runs.

Whenever the handler blocks, its new commands are sent together, followed by its outcome if it has ended.
"""

# Fields replace the read-only properties of `Phase`.
# pyright: reportIncompatibleMethodOverride=false

from __future__ import annotations

from holdfast._handler.attempt.attempt import SuspensionRequest
from holdfast._handler.attempt.core import Core
from holdfast._handler.attempt.newer_fields import ValueMustWait
from holdfast._handler.attempt.offers import offer_of
from holdfast._handler.attempt.outgoing import END
from holdfast._handler.attempt.output import issue_output
from holdfast._handler.attempt.phases import suspension
from holdfast._handler.attempt.phases.earlier_steps import continue_earlier_steps
from holdfast._handler.attempt.phases.ending import end_after_steps
from holdfast._handler.attempt.phases.failing import Failing
from holdfast._handler.attempt.phases.loaded import Loaded
from holdfast._handler.attempt.received import store_readings_first
from holdfast._handler.attempt.state_fetching import StateFetcher
from holdfast._handler.attempt.unawaited_steps import describe_unawaited_steps, withdraw_new_steps
from holdfast._handler.capacity.capacity import Capacity
from holdfast._handler.journal.errors import CheckpointTaken, ReplayNeeded, StateNeeded
from holdfast._handler.journal.mistakes import MistakeFound
from holdfast._handler.runners.async_runner import AsyncRunner
from holdfast._handler.runners.runner import Outcome
from holdfast._handler.runners.thread_runner import ThreadRunner
from holdfast._handler.steps.attempt.attempt_steps import AttemptSteps
from holdfast._handler.steps.attempt.left_steps import LeftSteps
from holdfast._handler.steps.model.at_most_once import StartRefused, may_have_been_cut_off
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.model.wait_table import Event
from holdfast.context import Context
from holdfast.errors import UsageError
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame

FEW_TIMERS_MAX = 16
"""With more open timers, the idle ones are reported with the heartbeat, instead of whenever the handler blocks."""


class Running(Loaded):
    """Any call that sends or starts something may end the attempt, after which ``attempt.phase`` is another object."""

    core: Core
    context: Context
    async_runner: AsyncRunner | None
    _thread_runner: ThreadRunner | None  # One of the two is `Core.runner`.
    _deferred: tuple[tuple[int, int], ...] = ()  # permits and retries of steps that wait for a slot
    reported_replay: int = 0
    """The notifications that had been replayed at the last heartbeat."""

    @property
    def is_blocked(self) -> bool:
        return self.core.runner.is_blocked

    @property
    def awaits_thread(self) -> bool:
        return self._thread_runner is not None and self._thread_runner.awaits_thread

    @property
    def has_input(self) -> bool:
        return bool(self.core.journal.notifications or self._deferred or self.core.steps.new_steps)

    # ---------------------------------------------------------------- from the node

    def receive_answer(self, code: int, body: bytes) -> None:
        if code == MessageType.STATE_PAGE:
            if self.core.state.fetcher is not None:
                self.core.state.fetcher.receive(body)
        elif (steps := self.attempt.steps) is None:
            return
        elif code == MessageType.STEP_LIMIT:
            grant = ep.StepLimit.FromString(body)
            if grant.denial:
                self.attempt.fail(UsageError(grant.denial))
            elif steps.gate is not None and steps.gate.granted(grant):
                self._release_step(steps, code, grant.step)
        elif code == MessageType.STEP_REPORT:
            if self.attempt.suspension is not None:
                self.end_if_idle()  # Otherwise quick retries could put the suspension off for ever.
            if self.attempt.phase is self:
                self._release_step(steps, code, ep.StepReport.FromString(body).step)
        elif code == MessageType.STEP_START and steps.gate is not None:
            steps.gate.start_decided(ep.StepStart.FromString(body))
        elif code == MessageType.STEP_PROGRESS and steps.progress is not None:
            steps.progress.confirm(ep.StepProgress.FromString(body).step)
        elif code == MessageType.BARRIER and steps.barrier is not None:
            steps.barrier.answered()

    def _release_step(self, steps: AttemptSteps, code: int, step: int) -> None:
        """Start a step that has got its permit, or whose retry is due, once the attempt has its slot and thread."""
        capacity = self.core.environment.capacity
        lacks_slot = capacity is not None and capacity.slots is not None and self.attempt not in capacity.slots.holders
        if lacks_slot or (self._thread_runner is not None and self._thread_runner.is_aside):
            self._deferred += ((code, step),)
        elif code == MessageType.STEP_LIMIT:
            if steps.gate is not None:
                steps.gate.admitted(step)
        elif steps.retries is not None:
            steps.retries.release(step)

    def release_retry(self, step: int) -> None:
        self._release_step(self.attempt.create_steps(), MessageType.STEP_REPORT, step)
        self.core.environment.loop.call_soon(self.attempt.advance)

    def prepare(self) -> bool:
        """A handler in a thread is advanced here."""
        attempt, thread = self.attempt, self._thread_runner
        if attempt.out.sink.congested:
            return False
        if attempt.suspension is not None and suspension.is_held_for_pause(attempt, attempt.suspension):
            self.end_if_idle()
            return False
        if not self.is_admitted() or (thread is not None and thread.is_aside and self._stays_aside(thread)):
            return False
        try:
            if self._deferred:
                deferred, self._deferred, steps = self._deferred, (), attempt.create_steps()
                for code, step in deferred:
                    self._release_step(steps, code, step)
            if attempt.out.emitter is not None:
                attempt.out.emitter.flush()
            if attempt.steps is not None and (turns := attempt.steps.handler_turns) and self.core.journal.notifications:
                turns.begin()
            if thread is not None and attempt.phase is self:
                thread.advance()
        except Exception as error:  # noqa: BLE001 - it is reported
            attempt.fail_unexpectedly(error)
        return thread is None and attempt.phase is self

    def _stays_aside(self, thread: ThreadRunner) -> bool:
        """Ask for the handler's thread back if it has input. Return whether that input has to wait."""
        if not self.has_input:
            return False
        capacity = self.core.environment.capacity
        assert capacity is not None, "it has let the thread step aside"
        if not thread.awaits_thread and thread.come_back(self.attempt.advance):
            capacity.handler_waits(self.attempt)
        return thread.is_aside

    # ---------------------------------------------------------------- when the handler blocks

    def on_blocked(self) -> None:
        attempt, core = self.attempt, self.core
        journal, capacity = core.journal, core.environment.capacity
        if capacity is not None and capacity.is_watching:
            capacity.changed(attempt)
        try:
            if attempt.steps is not None and (turns := attempt.steps.handler_turns):
                turns.end()
            outcome = core.runner.outcome
            if core.epilogue is not None and outcome is not None and journal.failure is None:
                outcome = core.epilogue.advance(outcome)
            has_adopted = attempt.may_adopt and continue_earlier_steps(attempt, core, outcome)
            if attempt.out.emitter is not None:
                attempt.out.emitter.flush()
            if (journal.commands_left or journal.earlier_waits) and outcome is None:
                journal.check_all_issued(ends=False)
            if (after_replay := core.after_replay) is not None:
                core.after_replay = None
                after_replay()
            if core.state.fetcher is not None and not self._fetch_state(core.state.fetcher, outcome):
                return
            if journal.failure is not None:
                self._stop(journal.failure)
            elif outcome is not None:
                self.finish(outcome)
            else:
                self._begin_wait(has_adopted)
        except Exception as error:  # noqa: BLE001 - it is reported
            attempt.fail_unexpectedly(error)

    def _begin_wait(self, has_adopted: bool) -> None:
        """Send the commands of a handler that waits, and start its steps."""
        attempt, core = self.attempt, self.core
        journal, runner, issuer, out = core.journal, core.runner, core.steps, attempt.out
        if journal.readings is not None:
            store_readings_first(journal, issuer.new_steps)
        retries = None
        if attempt.steps is not None:
            # An epilogue, which runs once there is an outcome, lets steps end.
            if journal.cancellation.cleanup_from and runner.outcome is None:
                attempt.steps.stops.interrupt(journal.cancellation.cleanup_from, issuer.new_steps)
            retries = attempt.steps.retries
        left = None if journal.completions.left is None else self._follow_left_steps()
        if attempt.steps is not None and retries is not None:
            suspension.limit_delay(attempt.steps, attempt.suspension)
        steps: list[Step] = []
        cut_off: tuple[Step, ...] = ()
        if issuer.new_steps and not (retries is not None and retries.must_replay):
            if attempt.is_speculative:
                return  # No step starts before the calls ahead are durable; the confirmation leads here again.
            # A recorded step that the handler has abandoned since, by a timeout or cancellation, is not restarted.
            for step in issuer.new_steps:
                if not step.is_settled:
                    steps.append(step)
                elif may_have_been_cut_off(step, follows_crash=bool(attempt.opening.crashes)):
                    cut_off += (step,)
                else:
                    out.report_unbegun([step])
            issuer.new_steps = []
        if left is not None:
            steps = left.defer(steps, journal, core.clock)
        if steps:
            if journal.urgent or (has_adopted and journal.out):
                out.send_frames(journal.take_outgoing())
            elif journal.out:
                out.hold_commands()
            (attempt.steps or attempt.create_steps()).start(steps)
        elif journal.out:
            frames = journal.take_outgoing()
            if journal.signals is not None and attempt.suspension is None and not runner.should_suspend:
                frames += journal.signals.take_report(attempt.code_digest)  # One piece is read faster than two.
            out.send_frames(frames)
        if left is not None:
            left.fail_idle()
        for step in cut_off:  # The cancellation's own step has begun, and keeps the attempt from suspending.
            if attempt.steps is not None:
                attempt.steps.step_finished(step.with_outcome_of_earlier_execution(), None, StartRefused())
        if has_adopted and attempt.steps is not None and attempt.steps.adoption is not None:
            attempt.steps.adoption.resume()
        if attempt.suspension is not None or runner.should_suspend or retries is not None:
            attempt.phase.end_if_idle()
        if journal.signals is not None and (report := journal.signals.take_report(attempt.code_digest)):
            out.send_awaited(report, has_names=bool(journal.signals.awaited_ids()[1]))
        if 0 < len(journal.completions.timers) <= FEW_TIMERS_MAX and (
            report := journal.completions.report_idle_timers()
        ):
            out.send_notice(report)
        if self._thread_runner is not None and attempt.phase is self:
            self._offer_thread(self._thread_runner, core.environment.capacity)

    def _follow_left_steps(self) -> LeftSteps:
        core, left = self.core, self.attempt.create_steps().create_left()
        if (numbers := core.journal.completions.take_left()) and core.runner.outcome is None:
            left.add(numbers, core.steps.new_steps)
        left.hold_back(core.steps.new_steps, core.clock)
        return left

    def _offer_thread(self, runner: ThreadRunner, capacity: Capacity | None) -> None:
        attempt = self.attempt
        if capacity is None or not capacity.is_watching or attempt.gate is None or not attempt.gate.permits.unanswered:
            return
        if not (attempt.is_delayed(Event.SLOT_RELEASE) or runner.is_aside or self.has_input):
            capacity.handler_awaits_permits(attempt, runner.step_aside)

    def _fetch_state(self, fetcher: StateFetcher, outcome: Outcome | None) -> bool:
        """Ask for the state that the handler lacks; see `state_fetching`. Return False if its commands must not be
        sent, because the attempt is handed back instead, now or when the node's answer leads here again."""
        attempt, journal = self.attempt, self.core.journal
        is_stopped, waits = isinstance(journal.failure, StateNeeded), outcome is None and journal.failure is None
        # Only a cancellation lets a handler with a selection go on beside a step. Its reads are then lazy.
        if is_stopped or (fetcher.is_selection and not attempt.has_open_steps):
            needs_all = is_stopped or (waits and not fetcher.has_missed and self._rules_out_restart(fetcher))
            if needs_all or fetcher.has_missed:
                if not attempt.is_speculative and (attempt.steps is None or attempt.steps.passes_barrier()):
                    journal.take_outgoing()
                    if attempt.invocation.logged and not attempt.has_sent:
                        attempt.invocation.take_lines()
                    attempt.end(fetcher.restart(needs_all=needs_all))
                return False
        if (request := fetcher.request()) and waits and not attempt.opening.request_response:
            attempt.out.send_notice(request)
        return True

    def _rules_out_restart(self, fetcher: StateFetcher) -> bool:
        """Return whether a miss after the handler's present wait could not be repaired by starting again."""
        core = self.core
        if not fetcher.is_writer and core.state.loaded is not None:
            return True
        steps = core.steps.new_steps
        return any(not (step.is_settled or core.journal.awaits_only(step.completion_id)) for step in steps)

    # ---------------------------------------------------------------- from the steps

    def offer(self, proposal: bytes) -> bytes | None:
        """The node would decline the output of an attempt that is to suspend, or whose step has been retried."""
        attempt = self.attempt
        if attempt.suspension is not None or attempt.steps is None or attempt.steps.retries is not None:
            return None
        return offer_of(self.core, proposal, attempt.invocation.payloads)

    def end_if_idle(self) -> None:
        attempt, runner = self.attempt, self.core.runner
        steps, request = attempt.steps, attempt.suspension
        if steps is not None and (steps.retries is not None or (request is not None and request.event is not None)):
            suspension.limit_delay(steps, request)
        if request is not None or runner.should_suspend:
            suspension.suspend_if_idle(attempt, runner)
        elif steps is not None and steps.retries is not None and steps.retries.may_replay:
            # Nobody is waiting for this attempt to end, so its results and failures become durable first.
            is_durable = not steps.delay(Event.HAND_BACK) and steps.passes_barrier()
            if is_durable:
                suspension.suspend_if_idle(attempt, runner)

    # ---------------------------------------------------------------- when the handler has ended

    def finish(self, outcome: Outcome) -> None:
        attempt, core = self.attempt, self.core
        journal = core.journal
        if core.steps.new_steps and outcome.error is None and (problem := describe_unawaited_steps(core)):
            if not journal.cancellation.is_pending:
                self._stop(journal.stop_with(MistakeFound(problem)))
                return
            outcome = Outcome(error=UsageError(problem))  # This ends the invocation as cancelled.
        failure = issue_output(core, outcome)
        if isinstance(failure, BaseException):
            journal.retract()
            self._stop(failure)
            return
        if core.environment.telemetry is not None:
            core.environment.telemetry.end(core.invocation, failure)
        for function in core.at_end:
            function()
        if (outcome.error is not None or journal.cancellation.delivered) and attempt.phase is self:
            end_after_steps(attempt, core, self.context, outcome.error)
        else:
            attempt.end(END)

    def _stop(self, failure: BaseException) -> None:
        attempt = self.attempt
        if isinstance(failure, CheckpointTaken):
            attempt.end(encode_frame(MessageType.CHECKPOINT, failure.checkpoint.SerializeToString()))
        elif isinstance(failure, MistakeFound):
            withdraw_new_steps(self.core)
            attempt.fail(failure.as_usage_error())
        elif isinstance(failure, ValueMustWait):
            attempt.fail(failure.error)
        elif not isinstance(failure, ReplayNeeded):
            attempt.fail(failure)
        elif attempt.steps is None or not attempt.steps.executing:
            suspension.suspend(attempt)
        else:  # The running steps finish first, and the failures of the others are stored.
            attempt.suspension = SuspensionRequest(attempt.environment.monotonic_ms(), Event.REPLAY)
            attempt.out.send_commands()
            if attempt.steps.adoption is not None:
                attempt.steps.adoption.resume()
            attempt.phase.end_if_idle()

    def await_steps(self, failure: pb.ErrorMessage) -> None:
        attempt = self.attempt
        attempt.phase = Failing(attempt, attempt.create_steps(), failure=failure)
        attempt.out.send_commands()
        self.core.close()
