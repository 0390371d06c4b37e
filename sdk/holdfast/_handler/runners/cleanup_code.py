"""Tells whether code is cleanup: a ``finally`` block, the exit of a context manager, or an ``except`` clause.

A clause that can only end by raising is cleanup at any time. Any other may be a long fallback.

No exception is in flight while such code runs after a success, so only the frames show it. They are judged by their
bytecode. The source would not do: replay depends on the answer, and the file may be missing or have changed.
"""

from __future__ import annotations

import dis
import gc
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from types import AsyncGeneratorType, CodeType, FrameType
from typing import Any

from holdfast._handler.diagnostics.location import OWNERS

_EXITS = ("__exit__", "__aexit__")
_MATCHES = ("CHECK_EXC_MATCH", "CHECK_EG_MATCH")
_AWAITS = ("GET_AWAITABLE", "GET_ANEXT")
_NO_SUCCESSOR = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
_CANCELLATIONS = ("CancelledError", "BaseException")

CODES_MAX = 10_000
"""Most code objects whose cleanup is cached; the cache is cleared when it is full."""
_cleanup_offsets: dict[int, tuple[CodeType, frozenset[int]]] = {}  # By id, since hashing code is slow.


class CleanupTest:
    """An ``except`` clause that the handler may get past counts only if it was entered after the cancellation."""

    def __init__(self, earlier: Iterable[FrameType]) -> None:
        """``earlier`` are the frames in which the handler waits before it gets the successes of its steps."""
        self._in_earlier_clause = set(filter(_is_in_handler, earlier))

    def includes(self, frames: Sequence[FrameType]) -> bool:
        is_in_clause = any(_is_in_handler(frame) and frame not in self._in_earlier_clause for frame in frames)
        return is_in_clause or any(map(_is_in_cleanup_block, frames)) or _is_in_exit(frames)


def is_running_cleanup(outermost: CodeType) -> bool:
    """Return whether the program's code that a call of ``outermost`` has led to is cleanup, whatever a cancellation
    does. The exits of the SDK's own context managers have rules of their own. Every step and call asks this."""
    frame: FrameType | None = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    is_in_block = has_exit = False
    while frame is not None and (code := frame.f_code) is not outermost:
        if OWNERS[code.co_filename] is not None:
            is_in_block = is_in_block or _is_in_cleanup_block(frame)
            has_exit = has_exit or code.co_name in _EXITS
        frame = frame.f_back
    if frame is None:  # The frames beyond the handler's would differ on replay.
        return False
    return is_in_block or (
        has_exit and _is_in_exit([it for it in running_frames(outermost) if not _is_exit_of_sdk(it)])
    )


def waits_in_cleanup(coroutine: Any) -> bool:
    return CleanupTest(frames := [*waiting_frames(coroutine)]).includes(frames)


def _is_exit_of_sdk(frame: FrameType) -> bool:
    return frame.f_code.co_name in _EXITS and _package_of(frame) == "holdfast"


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


def _is_in_handler(frame: FrameType) -> bool:
    return frame.f_lineno in handler_lines(frame.f_code, only_finally=False)


def _is_in_exit(frames: Sequence[FrameType]) -> bool:
    """Return whether these frames, outermost first, are leaving a context manager that cleans up.

    A task group's exit waits for ordinary work, and agent frameworks call tools in theirs."""
    is_leaving = False
    for frame, inner in zip(frames, [*frames[1:], None], strict=True):
        is_exit = frame.f_code.co_name in _EXITS
        if _package_of(frame) == "contextlib":  # It only passes the exit on, to a generator or another manager.
            is_leaving = is_leaving or is_exit
            continue
        is_wrapper = not is_exit and inner is not None and _is_exit_of_framework(inner)
        if (is_exit or is_leaving) and not (is_wrapper or _is_of_framework(frame)):
            return True
        is_leaving = False
    return is_leaving


def _is_exit_of_framework(frame: FrameType) -> bool:
    return frame.f_code.co_name == "leave_group" or (frame.f_code.co_name in _EXITS and _is_of_framework(frame))


def _is_of_framework(frame: FrameType) -> bool:
    package = _package_of(frame)
    return package == "anyio" or (package != "holdfast" and OWNERS[frame.f_code.co_filename] is None)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def is_at_last_await(frame: FrameType) -> bool:
    """Return whether a suspended frame will await nothing more, and has no cleanup that a CancelledError would run."""
    bytecode: Any = dis.Bytecode(frame.f_code)
    instructions = {each.offset: each for each in bytecode}
    targets = _exception_targets(bytecode)
    at = max(offset for offset in instructions if offset <= frame.f_lasti)
    return not (_cleans_up(instructions, targets, at) or _may_await(instructions, targets, at))


def _cleans_up(instructions: dict[int, dis.Instruction], targets: dict[int, int], at: int) -> bool:
    while at in targets:
        at = targets[at]
        if instructions[at].opname == "PUSH_EXC_INFO":
            handler = [each for offset, each in instructions.items() if targets.get(offset) == targets[at]]
            if not any(each.opname in _MATCHES for each in handler) or any(
                each.argval in _CANCELLATIONS for each in handler
            ):
                return True
    return False


def _may_await(instructions: dict[int, dis.Instruction], targets: dict[int, int], at: int) -> bool:
    reached = _reachable([at], [*_edges(instructions), *targets.items()])
    return any(instructions[offset].opname in _AWAITS for offset in reached)


def raising_lines(code: CodeType) -> frozenset[int]:
    """Return the lines of the code's ``except`` clauses from which only an error leads out."""
    if not (lines := handler_lines(code, only_finally=False)):
        return lines
    instructions = {each.offset: each for each in dis.Bytecode(code)}
    line_at = {at: line for start, end, line in code.co_lines() if line is not None for at in range(start, end, 2)}
    exits = [
        at
        for at, each in instructions.items()
        if each.opname.startswith("RETURN")
        or (at in line_at and line_at[at] not in lines and each.opname.startswith("CALL"))
    ]
    leaving = _reachable(exits, [(end, start) for start, end in _edges(instructions)])
    return lines - {line_at.get(at) for at in leaving}


def _edges(instructions: dict[int, dis.Instruction]) -> Iterator[tuple[int, int]]:
    """Yield the offsets of each instruction and of each that may follow it without an error."""
    for at, following in pairwise(instructions):
        if not instructions[at].opname.startswith(_NO_SUCCESSOR):
            yield at, following
    yield from ((at, each.argval) for at, each in instructions.items() if each.opcode in dis.hasjrel)


def _reachable(starts: list[int], edges: Iterable[tuple[int, int]]) -> set[int]:
    ends: dict[int, list[int]] = {}
    for start, end in edges:
        ends.setdefault(start, []).append(end)
    pending, reached = [*starts], set(starts)
    while pending:
        pending += (new := [end for end in ends.get(pending.pop(), ()) if end not in reached])
        reached.update(new)
    return reached


def _exception_targets(bytecode: Any) -> dict[int, int]:
    """Return where an error leads from each offset."""
    return {at: entry.target for entry in bytecode.exception_entries for at in range(entry.start, entry.end, 2)}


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
    while awaitable is not None:
        if type(awaitable).__name__ in ("async_generator_asend", "async_generator_athrow"):  # These have no attributes.
            awaitable = next(filter(_is_generator, gc.get_referents(awaitable)), None)
        if (frame := _first_of(awaitable, "cr_frame", "ag_frame", "gi_frame")) is not None:
            yield frame
        awaitable = _first_of(awaitable, "cr_await", "ag_await", "gi_yieldfrom")


def _is_generator(value: object) -> bool:
    return type(value) is AsyncGeneratorType


def _first_of(value: object, *attributes: str) -> Any:
    return next((getattr(value, name) for name in attributes if hasattr(value, name)), None)


@lru_cache(maxsize=1_024)
def handler_lines(code: CodeType, *, only_finally: bool) -> frozenset[int]:
    """Return the lines of the code's ``finally`` blocks, and perhaps of its ``except`` clauses.

    Python compiles ``finally`` at least twice, and one copy is an exception handler that matches no class. A handler
    begins with PUSH_EXC_INFO, and its instructions are those from which an error leads to where that one's does."""
    bytecode: Any = dis.Bytecode(code)
    instructions = [each for each in bytecode if each.opname not in ("NOP", "EXTENDED_ARG")]
    targets = _exception_targets(bytecode)
    skipped = ("POP_TOP", "WITH_EXCEPT_START") if only_finally else ("WITH_EXCEPT_START",)
    starts = [(first, second) for first, second in pairwise(instructions) if first.opname == "PUSH_EXC_INFO"]
    entries = {first.offset: targets[first.offset] for first, _ in starts}
    handlers = {entries[first.offset] for first, second in starts if second.opname not in skipped}
    if only_finally:
        handlers -= {targets.get(each.offset) for each in instructions if each.opname in _MATCHES}
    lines = set[int]()
    for instruction in instructions:
        target = targets.get(instruction.offset)
        while target is not None and target not in handlers:
            target = targets.get(entries.get(target, target))  # The body of a `try` is no part of its handler.
        if target is not None and instruction.opname not in ("PUSH_EXC_INFO", "RERAISE"):
            lines.add(instruction.positions.lineno)
    return frozenset(lines)
