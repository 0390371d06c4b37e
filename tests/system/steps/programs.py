"""Describes programs whose steps fail, time out, are given up or are cancelled, and draws one from a seed."""

from __future__ import annotations

import itertools
import random
from typing import Literal, get_args

from msgspec import Struct
from msgspec.structs import replace

Argument = Literal[
    "scalar", "dict", "keyword", "dataclass", "partial", "method", "default", "keyword default", "closure", "file",
    "iterator",
]  # fmt: skip
DEFAULTS = ("default", "keyword default")
CONSUMED = ("file", "iterator")
"""Reading these arguments changes them."""
PASSED = 2_500_000
"""The amount that the handler passes to every step."""
TIMEOUT_SECONDS = 1.0
LOOP_STEPS = 12


class Step(Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    """A step reads an amount from its argument, goes through its faults, and then books the amount."""

    name: str
    is_async: bool = True
    argument: Argument = "scalar"
    changed_by: Literal["", "mark", "step", "task", "thread"] = ""
    """What changes the argument. The step's mark is harmless. A failed execution leaves a task or thread behind."""
    faults: tuple[Literal["error", "timeout", "terminal"], ...] = ()
    """How the first executions end."""
    pace: Literal["quick", "slow", "hangs", "until cancelled", "until cleanup", "past the cancellation"] = "quick"
    """The last is for an `async def` step in a saga, which does not learn of a cancellation."""
    awaits: str = ""
    """The parallel step whose booking it waits for."""
    hangs_when_cancelled: bool = False
    """Otherwise it takes a moment to stop."""

    @property
    def only_reads(self) -> bool:
        return not self.changed_by and self.argument not in CONSUMED


class Stage(Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    """Steps that the handler runs together.

    The steps of "collect" are parallel, and share their argument. "wait_for" gives up its only step, and "task group"
    gives up its first step when the second fails. The caller cancels the invocation during the first of "cancelled"
    or "shielded". The latter's handler then begins the other steps, and waits for all.
    """

    kind: Literal["loop", "parallel", "collect", "wait_for", "task group", "cancelled", "shielded"]
    steps: tuple[Step, ...]
    undo: Step | None = None

    @property
    def gives_up(self) -> bool:
        return self.kind in ("wait_for", "task group")


class Program(Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    name: str
    stages: tuple[Stage, ...]
    is_async: bool = True
    is_saga: bool = False
    fails: bool = False
    """Whether the handler raises a terminal error after its stages."""
    cleanup: tuple[Stage, ...] = ()
    """What the handler does about a cancellation."""
    guard: Literal["", "key", "limit", "step limit"] = ""
    """What keeps a next run from overlapping the cancelled step."""
    insists: Literal["", "cancel", "kill"] = ""
    """What the caller does when the cancelled step hangs."""

    @property
    def cancelled_step(self) -> Step | None:
        return self.stages[-1].steps[0] if self.stages[-1].kind in ("cancelled", "shielded") else None

    @property
    def undos(self) -> list[Step]:
        """In the order in which they run."""
        return [stage.undo for stage in reversed(self.stages) if stage.undo]

    @property
    def steps(self) -> list[Step]:
        return [step for stage in self.stages + self.cleanup for step in stage.steps] + self.undos


NEXT = Step("next")
"""The only step of the next run."""


def draw(seed: int, *, long_waits: bool) -> Program:
    """With ``long_waits``, the program may need the product's waits of 30 and 60 seconds, or hold a retry for ever."""
    return _Drawing(seed, long_waits).program()


class _Drawing:
    def __init__(self, seed: int, long_waits: bool) -> None:
        self._seed = seed
        self._random = random.Random(seed)
        self._names = (f"s{number}" for number in itertools.count())
        self._has_long_wait_left = long_waits
        self._is_async, self._is_saga = self._chance(0.7), self._chance(0.25)

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def _takes_long_wait(self) -> bool:
        """A program gets at most one, so that a search takes minutes."""
        takes = self._has_long_wait_left and self._chance(0.5)
        self._has_long_wait_left &= not takes
        return takes

    def program(self) -> Program:
        kinds = [self._single, self._loop, self._parallel, self._parallel, self._waiting, self._collect]
        kinds += [self._giving_up] * 2 * self._is_async
        stages = [self._random.choice(kinds)() for _ in range(self._random.randint(1, 3))]
        if self._is_saga:
            stages = [replace(stage, undo=self._step()) for stage in stages]
        program = Program(f"p{self._seed}", tuple(stages), self._is_async, self._is_saga)
        if self._is_async and not self._is_saga and self._chance(0.15):
            return replace(program, stages=(*stages, self._shielded()))
        if self._chance(0.45):
            return self._cancelled(program)
        return replace(program, fails=self._chance(0.3), guard=self._random.choice(["", "", "key", "limit"]))

    def _step(self, like: Step | None = None) -> Step:
        is_async = like.is_async if like else self._chance(0.5)
        argument = like.argument if like else self._random.choice(get_args(Argument))
        faults = self._random.choice([(), (), ("error",), ("error",), ("error",), ("error", "error"), ("timeout",)])
        changed_by = self._random.choice(["", "", "mark", "step", "step", "task" if is_async else "thread", "thread"])
        if argument == "scalar" or argument in CONSUMED or (changed_by in ("task", "thread") and faults != ("error",)):
            changed_by = ""
        return Step(next(self._names), is_async, argument, changed_by, faults)

    def _reader(self) -> Step:
        """Draw a step whose retry never waits for its neighbours."""
        return next(step for step in iter(self._step, None) if step.only_reads)

    def _single(self) -> Stage:
        return Stage("loop", (self._step(),))

    def _loop(self) -> Stage:
        """Every other step fails without a change. Some late ones may then do anything."""
        like = replace(self._step(), changed_by="")
        steps = [replace(like, name=next(self._names), faults=("error",) * (row % 2)) for row in range(LOOP_STEPS)]
        return Stage("loop", (*steps, *(self._step(like) for _ in range(self._random.randint(0, 3)))))

    def _neighbours(self, least: int, most: int) -> tuple[Step, ...]:
        count = self._random.randint(least, most)
        return tuple(replace(self._step(), pace=self._random.choice(["quick", "slow"])) for _ in range(count))

    def _parallel(self) -> Stage:
        return Stage("parallel", self._neighbours(2, 4))

    def _waiting(self) -> Stage:
        awaited = self._step() if self._takes_long_wait() else self._reader()
        steps = [awaited, replace(self._step(), faults=(), awaits=awaited.name), *self._neighbours(0, 1)]
        self._random.shuffle(steps)
        return Stage("parallel", tuple(steps))

    def _collect(self) -> Stage:
        argument = self._random.choice([*DEFAULTS, "closure"])
        quick, failing, last = (Step(next(self._names), self._chance(0.5), argument) for _ in range(3))
        failing = replace(failing, faults=("error",), awaits=quick.name)
        return Stage("collect", (replace(last, pace="slow"), failing, quick))

    def _giving_up(self) -> Stage:
        hangs = not self._is_saga and self._takes_long_wait()
        step = replace(self._reader(), pace="hangs" if hangs else "slow", faults=("error",) * self._chance(0.3))
        if self._chance(0.5):
            return Stage("wait_for", (step,))
        return Stage("task group", (step, Step(next(self._names), self._chance(0.5), faults=("terminal",))))

    def _shielded(self) -> Stage:
        step = replace(self._step(), faults=("error",), pace="until cleanup")
        cleanup = replace(self._step(), faults=(), pace="slow", awaits=step.name * self._takes_long_wait())
        return Stage("shielded", (step, cleanup))

    def _cancelled(self, program: Program) -> Program:
        step = replace(self._reader(), faults=(), pace="until cancelled")
        if self._is_saga and step.is_async:
            step = replace(step, pace="past the cancellation")
        guard = self._random.choice(["", "key", "key", "limit", "step limit"])
        cleanup = tuple(
            self._random.choice([self._single, self._parallel])() for _ in range(self._random.randint(0, 2))
        )
        # Sagas wait for a cancelled step without a bound, as do cleanup steps for its task and limits for its thread.
        may_hang = not self._is_saga and (step.is_async or guard in ("", "key"))
        insists = self._random.choice(["cancel", "kill"]) if may_hang and guard == "key" and self._chance(0.3) else ""
        if insists or (may_hang and self._takes_long_wait()):
            step = replace(step, hangs_when_cancelled=True)
            cleanup = () if insists or step.is_async else cleanup
        stage = Stage("cancelled", (step, *self._neighbours(0, 1)))
        return replace(program, stages=(*program.stages, stage), cleanup=cleanup, guard=guard, insists=insists)
