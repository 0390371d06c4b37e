"""Decides where a reset cuts the journal, and whether that is safe. It changes nothing.

A reset that is certain to be wrong is refused: one that keeps work which a saga has undone. One that is not known to be
safe has *doubts*, which only an operator can resolve, with ``force``. `cause` tells what has ended the run,
`aftermath` what may have been undone, and `refusal` explains the doubts.

Work that is run again keeps its references, so that a provider recognizes what it has done already. If that work was
undone, the provider must not recognize it, and the reset *renews* the references.

The leader plans in order to answer, and `apply` plans again. So a change to a decision needs a new format.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.ending import failure_handler, standing_work
from holdfast_partition_processor.machine.journal import large_reads, list_reads
from holdfast_partition_processor.machine.journal.marks import Mark
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.machine.journal.validation import attached_id_if_valid
from holdfast_partition_processor.machine.limits import recorded_holds
from holdfast_partition_processor.machine.reset import (
    earlier_runs,
    expired_keys,
    gathered_work,
    kept_updates,
    stale_messages,
    unknown_outcomes,
)
from holdfast_partition_processor.machine.reset.aftermath import Aftermath
from holdfast_partition_processor.machine.reset.cause import RETRIED, find_cause
from holdfast_partition_processor.machine.reset.recorded_run import NO_RESULT, Entry, RecordedRun, listed
from holdfast_partition_processor.machine.reset.state import StatePlan, plan_state
from holdfast_partition_processor.machine.retention import kept_state, late_results, unconsumed
from holdfast_partition_processor.machine.stand_ins import rows as stand_in_rows
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.release import (
    FAILURE_CAUSES_FORMAT,
    KEPT_CANCELLATIONS_FORMAT,
    KEPT_FAILURES_FORMAT,
    LAST_WORDS_FORMAT,
    LONG_RUNS_FORMAT,
    MARKED_STEPS_FORMAT,
    STANDING_WORK_FORMAT,
)
from holdfast_partition_processor.model.command import HandlerType
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.endings import StandingWork, reasons_for
from holdfast_proto.journal.framing import HEADER_BYTES
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import CALLS
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from holdfast_proto.notation.remedy import Notation

RESETS_MAX = 100
"""The most resets of one invocation, since its row and each of its attempts carry them all."""
_NAMES_SHOWN_MAX = 20
_UNDO = Mark(pb.IssuedAt(undo=pb.Undo()))


class ResetRefused(Exception):
    """A reset is not possible. The fields are those of a `Reply`."""

    def __init__(self, outcome: Outcome, detail: str = "") -> None:
        super().__init__(detail)
        self.outcome = outcome
        self.detail = detail


class TooLongBeforeUpgrade(ResetRefused):
    """The reset is possible once the upgrade is finished."""


class _CutTooLate(ResetRefused):
    """The entry ``start`` can't be kept, even with force."""

    def __init__(self, detail: str, start: int) -> None:
        super().__init__(Outcome.CONFLICT, detail)
        self.start = start


@dataclass(frozen=True)
class ResetPlan:
    run: RecordedRun
    cut: int
    """The index of the first entry that is not kept."""
    reopened: frozenset[Entry]
    """The kept commands that get a new result, or their first."""
    renews: bool
    state: StatePlan
    doubts: tuple[str, ...]
    may_keep_undone_work: bool = False
    """Whether work may have been undone outside a saga, while the references stay the same."""
    standing_steps: tuple[int, ...] = ()
    """As in `ResetPoint`."""
    cancellations: frozenset[Entry] = frozenset()
    """The cancel signals that the new run gets wherever the cut is."""

    @property
    def has_new_references(self) -> bool:
        """Whether the new run is known to get them."""
        return self.renews and _can_renew(self.run, self.cut)

    @property
    def kept_steps(self) -> list[Entry]:
        repeated = set(self.repeated_steps)
        return [each for each in self.run.steps if each not in repeated]

    @property
    def repeated_steps(self) -> list[Entry]:
        return _repeated(self.run, self.cut, self.reopened)

    @property
    def repeated_work(self) -> list[Entry]:
        return _repeated_work(self.run, self.cut, self.reopened)

    @property
    def done_through(self) -> int:
        """As in `Reset`."""
        results = ((each, self.run.result_of(each)) for each in self.run.steps if each.index >= self.cut)
        return max((each.number for each, result in results if result is None or not result.is_failure), default=0)

    def needed_callees(self, storage: t.TableReader) -> dict[Entry, bytes]:
        """Return the invocations that the new run must find, by command. They may be in other partitions."""
        run, late = self.run, late_results.read(storage, t.sortable_id(self.run.row.id))
        needed: dict[Entry, bytes] = {}
        for each in run.with_code(M.ATTACH_INVOCATION, *CALLS):
            is_open = each in self.reopened and completion_key(each.result_id) not in late
            if each.code == M.ATTACH_INVOCATION and is_open and not run.found_nothing(each):
                if (attached := attached_id_if_valid(each.message, run.row.target.namespace)) is not None:
                    needed[each] = attached
            elif each.code in CALLS and not run.was_refused(each):
                is_repeated = each.index >= self.cut and not self.renews and run.finds_callee_again(each)
                if is_open or is_repeated:
                    needed[each] = decode_invocation_id(run.callee_of(each))
        return needed

    def with_gone_callees(self, commands: Sequence[Entry]) -> ResetPlan:
        """Add the doubts about those of `needed_callees` that their partitions no longer have."""
        doubts = list(self.doubts)
        if kept := [each for each in commands if each.index < self.cut]:
            doubts.append(
                f"the callee of {listed(kept)} is no longer retained, so its outcome is unknown, and the new run would "
                "pause there; a reset from the entry that started it calls it again"
            )
        if dropped := [each for each in commands if each.index >= self.cut]:
            doubts.append(f"the callee of {listed(dropped)} is no longer retained, so its work may be done twice")
        return replace(self, doubts=tuple(doubts))


class Planner:
    """Plans resets of one invocation. ``with_caller`` is true for `ResetCallee`. Raises ResetRefused."""

    def __init__(
        self,
        storage: t.TableReader,
        row: Invocation,
        now_ms: int,
        with_caller: bool = False,
        notation: Notation = Notation.COMMANDS,
    ) -> None:
        self.log_format = storage.get(t.META, b"", t.FORMAT) or 0
        _check_row(storage, row, self.log_format)
        self.storage = kept_state.as_restored(storage, row)
        _check_failure_handler_has_ended(self.storage, row)
        self.now_ms, self.with_caller, self.notation = now_ms, with_caller, notation
        self.run = _read_run(self.storage, row)
        has_blocks = self.run.with_code(M.ACQUIRE_PERMIT)
        self.blocks = recorded_holds.spans(storage, t.sortable_id(row.id)) if has_blocks else []
        self.cause = find_cause(self.run, self.log_format)

    def block_at(self, cut: int) -> recorded_holds.Span | None:
        """Return the first block of a hold of which this cut would keep a part."""
        return next((each for each in self.blocks if each.start < cut <= each.end), None)

    def plan(self, from_step: str) -> ResetPlan:
        """``from_step`` is as in `ResetInvocation`. Raises ResetRefused."""
        try:
            return _plan(self, from_step)
        except _CutTooLate as refused:
            if self.log_format < FAILURE_CAUSES_FORMAT:
                raise
            run, start = self.run, refused.start
            steps = listed(_repeated_work(run, start, frozenset(_reopened(run, start, None)))) or "no step"
            command = self.notation.reset(encode_invocation_id(run.row.id), start, dry_run=True)
            advice = f"That would run {steps} again. Check it with `{command}`"
            raise ResetRefused(refused.outcome, f"{refused.detail}. {advice}") from None


def _plan(planner: Planner, from_step: str) -> ResetPlan:
    storage, run, row = planner.storage, planner.run, planner.run.row
    now_ms, log_format, cause = planner.now_ms, planner.log_format, planner.cause
    cut, chosen = _chosen_cut(run, from_step, log_format) if from_step else (_default_cut(planner), None)
    if (held := planner.block_at(cut)) is not None:
        what = f"entry {held.start} took a permit of the limit {held.limit}, which a new run does not have"
        raise _CutTooLate(f"{what}; reset it from that entry or an earlier one", held.start)
    _check_keeps_nothing_undone(run, cut)
    _check_values_are_stored(storage, row, cut)
    reopened = frozenset(_reopened(run, cut, chosen))
    repeated = _repeated(run, cut, reopened)
    aftermath = Aftermath(run, cut, bool(from_step), log_format=log_format, caught=cause.caught)
    renews = aftermath.renews
    _check_references_are_renewed(run, cut, aftermath, chosen)
    state = plan_state(storage, run, cut, now_ms)
    doubts = [*_aftermath_doubts(run, cut, aftermath), *_at_most_once_doubts(storage, run, repeated, log_format)]
    stays_cancelled = row.status is Status.PAUSED and log_format >= KEPT_CANCELLATIONS_FORMAT
    cancellations = run.requested_cancellations if stays_cancelled else frozenset()
    if log_format >= LAST_WORDS_FORMAT:
        uncovered = [each for each in _repeated_work(run, cut, reopened) if not aftermath.has_undone(each)]
        doubts += unknown_outcomes.doubts(storage, run, cut, uncovered, bool(cancellations) or cut > run.reaction)
    doubts += state.doubts
    doubts += _update_doubts(run, cut, renews, log_format)
    doubts += _call_doubts(run, cut, aftermath, now_ms)
    if not renews and log_format >= KEPT_FAILURES_FORMAT:
        doubts += expired_keys.doubts(storage, run, cut, now_ms)
    if renews:
        doubts += _forgotten_work_doubts(row, run.commands_before(aftermath.start))
        doubts += stale_messages.doubts(storage, run, cut)
    elif not from_step and (done := [each for each in aftermath.repeated if run.has_succeeded(each)]):
        doubts.append(
            f"{listed(done)} would run again with the same references, because its permit must be taken again"
        )
    else:
        doubts += _dropped_reference_doubts(run, cut, aftermath)
    if row.has_failed_its_caller and not planner.with_caller:
        caller = encode_invocation_id(row.by_id)
        doubts.append(f"its caller {caller} has got its failure, and may have undone work; a reset of that resets both")
    doubts += gathered_work.doubts(row)
    if log_format >= STANDING_WORK_FORMAT:
        doubts += _standing_work_doubts(run, cut, aftermath)
    if row.status is Status.COMPLETED and row.failure is None:
        doubts.append("it has succeeded")
    may_be_undone = bool(aftermath.cleanup) or aftermath.failure_handler is not None
    return ResetPlan(
        run,
        cut,
        reopened,
        renews=renews,
        state=state,
        doubts=tuple(doubts),
        may_keep_undone_work=may_be_undone and not renews,
        standing_steps=run.keys_of(aftermath.standing),
        cancellations=cancellations,
    )


def _read_run(storage: t.TableReader, row: Invocation) -> RecordedRun:
    """Raises ResetRefused."""
    try:
        return RecordedRun(storage, row)
    except DecodeError as error:
        raise ResetRefused(Outcome.INVALID, f"its journal can't be decoded: {error}") from None


def _check_failure_handler_has_ended(storage: t.TableReader, row: Invocation) -> None:
    """Raise ResetRefused if the failure handler could still read the state of the new run, and undo its work."""
    handler = None if row.flow is None or row.failure is None else row.flow.on_failure
    if handler is None:
        return
    report = storage.get(t.INVOCATIONS, b"", t.sortable_id(failure_handler.callee_id(row, handler)))
    if report is not None and report.status is not Status.COMPLETED:
        what = f"its failure handler {handler.handler} ({encode_invocation_id(report.id)}) has not ended"
        raise ResetRefused(Outcome.CONFLICT, f"{what}, and could undo the work of the new run; wait for it, or kill it")


def _check_row(storage: t.TableReader, row: Invocation, log_format: int) -> None:
    if row.unconsumed is not None:
        raise ResetRefused(Outcome.CONFLICT, unconsumed.NOT_RUNNABLE)
    if row.is_key_reused:
        raise ResetRefused(Outcome.CONFLICT, earlier_runs.key_reused(row))
    if row.earlier_run_of:
        raise ResetRefused(Outcome.SUPERSEDED, encode_invocation_id(row.earlier_run_of))
    if row.target.type is HandlerType.WORKFLOW_UPDATE:
        raise ResetRefused(Outcome.CONFLICT, "it is an update, which has no steps of its own; send it again")
    if row.status not in (Status.COMPLETED, Status.PAUSED):
        raise ResetRefused(Outcome.UNDER_WAY if row.has_started else Outcome.NOT_STARTED)
    if problem := gathered_work.refusal(row) or stand_in_rows.rerun_refusal(row):
        raise ResetRefused(Outcome.CONFLICT, problem)
    if row.journal_purged:
        raise ResetRefused(Outcome.GONE)
    if row.object_purged and not kept_state.exists(storage, row):
        problem = "its state and promises were deleted when its workflow_retention ended; start a new run of its key"
        raise ResetRefused(Outcome.CONFLICT, problem)
    if earlier_runs.is_too_long(row, log_format):
        limit = earlier_runs.FORMER_ENTRIES_MAX
        problem = f"its journal has {row.journal_length:,} entries, the limit for a reset is {limit:,}"
        raise TooLongBeforeUpgrade(Outcome.CONFLICT, problem)
    if len(row.resets) >= RESETS_MAX:
        raise ResetRefused(Outcome.CONFLICT, f"it has been reset {RESETS_MAX} times, which is the limit")


# ------------------------------------------------------------ where to cut


def _chosen_cut(run: RecordedRun, from_step: str, log_format: int) -> tuple[int, Entry | None]:
    """Return the cut, and the step if it was given by name."""
    if from_step.isascii() and from_step.isdigit() and len(from_step) < 12:
        if int(from_step) > run.end:
            raise ResetRefused(Outcome.INVALID, f"there is no entry {from_step}; choose one from 1 to {run.end}")
        return max(int(from_step), 1), None
    named = [each for each in run.commands if each.name == from_step]
    named = named or [each for each in run.steps if each.code in CALLS and each.message.handler_name == from_step]
    if not named:
        since = " since its last checkpoint" if run.row.checkpoints else ""
        steps = listed(run.steps, _NAMES_SHOWN_MAX) or "none"
        raise ResetRefused(Outcome.INVALID, f"it has no step {from_step[:80]!r}; its steps{since} are: {steps}")
    if len(named) > 1:
        problem = f"{len(named):,} steps have that name: {listed(named, _NAMES_SHOWN_MAX)}; give the entry's number"
        raise ResetRefused(Outcome.INVALID, problem)
    step = named[0]
    if step.code == M.RUN:
        aftermath = Aftermath(run, step.index, is_chosen=True, log_format=log_format)
        return _cut_for_step(run, step, keeps_reference=not aftermath.renews and step not in aftermath.cleanup), step
    if (
        step.code == M.CALL and not run.has_succeeded(step) and not run.was_refused(step)
    ):  # Its callee goes on, and keeps what it has done.
        result = run.result_of(step)
        return (run.end if result is None else min(result.index, run.end)), step
    return step.index, step


def _cut_for_step(run: RecordedRun, step: Entry, keeps_reference: bool = True) -> int:
    """Cut at a step's command, so that the code may change it. If others began while it ran, keep them all.

    A command whose reference must stay the same is kept too, so that the replay checks that."""
    result = run.result_of(step)
    ended = run.end if result is None else min(result.index, run.end)
    if step in run.undos:  # Without its command, changed code might go on as if nothing had been undone.
        return step.index if run.has_succeeded(step) else ended
    is_kept = run.commands_before(ended) != step.number or (step.has_reference and keeps_reference)
    return ended if is_kept else step.index


def _default_cut(planner: Planner) -> int:
    """Return the cut that repeats as little as possible: what failed, and what was undone because of that.

    A block that holds a permit is entered again."""
    run, cause = planner.run, planner.cause
    entry = cause.entry
    if entry is None:
        cut = run.end if cause.undo is None else run.start_of_undone(cause.undo)
        last = run.commands[: run.commands_before(cut)][-1:]
        if last and run.is_save(last[0]):  # Corrected code goes on with the graph there.
            cut = last[0].index
    elif entry.code == M.RUN_COMPLETION:
        cut = _cut_for_step(run, run.command_of[entry.message.completion_id])
    elif entry.code == M.CALL_COMPLETION and run.was_refused(call := run.command_of[entry.message.completion_id]):
        cut = call.index
    else:
        cut = run.reaction if entry is run.cancellation else min(entry.index, run.end)
    # A cut within a span moves to its start, which may lie within the next span.
    spans = [(each.end, each.start) for each in planner.blocks]
    spans += [(first, run.start_of_undone(each)) for each, first in run.first_undos.items()]
    for end, start in sorted(spans, reverse=True):
        if start < cut <= end:
            cut = start
    return cut


def _repeated(run: RecordedRun, cut: int, reopened: frozenset[Entry]) -> list[Entry]:
    """Return the steps that run again. A kept event has been published, even if its receipt is missing."""
    return [each for each in run.steps if each.index >= cut or (each in reopened and each.code != M.PUBLISH_EVENT)]


def _repeated_work(run: RecordedRun, cut: int, reopened: frozenset[Entry]) -> list[Entry]:
    """Like `_repeated`, without the undos that run only if their saga fails again."""
    dropped = set(run.undos_dropped_at(cut))
    return [each for each in _repeated(run, cut, reopened) if each not in dropped]


def _reopened(run: RecordedRun, cut: int, chosen: Entry | None) -> Iterator[Entry]:
    cancelled = run.cancelled_callees(cut)
    for command in run.commands[: run.commands_before(cut)]:
        if (result := run.result_of(command)) is None:
            if command.result_id != NO_RESULT:
                yield command
        elif result.index >= cut and (result.is_failure or command is chosen) and command.code in RETRIED:
            is_cancelled = command.code == M.CALL and run.callee_of(command) in cancelled
            if not is_cancelled:
                yield command


# ------------------------------------------------------------ refusals and doubts


def _check_keeps_nothing_undone(run: RecordedRun, cut: int) -> None:
    """Raise ResetRefused if the entries before ``cut`` claim work, or hold a reference, that a saga has undone."""
    undos = run.undos_dropped_at(cut)
    start = min(map(run.start_of_undone, undos), default=cut)
    if start < cut:
        kept = [each for each in run.steps if start <= each.index < cut]
        what = f"{listed(kept)} would be kept" if kept else "the reference that it used would be kept"
        advice = f"run it again from entry {start} or earlier"
        raise _CutTooLate(f"a saga was undone by {listed(undos)}, but {what}; {advice}", start)


def _check_references_are_renewed(run: RecordedRun, cut: int, aftermath: Aftermath, chosen: Entry | None) -> None:
    """Raise ResetRefused if a step that may have been undone would keep its reference, which was drawn earlier."""
    # The undos of a saga tell which references of its block must be renewed.
    end = min((run.index_after(each.issued_at.undo.block_after) for each in aftermath.undos), default=run.end)
    steps = [each for each in aftermath.repeated if aftermath.renews and each.index < end]
    if chosen is not None and chosen.number in aftermath.shared:  # Its command is kept if others ran beside it.
        steps.append(chosen)
    for step in steps:
        if step.issued_at.HasField("drawn_after") and (start := run.index_after(step.issued_at.drawn_after)) < cut:
            problem = f"{step} may have been undone, but would keep its ctx.uuid(), which was drawn earlier"
            raise _CutTooLate(f"{problem}; reset it from entry {start} or earlier", start)


def check_restart(storage: t.TableReader, row: Invocation, keep_through: int) -> None:
    """Raise ResetRefused if a restart of a completed invocation would keep what a saga has undone."""
    frames = storage.scan(t.JOURNAL, t.sortable_id(row.id), t.number_key(min(keep_through + 1, row.journal_length)))
    if any(_UNDO.read(frame.raw[HEADER_BYTES:]) is not None for _, frame in frames):
        _check_keeps_nothing_undone(_read_run(storage, row), keep_through + 1)


def _check_values_are_stored(storage: t.TableReader, row: Invocation, cut: int) -> None:
    if row.status is not Status.COMPLETED or cut == 1:
        return
    if (index := large_reads.first_dropped(storage, row)) is not None and index < cut:
        what = "a large state value, which is not retained after the invocation completes"
    elif row.list_bytes and (index := list_reads.first_deleted(storage, row, cut - 1)) is not None:
        what = "items that have been removed from their list since"
    else:
        return
    raise _CutTooLate(f"entry {index} read {what}; reset it from that entry or an earlier one", index)


def _aftermath_doubts(run: RecordedRun, cut: int, aftermath: Aftermath) -> Iterator[str]:
    undos, handler = aftermath.undos, aftermath.failure_handler
    may_be_undone = aftermath.cleanup or handler is not None
    earlier = list(filter(run.has_succeeded, run.steps_between(0, aftermath.start))) if may_be_undone else []
    at_risk = listed(earlier) or "work that was done elsewhere, such as a payment"
    if aftermath.cleanup:
        yield f"it went on to run {listed(aftermath.cleanup)}, which may have undone {at_risk}"
    if handler is not None:
        report = encode_invocation_id(failure_handler.callee_id(run.row, handler))
        yield f"its failure handler {handler.handler} ({report}) may have undone {at_risk}"
    if (aftermath.cleanup or handler is not None) and aftermath.renews and not _can_renew(run, cut):
        yield (
            "its SDK may keep each ctx.uuid() after all, so that a provider takes the repeated work for a duplicate of "
            "what was undone; only a reset from entry 1 renews them with any SDK"
        )
    if unfinished := run.unfinished(undos):
        yield f"the undoing of a saga has not finished at {listed(unfinished)}, so its work may be done twice"
    if unknown := aftermath.undos_without_reference:
        yield (
            f"{listed(unknown)} shares no ctx.uuid() with a step or call, so a provider may take the repeated work for "
            "a duplicate of what was undone (ctx.id, ctx.key and the input stay the same)"
        )
    if stale := aftermath.undos_with_kept_reference:
        yield (
            f"{listed(stale)} has a ctx.uuid() that was drawn before entry {cut} and stays the same, so a provider may "
            "take the repeated work for a duplicate of what was undone"
        )
    if undos and (kept := _kept_work(run, cut)):
        yield f"{kept} is kept, and would not be done again if {listed(undos)} has undone that too"
    if done := [each for each in aftermath.standing if run.has_succeeded(each)]:
        yield f"{listed(done)} has no undo and keeps its reference, so it is not done again even if it was undone"
    if standing := aftermath.not_undone:
        why = (
            "has no undo of its own (one with a ctx.uuid() that it used first)" if undos else "would get new references"
        )
        yield f"{listed(standing)} {why}, so it is done twice unless it was undone"


def _update_doubts(run: RecordedRun, cut: int, renews: bool, log_format: int) -> list[str]:
    doubts = list(kept_updates.doubts(run, cut, renews))
    if len(doubts) <= _NAMES_SHOWN_MAX or log_format < LONG_RUNS_FORMAT:
        return doubts
    return [*doubts[:_NAMES_SHOWN_MAX], f"there are such doubts about {len(doubts) - _NAMES_SHOWN_MAX:,} more updates"]


def _can_renew(run: RecordedRun, cut: int) -> bool:
    """Other SDKs know only the seed at the start of a journal; see `references.after_reset`."""
    return run.has_marks or not run.commands_before(cut)


def _kept_work(run: RecordedRun, cut: int) -> str:
    """Name what the run has done or was told before the cut. Any of it may stand for a payment."""
    steps, told = set(run.steps), (M.SIGNAL, M.GET_PROMISE, M.AWAIT_EVENT, M.ANSWER_UPDATE)
    kept = [
        each for each in run.entries[: cut - 1] if each in steps or (each.code in told and not each.is_cancellation)
    ]
    return listed(kept) or ("the work before its last checkpoint" if run.row.checkpoints else "")


def _dropped_reference_doubts(run: RecordedRun, cut: int, aftermath: Aftermath) -> Iterator[str]:
    """References follow from their position, and no replay checks those of dropped commands."""
    steps = [each for each in run.steps_between(cut, aftermath.start) if each.code == M.RUN]
    if drawn := [each for each in steps if each.has_reference]:
        yield (
            f"{listed(drawn)} gets the same ctx.uuid() only if the code draws the same values before it, and may "
            "otherwise be done twice"
        )
    if sharing := [each for each in steps if each.issued_at.shares_with and run.has_succeeded(each)]:
        numbers = {number for each in sharing for number in each.issued_at.shares_with}
        owners = listed([each for each in run.steps if each.number in numbers])
        yield f"{listed(sharing)} would be dropped, and may have undone {owners}, whose ctx.uuid() would stay the same"


def _call_doubts(run: RecordedRun, cut: int, aftermath: Aftermath, now_ms: int) -> Iterator[str]:
    sends = (each for each in aftermath.cleanup if each.code == M.ONE_WAY_CALL and each.index >= cut)
    if delayed := [each for each in sends if each.message.invoke_time > now_ms and not run.finds_callee_again(each)]:
        yield f"{listed(delayed)} is not due yet, and would be cancelled"
    undos = set(aftermath.undos)
    calls = [each for each in run.steps if each.index >= cut and each.code in CALLS and each not in undos]
    calls = [each for each in calls if not run.was_refused(each)]
    if not aftermath.renews:
        if anew := [each for each in calls if not run.finds_callee_again(each)]:
            yield f"{listed(anew)} would be called anew, with new references, so what it has done may be done twice"
    elif found := [each for each in calls if run.finds_callee_again(each)]:
        callees = ", ".join(map(run.callee_of, found[:_NAMES_SHOWN_MAX]))
        yield (
            f"{listed(found)} has a key, and unless that key is a ctx.uuid() drawn after the kept entries, it would "
            f"find its earlier callee and not do its work again; in that case, if the work was undone, first purge "
            f"{callees}"
        )


def _standing_work_doubts(run: RecordedRun, cut: int, aftermath: Aftermath) -> Iterator[str]:
    """A reset may keep standing work, or finish its undoing. `_aftermath_doubts` judges the run's own failed undos."""
    anew = [
        each for each in run.steps if each.index >= cut and not (each.code in CALLS and run.finds_callee_again(each))
    ]
    if commits := [each for each in anew if each.issued_at.is_commit and run.has_succeeded(each)]:
        yield f"{listed(commits)} is committed, and would run again"
    results = ((each, run.result_of(each)) for each in anew if each.code == M.CALL)
    if calls := [each for each, result in results if result is not None and standing_work.of_result(result.message)]:
        yield f"{listed(calls)} has left work that stands, and would be called anew"
    if aftermath.undos and StandingWork.ABANDONED_STEP in standing_work.of_invocation(run.row):
        yield f"{reasons_for(StandingWork.ABANDONED_STEP)}, so its work may be done twice"


def _forgotten_work_doubts(row: Invocation, reached: int) -> Iterator[str]:
    """``reached`` is the number of commands before the failure. An earlier run may have done more."""
    for reset in reversed(row.resets):
        if reset.renews or reset.checkpoints != row.checkpoints:
            return
        if reset.done_through > reached:
            yield (
                f"its earlier run {encode_invocation_id(reset.earlier_run)} got further than this one, and what it did "
                "there would run again with new references"
            )
            return


def _at_most_once_doubts(
    storage: t.TableReader, run: RecordedRun, repeated: list[Entry], log_format: int
) -> Iterator[str]:
    # Around a saga, other steps ask to start too.
    is_marking = run.has_marks and log_format >= MARKED_STEPS_FORMAT

    def has_begun(step: Entry) -> bool:
        if run.result_of(step) is not None:
            return step.issued_at.at_most_once
        if is_marking and not step.issued_at.at_most_once:
            return False
        key = completion_key(step.message.result_completion_id)
        record = storage.get(t.STEP_RECORDS, t.sortable_id(run.row.id), key)
        return record is not None and record.start_token != 0

    def is_unknown(step: Entry) -> bool:
        result = run.result_of(step)
        metadata = () if result is None else result.message.failure.metadata
        return any((each.key, each.value) == ("outcome", "unknown") for each in metadata)

    if begun := [each for each in repeated if each.code == M.RUN and (has_begun(each) or is_unknown(each))]:
        yield f"{listed(begun)} may run at most once, and would run again"
