"""Tells whether code is cleanup: a ``finally`` block, the exit of a context manager, or an ``except`` clause.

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


class CleanupTest:
    """An ``except`` clause counts only if it was entered after the cancellation. Another may be a long fallback."""

    def __init__(self, earlier: Iterable[FrameType]) -> None:
        """``earlier`` are the frames in which the handler waits before it gets the successes of its steps."""
        self._in_earlier_clause = set(filter(_is_in_handler, earlier))

    def includes(self, frames: Sequence[FrameType]) -> bool:
        is_in_clause = any(_is_in_handler(frame) and frame not in self._in_earlier_clause for frame in frames)
        return is_in_clause or any(map(is_in_finally, frames)) or _is_in_exit(frames)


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
    following = dict(pairwise(instructions))
    pending, reached = [at], set[int]()
    while pending:
        if (at := pending.pop()) in reached:
            continue
        reached.add(at)
        instruction = instructions[at]
        if at in targets:
            pending.append(targets[at])
        if instruction.opcode in dis.hasjrel:
            pending.append(instruction.argval)
        if not instruction.opname.startswith(_NO_SUCCESSOR):
            pending.append(following[at])
    return any(instructions[offset].opname in _AWAITS for offset in reached)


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
