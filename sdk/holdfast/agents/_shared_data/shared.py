"""Lets steps change an object of the handler, such as an agent's ``deps``, and preserves the changes for replays.

All steps use one `WorkingCopy`, so parallel tools see each other's changes and locks at once, as they would without
Holdfast. The handler's own object changes only when a step's result arrives, so it is the same in every replay.

Giving steps the object itself would let hooks see changes that a replay lacks, and the undo of a failed step would
revert the changes of the handler. Running steps one at a time would slow down the many that only read.

Parallel steps must each record their own changes, or one that is repeated would find its work done. So the copy is
compared around each turn that a step's tasks get, and whenever the steps' threads all wait, which their CPU clocks
show. A change counts for each step whose tasks or threads have run since the previous comparison. Each step has a head
start, so that threads which do the same work don't run at the same moments.

If no step has run, or a thread has that any of them may have given work, the change counts also for the step with the
head start, or else for all. The first of its steps that succeeds records it, and it is undone only if all of them fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Generator
from enum import Enum
from time import thread_time
from types import coroutine
from typing import Any, Self, TypeVar, cast
from weakref import WeakSet, WeakValueDictionary

from holdfast._values.classes.handles import is_python_class
from holdfast.adapters import retry_by_replay, watch_data
from holdfast.agents._recording.values import warn_once
from holdfast.agents._shared_data.activity import Threads, follow, has_thread_clocks
from holdfast.agents._shared_data.changes import Changes, apply_changes
from holdfast.agents._shared_data.data import is_data, is_object, is_shared_client, is_tuple, parts_among
from holdfast.agents._shared_data.working_copy import WorkingCopy

T = TypeVar("T")

HEAD_START_SECONDS = 0.02
"""The next step waits this long for the previous one, unless that ends earlier."""
HEAD_STARTS_MAX = 8
"""Once this many steps run, further ones start at once."""
WATCHED_PARTS_MAX = 2_000
"""A larger object is compared only when a step starts or ends."""
POLL_SECONDS = 0.004
"""How often parallel steps' threads are looked at. Seeing that one waits takes two looks, which fit in a head start."""
POLL_SHARE_MAX = 0.05
"""If the looks of all runs would take more of the process's time, they are made less often."""

_IN_USE: WeakValueDictionary[int, Shared] = WeakValueDictionary()
_POLLED: WeakSet[Shared] = WeakSet()


class _HeadStart:
    """The time in which one step runs before the next one starts."""

    def __init__(self, draft: Draft) -> None:
        self.draft = draft
        self.deadline = asyncio.get_running_loop().time() + HEAD_START_SECONDS
        self.timer: asyncio.TimerHandle | None = None  # None as long as no other step runs or waits
        self.ended = asyncio.Event()


class Shared:
    """An object that steps may change. Runs that are given the same object share this too."""

    def __init__(self, value: Any, opaque: tuple[type, ...]) -> None:
        self.value = value
        self._opaque = opaque
        self._copy: WorkingCopy | None = None  # None until a step runs, and if the object has no data
        self._is_spoiled = False  # an abandoned thread or task may still change the copy
        self._uncopied: list[Any] | None = None  # what that copy shares with the object
        self._running: list[Draft] = []
        self._unapplied: set[Loan] = set()  # those whose record is on its way to the handler
        self._head_start: _HeadStart | None = None
        self._marks: dict[Draft, object] = {}  # those of the running steps' threads before the latest comparison
        self._unwatched: set[Draft] = set()  # those that have had a turn since then
        self._helpers_mark: object = None  # likewise; None unless steps with threads ran in parallel
        self._poll: asyncio.TimerHandle | None = None  # while they do

    @classmethod
    def of(cls, value: Any, opaque: tuple[type, ...]) -> Shared:
        """Instances of the classes in ``opaque`` are not copied, even if they are data."""
        shared = _IN_USE.get(id(value))
        if shared is None:
            shared = _IN_USE[id(value)] = cls(value, opaque)
        return shared

    @property
    def has_data(self) -> bool:
        return bool(_roots(self.value, self._opaque))

    def lend(self, name: str, step: str) -> Loan:
        """In the handler: return the context in which to wait for one step. The names are for messages."""
        return Loan(self, name, step)

    def release(self, loan: Loan) -> None:
        self._unapplied.discard(loan)

    async def begin(self, loan: Loan) -> Draft:
        while (head_start := self._head_start) is not None:
            self._set_timer(head_start)
            await head_start.ended.wait()
        is_idle = not (self._running or self._unapplied)
        if self._copy is None or (is_idle and (self._is_spoiled or not self._copy.refresh(is_idle))):
            roots = _roots(self.value, self._opaque)
            self._copy, self._is_spoiled = WorkingCopy(self.value, roots, self._opaque) if roots else None, False
            self._uncopied = None
        elif not is_idle:
            if self._running:
                self._note([], self._running)
            self._copy.refresh(is_idle)
        if self._copy is None:
            return Draft(None, loan, self.value)
        draft = Draft(self, loan, self._copy.value)
        self._running.append(draft)
        if len(self._running) < HEAD_STARTS_MAX:
            self._head_start = _HeadStart(draft)
            if len(self._running) > 1:
                self._set_timer(self._head_start)
        return draft

    def uncopied(self) -> list[Any]:
        """Return the values in the object whose changes can't be undone. A large one is searched only once."""
        if self._copy is None:
            values = self.value if is_tuple(self.value) else [self.value]
            return [each for each in values if not isinstance(each, self._opaque)]
        if self._uncopied is None or self._copy.size <= WATCHED_PARTS_MAX:
            self._uncopied = self._copy.uncopied()
        return self._uncopied

    def _set_timer(self, head_start: _HeadStart) -> None:
        if head_start.timer is None:
            head_start.timer = asyncio.get_running_loop().call_at(head_start.deadline, self._end_head_start)

    def _end_head_start(self) -> None:
        assert self._head_start is not None, "its timer is cancelled when it ends early"
        head_start, self._head_start = self._head_start, None
        if head_start.timer is not None:
            head_start.timer.cancel()
        head_start.ended.set()
        if len(self._running) > 1 and head_start.draft in self._running:
            self._note([], [head_start.draft])

    def begin_turn(self, draft: Draft) -> bool:
        """Call this before a task of a running step continues. Return whether to look for its changes afterwards."""
        if len(self._running) > 1 and self._copy is not None and self._copy.size <= WATCHED_PARTS_MAX:
            self.note(draft)
            return True
        self._unwatched.add(draft)
        return False

    def note_leftover(self, draft: Draft | None) -> bool:
        """Call this around each turn of a task that a failed step has left: first with None, then with its draft.

        Its changes then stay pending until the copy is replaced, so that no parallel step records them. Return whether
        there may be any."""
        self._is_spoiled = True
        if self._copy is None or self._copy.size > WATCHED_PARTS_MAX:
            return self._copy is not None
        return self._note(self._running if draft is None else [draft], []).has_edits_of(draft)

    def note(self, draft: Draft, is_certain: bool = False) -> WorkingCopy:
        """Look for changes on behalf of a running step. ``is_certain`` is whether no other step has had a turn."""
        copy = self._note([draft], [] if is_certain else self._suspects())
        if is_certain and self._poll is not None:  # Its callbacks may follow.
            self._unwatched.add(draft)
        return copy

    def _suspects(self) -> list[Draft]:
        return self._running if self._head_start is None else [self._head_start.draft]

    def _note(self, writers: list[Draft], suspects: list[Draft]) -> WorkingCopy:
        """Look for changes, which ``writers`` may have made, or any step that has been active since the last look.

        They count for ``suspects`` too, unless the threads of steps have run, and none of their helpers."""
        assert self._copy is not None, "a step is running"
        # A thread may also write during a comparison. So the marks span from before the previous one to this one's end.
        marks, self._marks = self._marks, {each: each.threads.mark() for each in self._running}
        unwatched, self._unwatched = self._unwatched, set()
        helpers_mark, self._helpers_mark = self._helpers_mark, self._mark_of_helpers() if self._needs_poll() else None

        def writers_so_far() -> list[Draft]:
            threaded = [each for each in self._running if each.threads.mark() != marks.get(each, Threads.UNUSED)]
            is_explained = threaded and helpers_mark is not None and helpers_mark == self._mark_of_helpers()
            return [*writers, *unwatched, *threaded, *(() if is_explained else suspects)]

        self._copy.note(writers_so_far)
        if self._poll is None and self._helpers_mark is not None:
            self._poll_later(self._marks, POLL_SECONDS)
        return self._copy

    def _mark_of_helpers(self) -> object:
        return self._running[0].threads.mark_of_helpers()

    def _needs_poll(self) -> bool:
        if len(self._running) < 2 or self._copy is None or self._copy.size > WATCHED_PARTS_MAX:
            return False
        return any(each.threads.has_open_calls for each in self._running) and has_thread_clocks()

    def _poll_later(self, marks: dict[Draft, object], seconds: float) -> None:
        _POLLED.add(self)
        self._poll = asyncio.get_running_loop().call_later(seconds, self._look_at_threads, marks)

    def _stop_poll(self) -> None:
        if self._poll is not None:
            _POLLED.discard(self)
            self._poll.cancel()
            self._poll = None

    def _look_at_threads(self, earlier: dict[Draft, object]) -> None:
        """Compare the copy if no step's thread has run since the ``earlier`` marks, which ends their turns."""
        if not self._needs_poll():
            self._stop_poll()
            return
        began, marks = thread_time(), {each: each.threads.mark() for each in self._running}
        if marks == earlier:
            self._note([], self._suspects())
        self._poll_later(marks, max(POLL_SECONDS, (thread_time() - began) * len(_POLLED) / POLL_SHARE_MAX))

    def commit(self, draft: Draft, loan: Loan) -> Changes:
        copy = self.note(draft)
        changes = copy.commit(draft)
        self._end(draft)
        if changes and loan.is_open:
            self._unapplied.add(loan)
        return changes

    def discard(self, draft: Draft, loan: Loan, has_raised: bool) -> None:
        if draft in self._running:
            self._is_spoiled |= has_raised
            draft.has_failed = True
            if self.note(draft).discard(draft):
                loan.warn_of_kept_change()
            self._end(draft)

    def _end(self, draft: Draft) -> None:
        self._running.remove(draft)
        self._marks.pop(draft, None)
        self._unwatched.discard(draft)
        draft.is_running = False
        if len(self._running) < 2:
            self._stop_poll()
        if self._head_start is not None and self._head_start.draft is draft:
            self._end_head_start()


class Loan:
    """The use of a `Shared` object by one step, from the handler's side."""

    def __init__(self, shared: Shared, name: str, step: str) -> None:
        self._shared = shared
        self.name = name
        self._step = step
        self.is_open = True
        """Whether the handler still waits for the step."""

    @property
    def has_data(self) -> bool:
        """Whether the object has anything whose changes a step records."""
        return self._shared.has_data

    def __enter__(self) -> Self:
        self.is_open = True
        return self

    def __exit__(self, *_: object) -> None:
        self.is_open = False
        self._shared.release(self)

    def draft(self) -> _Drafting:
        """In the step: provide the object for one execution, and undo the changes that it does not commit.

        The copy shares files and tables with the object. If the step changes those, only a replay can retry it."""
        return _Drafting(self._shared, self)

    def warn_of_kept_change(self) -> None:
        warn_once(
            f"{self._step} has not finished, but its change to `{self.name}` may stay, so that a retry repeats it. "
            "A parallel step has built on the same value, or has run at the same moment. Let tools make such changes "
            "last, and create the containers that they share before the run"
        )

    def apply(self, changes: Changes) -> None:
        """Apply the step's record to the handler's object. Raises TerminalError."""
        apply_changes(self._shared.value, changes, self.name, self._step)


class _Drafting:
    """The context of `Loan.draft`. An asynchronous generator would cost several times as much."""

    def __init__(self, shared: Shared, loan: Loan) -> None:
        self._shared = shared
        self._loan = loan

    async def __aenter__(self) -> Draft:
        self._draft = await self._shared.begin(self._loan)
        watch_data(self._loan.name, self._shared.value, compared=self._shared.uncopied(), copy=self._draft.value)
        return self._draft

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._shared.discard(self._draft, self._loan, has_raised=error is not None)


class Draft:
    """The use of a `Shared` object by one execution of a step, which gets it as ``value``."""

    def __init__(self, shared: Shared | None, loan: Loan, value: Any) -> None:
        """``shared`` is None if the object has no data."""
        self._shared = shared
        self._loan = loan
        self.value = value
        self.is_running = True
        self.has_failed = False
        self.threads = Threads()

    def watch(self, work: Awaitable[T]) -> Awaitable[T]:
        """Wrap the user's code, so that its changes are told from those of parallel steps."""
        return work if self._shared is None else self._watched(work)

    def commit(self) -> Changes:
        """Return the record for `Loan.apply`, which must be encoded at once. Raises InvalidValue."""
        return [] if self._shared is None else self._shared.commit(self, self._loan)

    async def _watched(self, work: Awaitable[T]) -> T:
        follow(self)
        return await self.in_turns(work)

    async def in_turns(self, work: Awaitable[T]) -> T:
        assert self._shared is not None, "only then is it followed"
        return await self._take_turns(self._shared, work.__await__())

    @coroutine
    def _take_turns(self, shared: Shared, work: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        error: BaseException | None = None
        while True:
            is_watched = self.is_running and shared.begin_turn(self)
            if is_leftover := self.has_failed:
                shared.note_leftover(None)
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as end:
                return cast("T", end.value)
            finally:
                error = None
                if is_watched and self.is_running:
                    shared.note(self, is_certain=True)
                elif is_leftover and shared.note_leftover(self):
                    retry_by_replay(self._loan.name)
            try:
                yield awaited
            except BaseException as thrown:  # noqa: BLE001 - it is passed on
                error = thrown


def _roots(value: Any, opaque: tuple[type, ...]) -> list[Any]:
    """Return the outermost parts. The object itself is one whoever has defined it, unless it is a client."""
    kind: Any = value.__class__
    if is_data(kind, opaque) and not is_object(value):
        return parts_among([value], opaque)
    is_plain = is_object(value) or (hasattr(value, "__dict__") and is_python_class(kind))
    return [value] if is_plain and not isinstance(value, (*opaque, Enum)) and not is_shared_client(value) else []
