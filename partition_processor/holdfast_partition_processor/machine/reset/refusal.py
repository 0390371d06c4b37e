"""Refuses a reset that has doubts: says why, which steps would run again, and what to do instead of forcing it.

Another start is offered only after it has been planned too. Jobs and the failures of callees store these texts, so a
change to their wording needs a new format.
"""

from __future__ import annotations

from collections.abc import Sequence

from holdfast_partition_processor.machine.reset.plan import Planner, ResetPlan, ResetRefused
from holdfast_partition_processor.machine.reset.recorded_run import Entry, listed
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.release import FAILURE_CAUSES_FORMAT
from holdfast_proto.names.identifiers import encode_invocation_id

_STEPS_SHOWN_MAX = 10
_ADVICE_ON_UNDONE_WORK = (
    "If that has undone a step with a ctx.uuid(), ask for a reset from that step without force, which says what to "
    "check there, and force it only if a dry run reports new references; in any other case of undone work, start a new "
    "run"
)


def check_plan(planner: Planner, plan: ResetPlan, force: bool, caveats: Sequence[str] = (), offer: str = "") -> None:
    """Raise ResetRefused if there are doubts that the operator has not overruled.

    ``offer`` replaces the command that is offered instead, and ``caveats`` follow it. `apply` passes neither."""
    if force or not plan.doubts:
        return
    problem = f"a reset from entry {plan.cut} may be unsafe: {'; and '.join(plan.doubts)}"
    advice = [_ADVICE_ON_UNDONE_WORK] if plan.may_keep_undone_work and not planner.with_caller else []
    if planner.log_format < FAILURE_CAUSES_FORMAT:
        sentences = [problem, *advice, f"{'Otherwise check' if advice else 'Check'} that, and then pass force"]
    else:
        last = f"To reset it anyway, check that the risk is not real, and add `{planner.notation.flag('force')}`"
        if planner.with_caller:
            last += " to a reset of the callee; then reset the caller again"
        offer = offer or _safe_command(planner, plan)
        sentences = [problem, f"This reset would {_repetition(plan)}", offer, *caveats, *advice, last]
    raise ResetRefused(Outcome.CONFLICT, ". ".join(sentences))


def _repetition(plan: ResetPlan) -> str:
    steps = plan.repeated_work
    if not steps:
        return "run no step again"
    condition = " if the handler reaches them" if len(steps) > 1 else ""
    return f"run {listed(steps, _STEPS_SHOWN_MAX)} again{condition}"


def _safe_command(planner: Planner, refused: ResetPlan) -> str:
    run, cause, notation = planner.run, planner.cause, planner.notation
    invocation = encode_invocation_id(run.row.id)
    default = _other_plan(planner, refused, "")
    for other, entry in ((default, None), (_other_plan(planner, refused, "1"), 1)):
        if other is not None and not other.doubts and (other.renews or not _finished(other)):
            return f"Use `{notation.reset(invocation, entry)}` instead, which is safe and would {_repetition(other)}"
    if default is not None and _finished(refused) and not _finished(default):
        return f"To keep the finished steps, use `{notation.reset(invocation)}`, which says what is left to check"
    # With the whole journal, a handler that has let a failure through would only fail again.
    may_have_recovered = run.row.output_index and run.row.failure is not None and not cause.is_certain
    has_gone_on = _finished(refused) or (cause.entry is not None and run.received_after(cause.entry))
    if may_have_recovered and has_gone_on and _other_plan(planner, refused, str(run.end)) is not None:
        return (
            "If the fault was in the handler's own code, keep all results, including failures, with "
            f"`{notation.reset(invocation, run.end)}`"
        )
    if run.row.has_failed_its_caller and not planner.with_caller:
        return f"Reset its caller instead, with `{notation.reset(encode_invocation_id(run.row.by_id))}`"
    describe = f"holdfast invocations describe {invocation}"
    return f"First see what it has done with `{describe}`; `{notation.start()}` sets another start"


def _other_plan(planner: Planner, refused: ResetPlan, from_step: str) -> ResetPlan | None:
    """Return the plan from that step, unless it is impossible or starts where the refused plan does."""
    try:
        other = planner.plan(from_step)
    except ResetRefused:
        return None
    return None if other.cut == refused.cut else other


def _finished(plan: ResetPlan) -> list[Entry]:
    return [each for each in plan.repeated_work if plan.run.has_succeeded(each)]
