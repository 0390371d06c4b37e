"""Decides how a retry gets its arguments as the handler passed them: in place, or by a replay that builds them anew.

A retry runs in place only if all that its step holds is provably unchanged::

    the failed step                                     its retry, while other steps run    otherwise
    holds no mutable data                               in place                            in place
    is a reader, and its `Snapshot` still holds         in place                            in place
    holds data that was compared, and is unchanged      in place; see `leftover_work`       a replay
    holds any other data                                waits for them, then a replay       a replay

A replay must wait for the other steps, which may in turn wait for this one. So unchanged data does without it.
An agent's step says itself what it holds, with `adapters.watch_data`. If that is unchanged, it needs no replay.
A file is never rewound in place: what was collected from it would stay, and another step may be reading it.

Only a step beside which others run or can begin gets fingerprints. One that is all that its handler waits for pays
nothing, and gains a neighbour only if a cancellation starts a cleanup.

A replay for each failure would make a loop quadratic. So once an attempt has followed a failure, steps get snapshots.
A *reader* is a function whose first success since then has changed nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from types import CellType, FunctionType, MethodType
from typing import Any
from weakref import ref

from holdfast._handler.sameness.contents import Contents, bound_data, may_be_data
from holdfast._handler.sameness.fingerprint import (
    LARGE_MEMBERS_MAX,
    SMALL_MEMBERS_MAX,
    Argument,
    Fingerprint,
    Fingerprints,
    explicit_arguments,
    may_have_changed,
    name_of,
)
from holdfast._handler.sameness.lasting import LastingValues
from holdfast._handler.sameness.mutable_data import SCALARS, holds_mutable_data
from holdfast._handler.sameness.snapshot import Snapshot
from holdfast._handler.sameness.streams import Stream
from holdfast._handler.steps.model.notes import StepNotes
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.model.watched import AgentData, BoundValue, HandlerTurns, Use, Watched
from holdfast._values.classes.handles import is_retried_in_place

LARGE_VALUES_KEPT = 2
"""How many large bound values are not read again for later steps. They stay in memory for that."""
_USES_MIN = 256


class RetryArguments:
    """Compares the arguments of one attempt's steps."""

    def __init__(self, handler: Callable[..., Any]) -> None:
        self.lasting = LastingValues(handler)
        self._app = self.lasting.app
        self._explicit = Fingerprints(self._app, self.lasting.includes)
        # Each has its own limit on large values, so that none keeps an explicit argument from being compared.
        self._bound_members_left = self._large_members_left = LARGE_MEMBERS_MAX  # for bound values, and for snapshots
        self._large: dict[int, tuple[object, Contents]] = {}  # the latest large bound values, by their ids
        self._is_reader: dict[object, bool] = {}  # by `_identity`
        self._uses: dict[int, ref[Use]] = {}  # by the values' ids. A WeakValueDictionary takes three times as long.
        self._uses_max = _USES_MIN  # At this number, those that have ended are removed.
        self._threads = frozenset[threading.Thread]()  # Steps share it for as long as the process gains no thread.
        self.handler_turns: HandlerTurns | None = None
        """Set once a step has a bound value."""

    # ---------------------------------------------------------------- before a step's first execution

    def take_fingerprints(self, steps: Iterable[Step]) -> None:
        if len(self._uses) > self._uses_max:
            self._uses = {key: each for key, each in self._uses.items() if each() is not None}
            self._uses_max = 2 * len(self._uses) + _USES_MIN
        if not self._threads.issuperset(threads := threading.enumerate()):
            self._threads = frozenset(threads)
        known: dict[int, Fingerprint] = {}
        known_bound: dict[int, BoundValue] = {}
        for step in steps:
            if _holds_only_scalars(step) or is_retried_in_place(step.function):
                continue
            explicit = explicit_arguments(step.function, step.args, step.kwargs)
            uses = self._use(step, [each.value for each in explicit])
            explicit = [] if step.policy.at_most_once else self._explicit.of(explicit, known)
            bound: list[tuple[str, BoundValue]] = []
            for name, value in bound_data(step.function, _functions_in(explicit), self.lasting):
                if id(value) in known_bound:
                    known_bound[id(value)].share()
                else:
                    known_bound[id(value)] = self._read_bound(step, value)
                bound.append((name, known_bound[id(value)]))
            step.watch(Watched(explicit, uses, bound, _cells(step.function, bound), [], self._threads))

    def count_references(self, steps: Iterable[Step]) -> None:
        """Call this last, because fingerprints and snapshots refer to the data."""
        for step in steps:
            if step.watched is not None:
                step.watched.count_references()

    def _read_bound(self, step: Step, value: object) -> BoundValue:
        if (earlier := self._large.get(id(value))) is not None:  # Whoever has changed it since is unknown.
            streams = [Stream(each.value, self._app) for each in earlier[1].streams]
            uses = self._use(step, [value])
            return BoundValue((value,), earlier[1], streams, uses, has_missed_turn=True)
        contents = Contents(value, self._app, self.lasting.near, max(self._bound_members_left, SMALL_MEMBERS_MAX))
        parts = [each.value for each in contents.streams]
        if contents.members <= SMALL_MEMBERS_MAX:
            parts += (each.value for each in contents.parts)
        else:
            self._bound_members_left -= contents.members
            self._large = dict([*self._large.items(), (id(value), (value, contents))][-LARGE_VALUES_KEPT:])
        bound = BoundValue((value,), contents, contents.streams, self._use(step, [value, *parts]))
        self.handler_turns = self.handler_turns or HandlerTurns()
        self.handler_turns.add(bound)
        return bound

    def _use(self, step: Step, values: Iterable[object]) -> dict[int, Use]:
        uses: dict[int, Use] = {}
        for value in values:
            if (use := self._use_of(value)) is None:
                use = Use(value, step.completion_id)
                self._uses[id(value)] = ref(use)
            elif use.first_step != step.completion_id:
                use.is_shared = True
            uses[id(value)] = use
        return uses

    def _use_of(self, value: object) -> Use | None:
        return None if (found := self._uses.get(id(value))) is None else found()

    def take_snapshots(self, steps: list[Step]) -> None:
        """Read each step of a loop, but only a bounded part of a wide fan-out, which one replay serves as a whole."""
        members_left = LARGE_MEMBERS_MAX
        for step in steps:
            if members_left <= 0:
                break
            if _holds_only_scalars(step) or step.policy.at_most_once or is_retried_in_place(step.function):
                continue
            if self._is_reader.get(_identity(step), True):
                call = [step.function, *step.args, *step.kwargs.values()]
                members_max = max(self._large_members_left, SMALL_MEMBERS_MAX)
                snapshot = Snapshot(call, self._app, self.lasting.known, members_max)
                step.keep_snapshot(snapshot)
                members_left -= snapshot.members
                if snapshot.members > SMALL_MEMBERS_MAX:
                    self._large_members_left -= snapshot.members
        if snapshots := [step.snapshot for step in steps if step.snapshot is not None]:
            references = [*map(_references_of, steps)]
            for snapshot in snapshots:
                snapshot.count_references(references)

    # ---------------------------------------------------------------- during an execution of an agent's step

    def watch(
        self,
        notes: StepNotes,
        name: str,
        value: object,
        *,
        compared: Iterable[object] | None,
        copy: object,
        without: Iterable[object],
    ) -> None:
        """See `adapters.watch_data`."""
        data = notes.agent_data = notes.agent_data or AgentData([], frozenset(threading.enumerate()))
        named: list[tuple[str, object, object]]  # each with the value that the step uses, and with what is compared
        if compared is not None:
            parts = [each for each in compared if may_be_data(type(each), self._app)]
            named = [(name, value if copy is None else copy, parts)]
        elif type(value) is FunctionType:
            bound, left_out = bound_data(value, (), self.lasting), {*map(id, without)}
            named = [(variable, each, each) for variable, each in bound if id(each) not in left_out]
        else:
            named = [(name, value, value)]
        for variable, used, read in named:
            contents = Contents(read, self._app, self.lasting.near, SMALL_MEMBERS_MAX)
            data.values.append((variable, value, BoundValue((used,), contents, contents.streams, uses={})))

    # ---------------------------------------------------------------- after an execution

    def note_success(self, step: Step, snapshot: Snapshot) -> None:
        if (identity := _identity(step)) not in self._is_reader:
            self._is_reader[identity] = snapshot.is_unchanged()

    def may_need_replay(self, step: Step) -> bool:
        if is_retried_in_place(step.function):
            return bool(self.name_of_unproven(step))
        arguments = (*step.args, *step.kwargs.values())
        return holds_mutable_data(step.function, arguments, self._app, self.lasting.around_handler)

    def has_only_read(self, step: Step) -> bool:
        """Return whether the step is a reader, and has changed nothing so far."""
        return (
            step.snapshot is not None and self._is_reader.get(_identity(step), False) and step.snapshot.is_unchanged()
        )

    def is_untouched(self, step: Step) -> bool:
        """Return whether its data is unchanged, and will stay so. Call this after its error has been freed."""
        return step.snapshot is not None and not step.snapshot.has_new_referrers() and step.snapshot.is_unchanged()

    def name_of_unproven(self, step: Step) -> str:
        """Return the name of an argument or a variable that is not provably unchanged, or "" if there is none."""
        if step.policy.at_most_once:  # It is retried only if its function was not called.
            return ""
        if is_retried_in_place(step.function):
            return "" if step.notes is None else step.notes.unwatched_data or self._changed_agent_data(step.notes)
        if step.watched is None:
            return self._unread_data(step)
        for argument in step.watched.explicit:
            if may_have_changed(argument, self._app) and not self.lasting.includes(argument.value):
                return name_of(argument, step.function)
        return next((name for name, value in step.watched.bound if not self._is_unchanged(value)), "")

    def _changed_agent_data(self, notes: StepNotes) -> str:
        """A replay would not renew what belongs to a lasting object, such as the tools of a module-level agent."""
        for name, owner, value in () if notes.agent_data is None else notes.agent_data.values:
            if not (self._is_unchanged(value) or self.lasting.may_hold(owner)):
                return name
        return ""

    def _is_unchanged(self, bound: BoundValue) -> bool:
        if self.lasting.includes(bound.value):
            return True
        if any(id(part) not in self.lasting.known for part in bound.changed_parts()):
            return False
        return all(map(self.lasting.may_hold, bound.contents.unknown()))

    def named_data(self, step: Step) -> list[tuple[str, object]]:
        """Return the arguments and variables of a step that is watched."""
        if (data := agent_data_of(step)) is not None:
            return [(name, each.value) for name, _, each in data.values]
        assert step.watched is not None, "it has such data"
        explicit = [(name_of(each, step.function), each.value) for each in step.watched.explicit]
        return explicit + [(name, each.value) for name, each in step.watched.bound]

    def name_of_data(self, step: Step) -> str:
        """Return the name of the first of those that a replay would build again, or else ""."""
        return next((name for name, value in self.named_data(step) if self.is_renewable(value)), "")

    def is_renewable(self, value: object) -> bool:
        """Return whether this is mutable data, which a replay would build again."""
        return holds_mutable_data(None, [value], self._app) and not self.lasting.may_hold(value)

    def name_of_collected(self, step: Step) -> str:
        """Return the name of a variable whose entries from other steps a replay may lose, or else ""."""
        for name, value in () if step.watched is None else step.watched.bound:
            if any(use.may_hold_results and self.is_renewable(use.reference[0]) for use in value.uses.values()):
                return name
        return ""

    def _unread_data(self, step: Step) -> str:
        """Return the name of mutable data in a step that began alone, or else ""."""
        explicit = explicit_arguments(step.function, step.args, step.kwargs)
        named = [(name_of(each, step.function), each.value) for each in explicit]
        named += (each for each in bound_data(step.function, (), self.lasting) if not self._use_of(each[1]))
        for name, value in named:
            if holds_mutable_data(None, [value], self._app) and not self.lasting.includes(value):
                return name
        return ""


def agent_data_of(step: Step) -> AgentData | None:
    return None if step.notes is None else step.notes.agent_data


def _cells(function: Any, bound: list[tuple[str, BoundValue]]) -> Sequence[tuple[CellType, BoundValue]]:
    if type(function) is not FunctionType or not (cells := function.__closure__):
        return ()
    names = function.__code__.co_freevars
    return [(cells[names.index(name)], value) for name, value in bound if not value.is_shared and name in names]


def _functions_in(arguments: Iterable[Argument]) -> list[object]:
    """Return the functions among the arguments and inside them. A fingerprint lists those without opening them."""
    functions: list[object] = []
    for _, value, fingerprint in arguments:
        if type(value) is FunctionType:
            functions.append(value)
        elif fingerprint and FunctionType in map(type, fingerprint):
            functions += (each for each in fingerprint if type(each) is FunctionType)
    return functions


def _holds_only_scalars(step: Step) -> bool:
    """Recognise the most common steps quickly. A false answer only costs time."""
    function = step.function
    if type(function) is not FunctionType or step.kwargs or "<locals>" in function.__qualname__:
        return False
    return SCALARS.issuperset(map(type, step.args))


def _references_of(step: Step) -> object:
    """Return the objects through which a step refers to its data until it ends."""
    records = [each.references for each in (step.watched, step.snapshot) if each is not None]
    return step.function, step.args, step.kwargs, records


def _identity(step: Step) -> object:
    """Return what the steps of a loop have in common, although each may have its own name and its own closure."""
    function: Any = step.function
    while issubclass(type(function), partial):
        function = function.func
    if type(function) is MethodType:
        function = function.__func__
    if type(function) is not FunctionType:
        return step.name
    return function.__qualname__, function.__code__  # The functions under one decorator have the same code.
