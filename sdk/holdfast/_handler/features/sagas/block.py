"""One run of a saga's block: its undos, and how far it has got. Only the methods of `SagaBlock` change it.

::

    NEW ─▶ OPEN ─▶ STOPPING ─▶ UNDOING ─▶ UNDONE
            └────▶ SUCCEEDED

An open block can become LEFT in each phase. `TRANSITIONS` has all the edges. A block that a cancellation has reached
can't become SUCCEEDED, even if its body catches the error.

A step, call or task belongs to the block in which it began, and to the blocks around that.
"""

from __future__ import annotations

from bisect import insort
from contextvars import ContextVar
from enum import Enum, IntEnum, auto
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Any, NamedTuple, Protocol, cast

from holdfast._handler.journal.rules import CURRENT_RULES, NESTING_RULES
from holdfast._handler.runners.blocks import CURRENT_BLOCK, Block
from holdfast.context import Future


class SagaPhase(IntEnum):
    NEW = auto()
    """It was not entered yet. It can already be given undos."""
    OPEN = auto()
    """Its body runs, or has ended without an error and waits for its commits."""
    STOPPING = auto()
    """Its body has failed, and it waits for the tasks, calls and steps that the body began."""
    UNDOING = auto()
    """Its undos run, the last first."""
    SUCCEEDED = auto()
    """Its undos were dropped, or passed to the block around it."""
    UNDONE = auto()
    """Each of its undos has ended, though perhaps with a failure."""
    LEFT = auto()
    """An error that ends the attempt has left it. The next attempt continues it."""


NEW, OPEN, STOPPING, UNDOING, SUCCEEDED, UNDONE, LEFT = SagaPhase

TRANSITIONS: dict[SagaPhase, set[SagaPhase]] = {
    NEW: {OPEN},
    OPEN: {SUCCEEDED, STOPPING, LEFT},
    STOPPING: {UNDOING, LEFT},
    UNDOING: {UNDONE, LEFT},
    SUCCEEDED: set(),
    UNDONE: set(),
    LEFT: set(),
}

_serials = count(1)
"""Orders the undos and commits of all blocks. Only the order counts, which is the same in each replay."""


class ActionKind(Enum):
    WORK = auto()
    """A step or a call. Only this can be a commit."""
    SEND = auto()
    """A send or an event, which a reset counts as work too."""
    STATE = auto()
    """A change to the state, the lists or the attributes of this invocation."""
    OTHER = auto()
    """Any other operation of the context, such as a signal."""


class UndoCondition(Protocol):
    """What an undo needs from its `PairedStep`."""

    has_succeeded: bool

    def seal(self) -> Future[bool] | None: ...


class Action(NamedTuple):
    """What `Saga.undo` or `Saga.commit` was asked to run."""

    name: str
    start: partial[Any]
    """Its first argument is the function, the handler or the method that gets the others."""
    kind: ActionKind = ActionKind.WORK
    registered_after: int | None = None
    """For an undo that `is_work` and was registered in its block: the number of commands that preceded it."""
    paired_step: UndoCondition | None = None
    """For an undo of `Saga.pair`: the step without whose commit it is skipped."""
    serial: int = 0
    """For an undo: its place among all undos and commits."""

    @property
    def is_work(self) -> bool:
        """Whether its command is one that a reset takes for work, and can thus take for the undo of a step."""
        return self.kind is ActionKind.WORK or self.kind is ActionKind.SEND


class BlockCommit(Protocol):
    """What a block needs from a `Commit`."""

    @property
    def completion_id(self) -> int: ...

    @property
    def future(self) -> Future[Any]: ...

    @property
    def ended(self) -> Future[None]: ...

    @property
    def error(self) -> Exception | None: ...


class SagaBlock:
    """The state of one ``with saga(...)`` statement. It is a `Block` for the runners."""

    def __init__(self, undo_with_outer: bool | None) -> None:
        self.phase = NEW
        self.undo_with_outer = undo_with_outer
        self.outer: SagaBlock | None = None
        """The block in which it was entered. A task may outlive that."""
        self.task = 0
        """The `DurableTask.serial` of the task that entered it."""
        self.position = 0
        """The number of commands that precede it, or the end of its latest commit."""
        self.has_committed = False
        self.is_cancelled = False
        """Whether a cancellation of the invocation has reached its code, in any phase. That is never taken back."""
        self.refused_commits = 0
        """The number of commits that were refused for that reason."""
        self.has_waiting_commit = False
        """Whether a commit has not begun because a cancellation was about to be raised."""
        self.undos: list[Action] = []
        """Those that have not ended, in the order of their registration."""
        self.has_undos = False
        """Whether the handler must not end before it does. That is also so while its commit runs."""
        self.steps_without_undo: dict[int, str] = {}
        """The names of the steps for which `claim_undo` found none, by completion id."""
        self._rules = CURRENT_RULES
        self._committed_serial = 0  # The place of its latest commit among the undos.
        self._unclaimed_undos = 0
        self._commits: list[BlockCommit] = []  # Those that may still run, including those of inner blocks.

    @property
    def has_unclaimed_undo(self) -> bool:
        """Whether an undo was registered after the latest step or call, which it may belong to."""
        return self._unclaimed_undos > 0

    @property
    def is_open(self) -> bool:
        """Whether it was entered and has not ended. It stays open while it is undone."""
        return OPEN <= self.phase <= UNDOING

    @property
    def is_failing(self) -> bool:
        return self.phase is STOPPING or self.phase is UNDOING

    @property
    def may_be_undone(self) -> bool:
        return self.is_open or (self.outer is not None and self.outer.may_be_undone)

    @property
    def passes_undos_on(self) -> bool:
        """Whether the block around it takes over its undos when it succeeds."""
        return self._rules >= NESTING_RULES if self.undo_with_outer is None else self.undo_with_outer

    @property
    def would_drop_undos(self) -> bool:
        """Whether its success would make work final."""
        is_passed_on = self.passes_undos_on and self.outer is not None and self.outer.may_be_undone
        return bool(self.undos) and not is_passed_on

    def is_within(self, block: Block) -> bool:
        return self is block or (self.outer is not None and self.outer.is_within(block))

    def outwards(self) -> list[SagaBlock]:
        """Return this block and those around it, innermost first."""
        return [self] if self.outer is None else [self, *self.outer.outwards()]

    # ---------------------------------------------------------------- transitions

    def _move(self, phase: SagaPhase) -> None:
        assert phase in TRANSITIONS[self.phase], f"a saga went from {self.phase.name} to {phase.name}"
        self.phase = phase

    def enter(self, outer: SagaBlock | None, *, task: int, position: int, rules: int = CURRENT_RULES) -> None:
        self._move(OPEN)
        self.outer, self.task, self.position, self._rules = outer, task, position, rules

    def succeed(self) -> list[Action]:
        """Return the undos that it gives up."""
        assert not self.is_cancelled, "a cancelled saga can only undo"
        self._move(SUCCEEDED)
        undos, self.undos = self.undos, []
        return undos

    def cancel(self) -> None:
        self.is_cancelled |= self.is_open

    def fail(self) -> None:
        self._move(STOPPING)

    def begin_undos(self) -> None:
        self._move(UNDOING)

    def end_undos(self) -> None:
        assert not self.undos, "each undo has ended"
        self._move(UNDONE)

    def leave(self) -> None:
        self._move(LEFT)

    def successor(self) -> SagaBlock:
        """Return the block for a saga that is entered again, with the undos that it was given since it ended."""
        assert not TRANSITIONS[self.phase], "the block has ended"
        block = SagaBlock(self.undo_with_outer)
        for undo in self.undos:
            block.add_undo(undo)
        return block

    # ---------------------------------------------------------------- undos

    def add_undo(self, undo: Action) -> None:
        self.undos.append(undo._replace(serial=next(_serials)))
        self.has_undos = True
        self._unclaimed_undos += undo.is_work

    def adopt_undos(self, undos: list[Action]) -> None:
        """Take over the undos of an inner block that has succeeded, as if they had been registered here.

        The inner block may have run in another task, while this one got undos or committed.
        """
        if self._rules < NESTING_RULES:
            self.undos += undos
        else:
            for undo in undos:
                if undo.serial > self._committed_serial:
                    insort(self.undos, undo, key=attrgetter("serial"))
        self.has_undos |= bool(self.undos)

    def end_undo(self) -> None:
        assert self.phase is UNDOING, "only a failed block runs its undos"
        self.undos.pop()

    def claim_undo(self) -> bool:
        """Guess whether the next step or call has an undo: each is taken to belong to one that begins after it."""
        if self._unclaimed_undos:
            self._unclaimed_undos -= 1
            return True
        return self.outer is not None and self.outer.claim_undo()

    def add_step(self, completion_id: int, name: str) -> bool:
        """Note a step that begins in this block, and return whether it seems to have an undo."""
        if not (has_undo := self.claim_undo()):
            self.steps_without_undo[completion_id] = name
        return has_undo

    # ---------------------------------------------------------------- commits

    def running_commits(self) -> list[BlockCommit]:
        return [each for each in self._commits if not each.ended.done()]

    def refuse_commit(self) -> None:
        assert self.is_cancelled, "only a cancellation prevents a commit"
        self.refused_commits += 1

    def note_waiting_commit(self) -> None:
        self.has_waiting_commit = True

    def add_commit(self, commit: BlockCommit) -> None:
        """Note a commit that has begun in this block, or in one within it."""
        self.steps_without_undo.pop(commit.completion_id, None)
        self._commits = [*self.running_commits(), commit]
        self.has_undos = True

    def note_committed(self, position: int, *, is_final: bool) -> None:
        """Note that such a commit has succeeded. If it ``is_final`` for this block, discard the undos so far."""
        if is_final:
            self.undos.clear()
            self._unclaimed_undos = 0
            self.has_committed, self.position, self._committed_serial = True, position, next(_serials)
        self.has_undos = bool(self.undos or self.running_commits())


SAGA_BLOCK = cast("ContextVar[SagaBlock | None]", CURRENT_BLOCK)
"""`CURRENT_BLOCK`, which only sagas set."""
IS_COMMIT: ContextVar[bool] = ContextVar("holdfast_is_commit", default=False)
"""Whether a step or a call that is issued now is that of `Saga.commit`."""
