"""What a run did after its failure, and which steps that has undone.

The journal does not say what a step does. So anything with an effect that follows the failure may have undone anything,
even a payment that only the input reports. Only a saga's undo is understood, and only if it shares a ``ctx.uuid()``
with a step. It then accounts for the first step that got that reference. An undo that shares none accounts for the step
that follows its registration, if that step has used its own reference.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import takewhile
from operator import attrgetter

from holdfast_partition_processor.machine.reset.recorded_run import Entry, RecordedRun
from holdfast_partition_processor.model.cluster.release import FAILURE_CAUSES_FORMAT, STEP_REFERENCES_FORMAT
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import RUNNING_STEPS_WAIT

STANDING_STEPS_MAX = 1_000
"""The most steps whose references one reset keeps, since each attempt carries them. Others count as `not_undone`."""


class Aftermath:
    """The aftermath of the failure that a cut before the entry ``cut`` forgets."""

    def __init__(
        self, run: RecordedRun, cut: int, is_chosen: bool, log_format: int = 0, caught: frozenset[Entry] = frozenset()
    ) -> None:
        """``caught`` is as in `Cause`."""
        self._run, self._cut, self._log_format, self._caught = run, cut, log_format, caught
        acts = run.acts
        self.failure_handler = None if run.row.flow is None or run.row.failure is None else run.row.flow.on_failure
        waits = (each for each in run.commands if each.is_wait and each.name != RUNNING_STEPS_WAIT)
        self._waited = max((each.index for each in waits if run.has_succeeded(each)), default=0)
        """Where a saga last waited for its steps. Those that have no result from before were not retried."""
        self.undos = run.undos_dropped_at(cut)
        """Those of sagas."""
        self.start = self._find_start(acts)
        """The index from which the handler may have known of the failure."""
        self.cleanup = [each for each in acts if each.index >= self.start]
        """The other commands with an effect from there on."""
        self.shared = {number for each in self.cleanup for number in each.issued_at.shares_with}
        """The commands, by number, whose references the cleanup has got too."""
        work = [each for each in acts if cut <= each.index < self.start]
        acted = {each for each in work if self._may_have_acted(each) or (is_chosen and each.number in self.shared)}
        self.renews = bool(self.undos or (acted and (self.cleanup or self.failure_handler is not None)))
        # A step that has failed may still have acted, and only its reference would tell its provider.
        own = {each for each in work if log_format >= STEP_REFERENCES_FORMAT and run.has_used_own_reference(each)}
        self.repeated = [
            each
            for each in work
            if each in acted or (self.renews and each.code == M.RUN and (each.has_reference or each in own))
        ]
        """The work before the failure that is done again."""
        self._undo_of = _match([each for each in acts if each.index >= cut], self.undos)
        paired = _pair(work, self.undos, self._undo_of, own) if own else {}
        self._undo_of |= paired
        known = set(paired.values())
        unknown = [each for each in self.undos if not each.issued_at.undo.HasField("drawn_after") and each not in known]
        # In a task or after a commit, the saga's mark omits the reference, but the undo's own command records it.
        numbers = {each.number for each in acts} if unknown and log_format >= FAILURE_CAUSES_FORMAT else set()
        sharing = {each for each in unknown if numbers.intersection(each.issued_at.shares_with)}
        self.undos_with_kept_reference = [
            each for each in unknown if each in sharing and run.index_after(each.issued_at.drawn_after) < cut
        ]
        """Those with a reference that only an earlier cut renews."""
        self.undos_without_reference = [each for each in unknown if each not in sharing]
        """Those whose work a provider may recognize by something that no reset renews."""
        self.standing = self._find_standing(own)
        """The steps that keep their own references although the reset renews, because nothing has undone them."""

    def _find_standing(self, own: set[Entry]) -> list[Entry]:
        """An undo may have been registered after its step, so a step of a block must follow all registrations."""
        marks = [each.issued_at.undo for each in self.undos]
        are_all_understood = set(self.undos) <= set(self._undo_of.values()) and not self.cleanup
        if not (marks and are_all_understood and self.failure_handler is None):
            return []
        if not all(each.HasField("registered_after") for each in marks):
            return []
        first, last = min(each.block_after for each in marks), max(each.registered_after for each in marks)
        steps = (each for each in self.repeated if each in own and each not in self._undo_of)
        return [each for each in steps if not first < each.number <= last][:STANDING_STEPS_MAX]

    @property
    def not_undone(self) -> list[Entry]:
        """The work that is done again with new references, although it may still stand."""
        kept = {each for each in self.standing if not each.has_reference}
        return [each for each in self.repeated if each not in self._undo_of and each not in kept] if self.renews else []

    def has_undone(self, step: Entry) -> bool:
        """Return whether the step has an undo, and that has succeeded."""
        return step in self._undo_of and self._run.has_succeeded(self._undo_of[step])

    def _find_start(self, acts: list[Entry]) -> int:
        run, cut = self._run, self._cut
        dropped = [each for each in acts if each.index >= cut]
        # What follows a caught failure may have undone something too. But in an undone saga, each step needs an undo.
        saga_start = min((run.index_after(each.issued_at.undo.block_after) for each in self.undos), default=run.end)
        failures = (each for each in run.entries[cut - 1 : run.end - 1] if each.is_failure and not each.is_cancellation)
        signs = [each.index for each in failures if each not in self._caught or each.index < saga_start]
        suspects = dropped[1:] if self._retries_in_kept_branch(acts[: len(acts) - len(dropped)], dropped) else dropped
        signs += [each.index for each in (*self.undos, *(each for each in suspects if each.issued_at.in_except))]
        if run.cancellation is not None and cut <= run.reaction:
            signs.append(run.reaction)
        if signs or not run.row.output_index or run.row.failure is None:
            return min(signs, default=run.end)
        # It has raised an error of its own. It may have decided that from any result, and cleaned up before raising.
        if len(dropped) > 1 or (dropped and self.failure_handler is not None):
            return dropped[0].index + 1  # The first step counts as work, which gets new references.
        if dropped:
            return dropped[0].index
        last = list(takewhile(lambda each: each.issued_at.in_except, reversed(acts)))
        before = run.result_of(acts[-len(last) - 1]) if len(last) < len(acts) else None
        if before is not None and before.is_failure and self._log_format >= FAILURE_CAUSES_FORMAT:
            return run.end  # They handle a failure that is kept, so the new run takes the same path.
        return min((each.index for each in last), default=run.end)

    def _retries_in_kept_branch(self, kept: list[Entry], dropped: list[Entry]) -> bool:
        """Return whether the first dropped act is a failed step, and kept entries lead into its ``except`` block."""
        if self._log_format < FAILURE_CAUSES_FORMAT or not kept or not dropped:
            return False
        before, result = self._run.result_of(kept[-1]), self._run.result_of(dropped[0])
        if dropped[0].code != M.RUN or result is None or not result.is_failure:
            return False
        return kept[-1].issued_at.in_except or (before is not None and before.is_failure and before.index < self._cut)

    def _may_have_acted(self, command: Entry) -> bool:
        """A call that has failed may have finished some of its steps. A reset takes back a completed promise."""
        if command.code == M.RUN:
            result = self._run.result_of(command)
            return command.index > self._waited if result is None else not result.is_failure
        return command.code != M.COMPLETE_PROMISE and not self._run.was_refused(command)


def _match(steps: list[Entry], undos: list[Entry]) -> dict[Entry, Entry]:
    """Return the undo of each step that has one. An undo with several references belongs to the latest of them."""
    without_undo = {step.number: step for step in steps}  # A reference goes by the number of its first user.
    undo_of: dict[Entry, Entry] = {}
    for undo in undos:
        if number := max((each for each in undo.issued_at.shares_with if each in without_undo), default=0):
            undo_of[without_undo.pop(number)] = undo
    return undo_of


def _pair(work: list[Entry], undos: list[Entry], matched: dict[Entry, Entry], own: set[Entry]) -> dict[Entry, Entry]:
    """Return the undo of those steps in ``own`` that have one. ``matched`` is the result of `_match`.

    Each other undo takes the first step after its registration that has none yet."""
    taken = set(matched.values())
    waiting = [each for each in undos if each not in taken and each.issued_at.undo.HasField("registered_after")]
    free = [each for each in work if each not in matched]
    undo_of: dict[Entry, Entry] = {}
    start = 0
    for undo in sorted(waiting, key=lambda each: each.issued_at.undo.registered_after):
        start = max(start, bisect_right(free, undo.issued_at.undo.registered_after, key=attrgetter("number")))
        if start < len(free) and free[start] in own:
            undo_of[free[start]] = undo
        start += 1
    return undo_of
