"""What a run did after its failure, and which steps that has undone.

The journal does not say what a step does. So anything with an effect that follows the failure may have undone anything,
even a payment that only the input reports. An undo is understood only if it shares a ``ctx.uuid()`` with a step, and it
then accounts for that one step.
"""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import takewhile
from operator import attrgetter

from holdfast_partition_processor.machine.reset.recorded_run import Entry, RecordedRun
from holdfast_proto.framing import MessageType as M


class Aftermath:
    """The aftermath of the failure that a cut before the entry ``cut`` forgets."""

    def __init__(self, run: RecordedRun, cut: int, is_chosen: bool) -> None:
        self._run, self._cut = run, cut
        acts = sorted((*run.steps, *run.messages()), key=attrgetter("index"))
        acts = [each for each in acts if not each.issued_at.HasField("undo")]
        self.failure_handler = None if run.row.flow is None or run.row.failure is None else run.row.flow.on_failure
        self._waited = max((each.index for each in run.commands if each.is_wait and run.has_succeeded(each)), default=0)
        """Where a saga last waited for its steps. Those that have no result from before were not retried."""
        self.undos = run.undos_dropped_at(cut)
        """Those of sagas."""
        self.start = self._find_start(acts)
        """The index from which the handler may have known of the failure."""
        self.cleanup = [each for each in acts if each.index >= self.start]
        """The other commands with an effect from there on."""
        self.repeated = [each for each in acts if cut <= each.index < self.start and self._may_have_acted(each)]
        """The work before the failure that is done again."""
        self.renews = bool(self.undos or (self.repeated and (self.cleanup or self.failure_handler is not None)))
        self._starts_over = is_chosen and self.renews and all(each.index >= cut for each in acts)
        """Whether the operator has chosen to keep no work, and thereby says that the cleanup has undone it."""
        by_hand = [each for each in self.cleanup if self._starts_over and self._may_be_an_undo(each)]
        others = set(by_hand)
        self._undo_of = _match(
            [each for each in acts if each.index >= cut and each not in others], self.undos + by_hand
        )

    @property
    def unexplained(self) -> list[Entry]:
        """The cleanup of which it is not known what it has undone."""
        matched = set(self._undo_of.values())
        return [each for each in self.cleanup if each not in matched]

    @property
    def not_undone(self) -> list[Entry]:
        """The work that is done again with new references, although it may still stand."""
        if not self.renews or self.is_undone_by_failure_handler:
            return []
        return [each for each in self.repeated if each not in self._undo_of]

    @property
    def is_undone_by_failure_handler(self) -> bool:
        """Whether the operator has chosen to repeat the run's only work. The handler's own steps are not known here."""
        if self.failure_handler is None or not self._starts_over or self.cleanup or len(self.repeated) != 1:
            return False
        return self._run.has_succeeded(self.repeated[0]) and self._has_new_reference(self.repeated[0])

    def _find_start(self, acts: list[Entry]) -> int:
        run, cut = self._run, self._cut
        dropped = [each for each in acts if each.index >= cut]
        signs = [
            each.index for each in run.entries[cut - 1 : run.end - 1] if each.is_failure and not each.is_cancellation
        ]
        signs += [each.index for each in (*self.undos, *(each for each in dropped if each.issued_at.in_except))]
        if run.cancellation is not None and cut <= run.reaction:
            signs.append(run.reaction)
        if signs or not run.row.output_index or run.row.failure is None:
            return min(signs, default=run.end)
        # It has raised an error of its own. It may have decided that from any result, and cleaned up before raising.
        if len(dropped) > 1 or (dropped and self.failure_handler is not None):
            return dropped[0].index + 1  # The first step counts as work, which gets new references.
        if dropped:
            return dropped[0].index
        last = takewhile(lambda each: each.issued_at.in_except, reversed(acts))
        return min((each.index for each in last), default=run.end)

    def _may_have_acted(self, command: Entry) -> bool:
        """A call that has failed may have finished some of its steps. A reset takes back a completed promise."""
        if command.code == M.RUN:
            result = self._run.result_of(command)
            return command.index > self._waited if result is None else not result.is_failure
        return command.code != M.COMPLETE_PROMISE and not self._run.was_refused(command)

    def _may_be_an_undo(self, command: Entry) -> bool:
        """A send does not count, since it may not have been carried out."""
        has_ended = command.code in (M.RUN, M.CALL) and self._run.has_succeeded(command)
        return has_ended and command.issued_at.in_except and self._has_new_reference(command)

    def _has_new_reference(self, command: Entry) -> bool:
        marks = command.issued_at
        return marks.HasField("drawn_after") and self._run.index_after(marks.drawn_after) >= self._cut


def _match(steps: list[Entry], undos: list[Entry]) -> dict[Entry, Entry]:
    """Return the undo of each step that has one.

    An undo belongs to the first step that got its reference. If that has an undo already, it belongs to the next step
    that got the reference after the undo was registered."""
    users: defaultdict[int, deque[Entry]] = defaultdict(deque)  # A reference goes by the number of its first user.
    for step in steps:
        for reference in (step.number, *step.issued_at.shares_with):
            users[reference].append(step)
    undo_of: dict[Entry, Entry] = {}
    for undo in sorted(undos, key=attrgetter("issued_at.undo.registered_after")):
        registered = undo.issued_at.undo.registered_after
        for reference in reversed(undo.issued_at.shares_with):
            waiting = users[reference]
            while waiting and (waiting[0] in undo_of or reference < waiting[0].number <= registered):
                waiting.popleft()
            if waiting:
                undo_of[waiting.popleft()] = undo
                break
    return undo_of
