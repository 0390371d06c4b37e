"""Tells from the bytecode whether two operations of a handler are in one loop, already in its first round.

Paths through ``except`` and ``finally`` blocks are not followed, so a loop that only retries after an error is none.
"""

from __future__ import annotations

import dis
from bisect import bisect_right
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType

from holdfast._handler.diagnostics.location import OWNERS

CallPath = tuple[tuple[CodeType, int], ...]
"""The functions on a task's stack, outermost first, each with the offset of its current instruction."""

_RUNNERS = str(Path(__file__).parents[1] / "runners")
_AWAIT_JUMP = "JUMP_BACKWARD_NO_INTERRUPT"  # Each `await` is a small loop of its own.
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", _AWAIT_JUMP)
_UNCONDITIONAL_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD")


def call_path(frame: FrameType | None) -> CallPath:
    """Return the calls that lead to ``frame`` in its task, without those of the SDK and of asyncio."""
    calls: list[tuple[CodeType, int]] = []
    while frame is not None and not (file := frame.f_code.co_filename).startswith(_RUNNERS):
        if OWNERS[file] is not None:
            calls.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return tuple(reversed(calls))


def follows_in_loop(first: CallPath, second: CallPath) -> bool:
    """Return whether ``second`` comes after ``first`` in the body of a loop, or in functions that the body calls."""
    is_repeated = False
    for (code, earlier), (other, later) in zip(first, second, strict=False):
        if code is not other:
            return False
        is_repeated = is_repeated or _leads_to(code, later, earlier)
        if earlier != later:
            return is_repeated and earlier < later
    return False


@lru_cache(maxsize=1_024)
def _leads_to(code: CodeType, start: int, goal: int) -> bool:
    """Return whether execution can go on from the offset ``start`` to the expression at the offset ``goal``."""
    instructions = list(dis.get_instructions(code))
    offsets = [each.offset for each in instructions]

    def index_at(offset: int) -> int:
        return bisect_right(offsets, offset) - 1  # A frame's offset may lie in the cache that follows its instruction.

    def successors(index: int) -> list[int]:
        each = instructions[index]
        if each.opname in _ENDS:
            return []
        jumps = [index_at(each.argval)] if each.opcode in dis.hasjrel else []
        return jumps if each.opname in _UNCONDITIONAL_JUMPS else [*jumps, index + 1]

    reached: set[int] = set()
    pending = successors(index_at(start))
    while pending:
        if (index := pending.pop()) not in reached:
            reached.add(index)
            pending += successors(index)
    # The condition of a `while` is compiled twice, so a copy from the same place in the source counts too.
    places = [(each.opcode, each.positions) for each in instructions]
    return any(places[index] == places[index_at(goal)] for index in reached)
