"""Tells whether code is cleanup: a ``finally`` block, the exit of a context manager, or an ``except`` clause.

A clause that can only end by raising is cleanup at any time. Any other may be a fallback, so it counts only if the
handler enters it after a cancellation, and if that would have entered it too.

No exception is in flight while such code runs after a success, so only the frames show it; see `control_flow`.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Container, Iterable, Iterator, Sequence
from traceback import walk_tb
from types import AsyncGeneratorType, CodeType, FrameType, FunctionType, MethodType
from typing import Any, NamedTuple

from holdfast._handler.diagnostics.location import OWNERS
from holdfast._handler.runners.control_flow import (
    catching_lines,
    cleans_up,
    handler_lines,
    leads_to_cleanup,
    may_catch,
    raising_lines,
)
from holdfast._handler.runners.exits import EXITS, GENERATOR_EXITS, passes_errors

_FRAMEWORKS = ("anyio", "pydantic_ai", "pydantic_graph")
"""The packages that do ordinary work in their exits, besides those whose frames an adapter skips."""

Place = tuple[FrameType, int | None]
"""A frame and one of its lines."""

CODES_MAX = 10_000
"""Most code objects whose cleanup is cached; the cache is cleared when it is full."""
_cleanup_offsets: dict[int, tuple[CodeType, frozenset[int]]] = {}  # By id, since hashing code is slow.


class CleanupCall(NamedTuple):
    """The outermost frame that cleans up, and the places in its task that have led to it."""

    frame: FrameType
    site: tuple[object, ...]

    @staticmethod
    def among(frames: Sequence[FrameType]) -> CleanupCall | None:
        for index, frame in enumerate(frames):
            if frame.f_code.co_name in EXITS or _is_in_cleanup_block(frame):
                return CleanupCall(frame, (frames[0], *((each.f_code, each.f_lasti) for each in frames[:index])))
        return None


class CleanupTest:
    """Judges the frames of a handler that is owed its cancellation."""

    def __init__(self, earlier: Iterable[FrameType], spared: Iterable[CleanupCall | None] = ()) -> None:
        """``earlier`` are the frames in which the handler waits when the cancellation comes. ``spared`` is the cleanup
        that is under way then."""
        self._in_earlier_clause = set(filter(_is_in_catching_clause, earlier))
        self._spared = {call.site: call.frame for call in spared if call is not None}

    def includes_running(self, outermost: CodeType) -> bool:
        """Another call of the spared cleanup is a loop's next round, which may consist of nothing else."""
        frames = running_frames(outermost)
        call = CleanupCall.among(frames) if self._spared else None
        is_next_round = call is not None and self._spared.get(call.site, call.frame) is not call.frame
        return not is_next_round and self.includes(frames)

    def includes(self, frames: Sequence[FrameType]) -> bool:
        """In Python 3.11, ``wait_for`` awaits ordinary work in a clause, so asyncio's own clauses don't count."""
        own = [frame for frame in frames if _package_of(frame) != "asyncio"]
        is_in_clause = any(_is_in_catching_clause(frame) and frame not in self._in_earlier_clause for frame in own)
        return is_in_clause or any(map(_is_in_cleanup_block, own)) or _is_in_exit(frames)


def running_cleanup(outermost: CodeType) -> CleanupCall | None:
    """Return the cleanup that the program is in since a call of ``outermost``, whatever a cancellation does.

    The exits of the SDK's own context managers have rules of their own. Every step and call asks this."""
    frame: FrameType | None = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    is_in_block = has_exit = False
    while frame is not None and (code := frame.f_code) is not outermost:
        if OWNERS[code.co_filename] is not None:
            is_in_block = is_in_block or _is_in_cleanup_block(frame)
            has_exit = has_exit or code.co_name in EXITS
        frame = frame.f_back
    if frame is None or not (is_in_block or has_exit):  # The frames beyond the handler's would differ on replay.
        return None
    frames = running_frames(outermost)
    is_cleanup = is_in_block or _is_in_exit([each for each in frames if not _is_exit_of_sdk(each)])
    return CleanupCall.among(frames) if is_cleanup else None


def waits_in_cleanup(coroutine: Any) -> bool:
    return CleanupTest(frames := [*waiting_frames(coroutine)]).includes(frames)


def cleanup_under_way(coroutine: Any) -> FrameType | None:
    """Return the outermost frame of the cleanup in which the coroutine waits."""
    frames = [*waiting_frames(coroutine)]
    call = CleanupCall.among(frames) if CleanupTest(frames).includes(frames) else None
    return None if call is None else call.frame


def has_cleanup_ahead(coroutine: Any) -> bool:
    """Return whether the program's own cleanup is under way in a coroutine, or would follow its cancellation."""
    for awaitable, frame in _awaited_chain(coroutine):
        code = frame.f_code
        if OWNERS[code.co_filename] is not None and (
            cleans_up(code, frame.f_lasti)
            or frame.f_lineno in handler_lines(code, only_finally=False)
            or code.co_name in EXITS
            or any(map(_is_own_exit, gc.get_referents(awaitable)))
        ):
            return True
    return False


def may_need_result(coroutine: Any) -> bool:
    """Return whether the result that a coroutine awaits may decide what the program's own cleanup awaits or sends."""
    return any(
        leads_to_cleanup(frame.f_code, frame.f_lasti)
        or any(_is_own_exit(each, ("__aexit__",)) for each in gc.get_referents(awaitable))
        for awaitable, frame in _awaited_chain(coroutine)
        if OWNERS[frame.f_code.co_filename] is not None and _package_of(frame) != "holdfast"
    )


def _is_own_exit(value: object, names: Sequence[str] = EXITS) -> bool:
    """A frame's stack holds the exits of its open ``with`` blocks. Those of a semaphore or a hold undo nothing."""
    function = value.__func__ if type(value) is MethodType else value
    if type(function) is not FunctionType or function.__name__ not in names:
        return False
    return OWNERS[function.__code__.co_filename] is not None or function.__module__ == "contextlib"


def is_handling(frames: Sequence[FrameType]) -> bool:
    """Return whether these frames are in cleanup, or in any ``except`` clause."""
    is_in_clause = any(frame.f_lineno in handler_lines(frame.f_code, only_finally=False) for frame in frames)
    return is_in_clause or _is_in_exit(frames)


def is_leaving(frames: Sequence[FrameType]) -> bool:
    """Like `is_handling`, and also true of a task group's exit, which waits for the cleanup of its tasks."""
    return is_handling(frames) or any(map(_is_exit_of_framework, frames))


def passing_places(coroutine: Any) -> set[Place]:
    """Return the places at which a coroutine waits, and whose ``with`` blocks catch no error."""
    return {(frame, frame.f_lineno) for each, frame in _awaited_chain(coroutine) if passes_errors(each, frame)}


def leaves_frames(error: BaseException, frames: Sequence[FrameType], passing: Container[Place]) -> bool:
    """Return whether the error is handled in one of these frames, outermost first, and none of them can catch it."""
    trace = error.__traceback__
    if trace is None or trace.tb_frame not in frames:
        return False
    outer = [(frame, frame.f_lasti, frame.f_lineno) for frame in frames[: frames.index(trace.tb_frame)]]
    return not any(
        may_catch(frame.f_code, offset, counts_with=(frame, line) not in passing)
        for frame, offset, line in [*outer, (trace.tb_frame, trace.tb_lasti, trace.tb_lineno)]
        if OWNERS[frame.f_code.co_filename] is not None and frame.f_code.co_qualname not in GENERATOR_EXITS
    )


def interrupted_cleanup(error: BaseException) -> str:
    """Return the place of the user's ``finally`` block or exit in which the error was raised, or else ""."""
    for frame, line in reversed([*walk_tb(error.__traceback__)]):
        code = frame.f_code
        if OWNERS[code.co_filename] and (code.co_name in EXITS or line in handler_lines(code, only_finally=True)):
            return f"{code.co_filename}:{line}, in {code.co_name}"
    return ""


def _is_exit_of_sdk(frame: FrameType) -> bool:
    return frame.f_code.co_name in EXITS and _package_of(frame) == "holdfast"


def _is_in_cleanup_block(frame: FrameType) -> bool:
    return frame.f_lasti in (_cleanup_offsets.get(id(frame.f_code)) or _add_offsets(frame.f_code))[1]


def _add_offsets(code: CodeType) -> tuple[CodeType, frozenset[int]]:
    if len(_cleanup_offsets) >= CODES_MAX:
        _cleanup_offsets.clear()
    lines = handler_lines(code, only_finally=True) | raising_lines(code)
    offsets = frozenset(at for start, end, line in code.co_lines() if line in lines for at in range(start, end, 2))
    entry = _cleanup_offsets[id(code)] = code, offsets
    return entry


def is_in_finally(frame: FrameType) -> bool:
    return frame.f_lineno in handler_lines(frame.f_code, only_finally=True)


def _is_in_catching_clause(frame: FrameType) -> bool:
    return frame.f_lineno in catching_lines(frame.f_code)


def _is_in_exit(frames: Sequence[FrameType]) -> bool:
    """Return whether these frames, outermost first, are leaving a context manager that cleans up.

    A task group's exit waits for ordinary work, and agent frameworks call tools in theirs."""
    is_leaving = False
    for frame, inner in zip(frames, [*frames[1:], None], strict=True):
        is_exit = frame.f_code.co_name in EXITS
        if _package_of(frame) == "contextlib":  # It only passes the exit on, to a generator or another manager.
            is_leaving = is_leaving or is_exit
            continue
        is_wrapper = not is_exit and inner is not None and _is_exit_of_framework(inner)
        if (is_exit or is_leaving) and not (is_wrapper or _is_of_framework(frame)):
            return True
        is_leaving = False
    return is_leaving


def _is_exit_of_framework(frame: FrameType) -> bool:
    return frame.f_code.co_name == "leave_group" or (frame.f_code.co_name in EXITS and _is_of_framework(frame))


def _is_of_framework(frame: FrameType) -> bool:
    package = _package_of(frame)
    return package in _FRAMEWORKS or (package != "holdfast" and OWNERS[frame.f_code.co_filename] is None)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def running_frames(outermost: CodeType, thread: int | None = None) -> list[FrameType]:
    """Return the frames of this thread or another that a call of the code has led to, outermost first."""
    frames: list[FrameType] = []
    frame = sys._getframe(1) if thread is None else sys._current_frames().get(thread)  # pyright: ignore[reportPrivateUsage]
    while frame is not None and frame.f_code is not outermost:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def waiting_frames(awaitable: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of all that it awaits."""
    return (frame for _, frame in _awaited_chain(awaitable))


def _awaited_chain(awaitable: Any) -> Iterator[tuple[Any, FrameType]]:
    while awaitable is not None:
        if type(awaitable).__name__ in ("async_generator_asend", "async_generator_athrow"):  # These have no attributes.
            awaitable = next(filter(_is_generator, gc.get_referents(awaitable)), None)
        if (frame := _first_of(awaitable, "cr_frame", "ag_frame", "gi_frame")) is not None:
            yield awaitable, frame
        awaitable = _first_of(awaitable, "cr_await", "ag_await", "gi_yieldfrom")


def _is_generator(value: object) -> bool:
    return type(value) is AsyncGeneratorType


def _first_of(value: object, *attributes: str) -> Any:
    return next((getattr(value, name) for name in attributes if hasattr(value, name)), None)
