"""Reads from bytecode how the handler's code uses an operation of the context.

Each function says yes only for instructions that prove it. Any other shape, as from a new release of Python, is a no.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import CodeType, FrameType

SITES_MAX = 1_000
"""Most functions, and most places in them, whose analysis is cached."""

_PADDING = frozenset(("CACHE", "EXTENDED_ARG", "KW_NAMES", "NOP", "NOT_TAKEN", "PRECALL", "PUSH_NULL"))
_CALLS = frozenset(("CALL", "CALL_FUNCTION_EX", "CALL_KW"))


def is_discarded(frame: FrameType, method: str) -> bool:
    """Return whether the frame calls ``method`` as a statement, or returns its result to a caller that does so."""
    following = _next_operation(frame)
    if following == "POP_TOP":
        return _is_call_of(frame.f_code, frame.f_lasti, method)
    if following != "RETURN_VALUE" or frame.f_code.co_flags & (CO_COROUTINE | CO_GENERATOR | CO_ASYNC_GENERATOR):
        return False
    outer, code = frame.f_back, frame.f_code
    return outer is not None and _is_call_of(code, frame.f_lasti, method) and is_discarded(outer, code.co_name)


def _next_operation(frame: FrameType) -> str:
    """Every sleep pays for this, so it does not disassemble the function."""
    code = frame.f_code.co_code
    for offset in range(frame.f_lasti + 2, len(code), 2):
        if (name := dis.opname[code[offset]]) not in _PADDING:
            return name
    return ""


@lru_cache(maxsize=SITES_MAX)
def _is_call_of(code: CodeType, offset: int, name: str) -> bool:
    """Return whether ``name`` is called directly, unlike in ``waits.extend(map(ctx.sleep, times))``."""
    instructions, index = _locate(code, offset)
    return instructions[index].opname in _CALLS and any(each.argval == name for each in _leading(instructions, index))


@lru_cache(maxsize=SITES_MAX)
def _instructions(code: CodeType) -> list[dis.Instruction]:
    return [each for each in dis.get_instructions(code) if each.opname not in _PADDING]


def _locate(code: CodeType, offset: int) -> tuple[list[dis.Instruction], int]:
    """Return the instructions, and the index of the one that runs at ``offset``."""
    instructions = _instructions(code)
    return instructions, sum(each.offset <= offset for each in instructions) - 1


def _leading(instructions: list[dis.Instruction], index: int) -> list[dis.Instruction]:
    """Return the earlier parts of an expression that start where it does: ``ctx`` and ``run`` for ``ctx.run(f)``."""
    start = _start(instructions[index])
    return [each for each in instructions[:index] if _start(each) == start] if start is not None else []


def _start(instruction: dis.Instruction) -> tuple[int | None, int] | None:
    """Return the line and column at which the instruction's expression starts, if Python has kept columns."""
    positions = instruction.positions
    return None if positions is None or positions.col_offset is None else (positions.lineno, positions.col_offset)
