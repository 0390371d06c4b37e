"""Shows the node that a long step or replay is making progress, so that it does not time the attempt out."""

from __future__ import annotations

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.phases.ending import Ending
from holdfast._handler.attempt.phases.running import FEW_TIMERS_MAX, Running
from holdfast._handler.attempt.phases.winding_down import WindingDown
from holdfast._handler.steps.attempt.attempt_steps import AttemptSteps
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.reports.waits import StepWaits
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.protocol_pb2 import StepWait

EXECUTING = encode_frame(MessageType.AWAITING_ON, pb.AwaitingOnMessage(executing_side_effects=True).SerializeToString())


def send_heartbeat(attempt: Attempt) -> None:
    """Call this every second from the event loop. A blocked process then sends no heartbeats."""
    out, journal, phase, capacity = attempt.out, attempt.journal, attempt.phase, attempt.environment.capacity
    if attempt.invocation.logged:
        out.send_frames([])
    if (
        len(journal.completions.timers) > FEW_TIMERS_MAX
        and phase.is_blocked
        and (report := journal.completions.report_idle_timers())
    ):
        out.send_notice(report)
    if type(phase) is Running and journal.known_left and journal.delivered > phase.reported_replay:
        phase.reported_replay = journal.delivered
        out.send_notice([EXECUTING])
    if capacity is not None and capacity.is_watching and capacity.is_waiting(attempt):
        out.send_notice([EXECUTING])  # It waits for capacity, and was not handed back.
    if attempt.steps is not None:
        _report_steps(attempt, attempt.steps)
    elif attempt.turns is not None and attempt.turns.is_waiting:
        out.send_notice([EXECUTING])


def _report_steps(attempt: Attempt, steps: AttemptSteps) -> None:
    steps.release_recorded()
    if not (steps.executing or type(attempt.phase) is Ending or (steps.waits is not None and steps.waits.has_reported)):
        return
    waits, stuck = _step_waits(attempt, steps), attempt.environment.steps.stuck
    has_progress, attempt.invocation.has_progress = attempt.invocation.has_progress, False
    has_progress = has_progress or any(map(_is_within_heartbeat_timeout, steps.executing))
    if stuck or has_progress or waits:
        message = pb.AwaitingOnMessage(
            executing_side_effects=True, note=stuck, has_progress=has_progress, step_waits=waits
        )
        attempt.out.send_notice([encode_frame(MessageType.AWAITING_ON, message.SerializeToString())])
    else:
        attempt.out.send_notice([EXECUTING])


def _is_within_heartbeat_timeout(step: Step) -> bool:
    return step.policy.heartbeat_seconds is not None and step.has_begun and not step.has_timed_out


def _step_waits(attempt: Attempt, steps: AttemptSteps) -> list[pb.StepWait]:
    environment, core, cancellation = attempt.environment, attempt.phase.core, attempt.journal.cancellation
    gate, sagas = cancellation.gate, () if core is None else core.steps.saga_waits
    is_postponed = gate is not None and bool(gate.postponed)
    held = {} if steps.retries is None else steps.retries.held
    has_left_tasks = cancellation.stop is None and cancellation.cleanup_from > 0 and type(attempt.phase) is Running
    stop = StepWait.ENDING if has_left_tasks or type(attempt.phase) is Ending else StepWait.STOPPING
    is_stopping = cancellation.cleanup_from > 0 or isinstance(attempt.phase, WindingDown)
    is_stopping = is_stopping or any(step.delays_error for step in steps.executing)
    has_threads = attempt.invocation.id in environment.steps.abandoned
    if not (steps.waits or sagas or is_postponed or held or is_stopping or has_threads):
        return []
    steps.waits = steps.waits or StepWaits()
    awaited = {number for ended, numbers in sagas if not ended.done() for number in numbers}
    if stop == StepWait.STOPPING:  # A saga goes on waiting for its steps when the cancellation no longer does.
        awaited.update(step.completion_id for step in steps.executing if step.is_stopping and steps.is_of_saga(step))
    threads = environment.steps.abandoned.step_names(attempt.invocation.id)
    return steps.waits.report(
        steps.executing,
        held,
        threads,
        awaited,
        stop=stop,
        is_cancel_postponed=is_postponed,
        now_ms=environment.monotonic_ms(),
    )
