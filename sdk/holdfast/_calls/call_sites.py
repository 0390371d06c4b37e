"""Reads from bytecode how the handler's code uses an operation of the context.

Each function says yes only for instructions that prove it. Any other shape, as from a new release of Python, is a no.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

SITES_MAX = 1_000
"""Most functions, and most places in them, whose analysis is cached."""

_PADDING = frozenset(("CACHE", "EXTENDED_ARG", "KW_NAMES", "NOP", "NOT_TAKEN", "PRECALL", "PUSH_NULL"))
_CALLS = frozenset(("CALL", "CALL_FUNCTION_EX", "CALL_KW"))
_ATTRIBUTES = frozenset(("LOAD_ATTR", "LOAD_METHOD"))
_LOCALS = frozenset(("LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK"))
_CONSTANTS = frozenset(("LOAD_CONST", "LOAD_SMALL_INT"))
_FORMATS = frozenset(("CONVERT_VALUE", "FORMAT_SIMPLE", "FORMAT_VALUE"))
_TEST_ENDINGS = ("TO_BOOL", "UNARY_NOT", "IF_FALSE", "IF_TRUE", "_OR_POP")
_KEY_FUNCTIONS = frozenset(("format", "str", "uuid3", "uuid5"))
_KEY_OPERATIONS = frozenset(("BUILD_STRING", "FORMAT_WITH_SPEC", *_FORMATS, *_ATTRIBUTES))
_VARIABLES = frozenset(("LOAD_DEREF", *_LOCALS))
_USES = (
    "BINARY_", "BUILD_", "CALL", "COMPARE_OP", "CONTAINS_OP", "COPY", "GET_ITER", "IS_OP", "JUMP_IF_", "LOAD_",
    "POP_JUMP_", "STORE_", "TO_BOOL", "UNARY_", "UNPACK_", *_FORMATS,
)  # fmt: skip
"""The beginnings of the operations that may follow a value which its expression or statement needs."""

Callee = tuple[str, ...]
"""A variable and its attributes, such as ``("self", "ctx", "run")``."""


def is_discarded(frame: FrameType, method: str) -> bool:
    """Return whether the frame calls ``method`` as a statement, or returns its result to a caller that does so."""
    following = _next_operation(frame)
    if following == "POP_TOP":
        return _is_call_of(frame.f_code, frame.f_lasti, method)
    if following != "RETURN_VALUE" or frame.f_code.co_flags & (CO_COROUTINE | CO_GENERATOR | CO_ASYNC_GENERATOR):
        return False
    outer, code = frame.f_back, frame.f_code
    return outer is not None and _is_call_of(code, frame.f_lasti, method) and is_discarded(outer, code.co_name)


@lru_cache(maxsize=SITES_MAX)
def uses_result(code: CodeType, offset: int, method: str, is_future: bool) -> bool:
    """Return whether the code takes the value of its call of ``method``, or of its await, at ``offset``.

    With ``is_future``, that is the value for which it waits at once. To return a value is not to use it.
    """
    instructions, index = _locate(code, offset)
    if instructions[index].opname != "SEND" and not _is_call_of(code, offset, method):
        return False
    if is_future:
        first, *others = instructions[index + 1 : index + 4]
        if first.opname == "GET_AWAITABLE":
            index += 3
        elif first.opname in _ATTRIBUTES and first.argval == "result" and others[0].opname in _CALLS:
            index += 2
        else:
            return False
    start = instructions[index].argval if instructions[index].opname == "SEND" else instructions[index].offset + 1
    user = next(each for each in instructions if each.offset >= start and each.opname != "END_SEND")
    if user.opname == "STORE_FAST":
        return any("LOAD_FAST" in each.opname and user.argval in each.argrepr.split(", ") for each in instructions)
    return user.opname.startswith(_USES) and not (user.opname.startswith("STORE_") and user.argval == "_")


@lru_cache(maxsize=SITES_MAX)
def sources_of_operand(code: CodeType, offset: int) -> tuple[Callee, ...]:
    """Return the calls that supply what is tested, compared or formatted at ``offset``, if no code can await it.

    The operand is either a call, or a variable that holds only results of calls and that is only looked at. Otherwise
    the result is empty, as for an optional future or one from a dict.
    """
    instructions, index = _locate(code, offset)
    current = instructions[index].opname
    if current == "COMPARE_OP" and (left := _leading(instructions, index)):
        operand: int | None = instructions.index(left[-1])
    else:
        operand = _producer(instructions, index) if current.endswith(_TEST_ENDINGS) or current in _FORMATS else None
    if operand is None:
        return ()
    if callee := _callee(instructions, operand):
        return (callee,)
    is_variable = instructions[operand].opname in (*_LOCALS, "STORE_FAST")
    # A log line may show a call that is not meant to be awaited.
    return _sources_of_variable(code, instructions[operand].argval) if is_variable and current not in _FORMATS else ()


def _sources_of_variable(code: CodeType, name: str) -> tuple[Callee, ...]:
    instructions, sources = _instructions(code), list[Callee]()
    if name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]:
        return ()
    for index, each in enumerate(instructions):
        if "FAST" not in each.opname or name not in each.argrepr.split(", "):  # Some instructions have two variables.
            continue
        if each.opname == "STORE_FAST":
            producer = _producer(instructions, index)
            sources.append(() if producer is None else _callee(instructions, producer))
            if instructions[index - 1].opname != "COPY":  # Otherwise this is `:=`, whose value is used too.
                continue
        elif each.opname not in _LOCALS:
            return ()
        if not _only_looks(code, [following.opname for following in instructions[index + 1 : index + 3]]):
            return ()
    return tuple(sources) if all(sources) else ()


def _only_looks(code: CodeType, operations: list[str]) -> bool:
    """Return whether the operations that follow a value use it up, so that no code can await it."""
    first, last = operations[0], operations[-1]
    if first == "RETURN_VALUE":
        return bool(code.co_flags & CO_COROUTINE)
    is_test = first.endswith(_TEST_ENDINGS) and not first.endswith("_OR_POP")
    return is_test or first in _FORMATS or (first in _CONSTANTS and last == "COMPARE_OP")


def _producer(instructions: list[dis.Instruction], index: int) -> int | None:
    """Return the index of the instruction whose value this one takes, or None if several branches supply it."""
    producer = index - 2 if instructions[index - 1].opname == "COPY" else index - 1
    between = range(instructions[producer].offset + 1, instructions[index].offset + 1)
    is_joined = any(each.opcode in dis.hasjrel and each.argval in between for each in instructions)
    return None if is_joined else producer


def _callee(instructions: list[dis.Instruction], index: int) -> Callee:
    """Return what a chain of calls begins with, such as ``ctx.step`` for ``ctx.step()(f)``. It is empty for others."""
    leading = _leading(instructions, index) if instructions[index].opname in _CALLS else []
    if not leading:
        return ()
    before = instructions[instructions.index(leading[0]) - 1]
    if leading[0].opname in (*_LOCALS, "LOAD_DEREF"):
        variable = leading.pop(0).argval
    elif leading[0].opname in _ATTRIBUTES and before.opname == "STORE_FAST_LOAD_FAST":  # as in a comprehension
        variable = before.argval[1]
    else:
        return ()
    return (variable, *(each.argval for each in takewhile(lambda each: each.opname in _ATTRIBUTES, leading)))


@lru_cache(maxsize=SITES_MAX)
def is_literal_name(code: CodeType, offset: int, name: str, has_item: bool) -> bool:
    """Return whether the call at ``offset`` is ``uuid("name")``, or has an ``item`` after that literal."""
    instructions, index = _locate(code, offset)
    methods = [each for each in _leading(instructions, index) if each.argval == "uuid"]
    if not methods:
        return False
    first, *others = instructions[instructions.index(methods[-1]) + 1 : index] or methods
    return first.opname == "LOAD_CONST" and first.argval == name and (has_item or not others)


class _Operation(NamedTuple):
    name: str
    argument: Any
    effect: int  # on the depth of the stack
    offset: int


@lru_cache(maxsize=SITES_MAX)
def is_combined_with_variable(code: CodeType, offset: int) -> bool:
    """Return whether the result of the call at ``offset`` goes into one string or UUID together with a variable.

    Neither the context nor a module's variable counts, since those are the same in each round of a loop.
    """
    operations = _operations(code)
    end = sum(each.offset <= offset for each in operations) - 1
    own = {each.argument for each in _expression(operations, end) if each.name in _VARIABLES}
    depth = 0  # of the stack above the result
    for index, current in enumerate(operations[end + 1 :], end + 1):
        depth += current.effect
        if depth > 0 or current.name in _PADDING:
            continue
        depth = 0  # This operation has used the result, and its own takes that place.
        parts = [each for each in _expression(operations, index) if each.name not in _PADDING]
        if not parts or any("JUMP" in each.name for each in parts):
            return False
        if current.name in _CALLS:
            callee = [parts[0], *takewhile(lambda each: each.name in _ATTRIBUTES, parts[1:])]
            if callee[-1].name in _CONSTANTS or callee[-1].argument not in _KEY_FUNCTIONS:
                return False
            parts = parts[len(callee) :]
        elif current.name not in _KEY_OPERATIONS and (current.name, current.argument) != ("BINARY_OP", "+"):
            return False
        if any(each.name in _VARIABLES and each.argument not in own for each in parts):
            return True
    return False


def _operations(code: CodeType) -> list[_Operation]:
    """Return the instructions, with each that names two variables split in two. It has one position for both."""
    operations: list[_Operation] = []
    for each in dis.get_instructions(code):
        effect = dis.stack_effect(each.opcode, each.arg, jump=False)
        if each.opname.count("_FAST") == 2:
            for verb, name in zip(each.opname.split("_FAST", 1), each.argval, strict=True):
                loads = "LOAD" in verb
                operations.append(
                    _Operation("LOAD_FAST" if loads else "STORE_FAST", name, 1 if loads else -1, each.offset)
                )
        else:
            argument = each.argrepr if each.opname == "BINARY_OP" else each.argval
            operations.append(_Operation(each.opname, argument, effect, each.offset))
    return operations


def _expression(operations: list[_Operation], end: int) -> list[_Operation]:
    """Return the operations that compute the value which the one at ``end`` leaves on the stack."""
    depth = 0
    for start in range(end, -1, -1):
        depth += operations[start].effect
        if depth > 0:
            return operations[start : end + 1]
    return []


@lru_cache(maxsize=SITES_MAX)
def position_at(code: CodeType, offset: int) -> object:
    """Return a value that identifies the expression at ``offset`` in the source."""
    instructions, index = _locate(code, offset)
    return code.co_filename, instructions[index].positions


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
