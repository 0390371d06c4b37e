"""Reads from bytecode where a function handles errors, and what it may do next.

The source would not do: replay depends on the answers, and the file may be missing or have changed.
"""

from __future__ import annotations

import dis
from bisect import bisect_left
from collections.abc import Collection, Iterator, Mapping
from enum import Enum, auto
from functools import lru_cache
from itertools import islice, pairwise
from math import inf
from operator import attrgetter
from types import CodeType
from typing import Any, cast

_MATCHES = ("CHECK_EXC_MATCH", "CHECK_EG_MATCH")
_FILLERS = ("NOP", "EXTENDED_ARG", "NOT_TAKEN")
_NO_SUCCESSOR = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
_EXIT_AWAIT = 2
"""The argument of GET_AWAITABLE at the end of an ``async with``."""
_CANCELLATIONS = ("CancelledError", "BaseException")
_CATCHING_ANY = (*_CANCELLATIONS, "Cancelled")
_CATCHING = (*_CATCHING_ANY, "TerminalError", "Exception")
"""The classes of the error that a handler's cancellation raises. A refusal may have only the former ones."""
_CATCHING_UNKNOWN = ("OutcomeUnknown", "Exception", "BaseException")


class _Handlers:
    """A handler begins with PUSH_EXC_INFO. Its instructions are those from which an error leads to where that one's
    does, and that offset identifies it."""

    def __init__(self, code: CodeType) -> None:
        bytecode: Any = dis.Bytecode(code)
        self.by_offset: dict[int, Any] = {each.offset: each for each in bytecode}
        self.instructions = [each for each in self.by_offset.values() if each.opname not in _FILLERS]
        self.targets = _exception_targets(bytecode)
        self.successors, self.predecessors = dict[int, list[int]](), dict[int, list[int]]()
        for start, end in _edges(self.by_offset):
            self.successors.setdefault(start, []).append(end)
            self.predecessors.setdefault(end, []).append(start)
        self._indexes: dict[int | None, list[int]] = {}  # of the instructions, by where an error leads from them
        for index, each in enumerate(self.instructions):
            self._indexes.setdefault(self.targets.get(each.offset), []).append(index)
        starts = [pair for pair in pairwise(self.instructions) if pair[0].opname == "PUSH_EXC_INFO"]
        self.entries = {first.offset: self.targets[first.offset] for first, _ in starts}
        """The handler that begins at each such offset."""
        self.openings: dict[int, Any] = {self.targets[first.offset]: second for first, second in starts}
        """The second instruction of each handler."""

    def lines(self, handlers: Collection[int]) -> frozenset[int]:
        lines = set[int]()
        for target, indexes in self._indexes.items():
            while target is not None and target not in handlers:  # The body of a `try` is no part of its handler.
                target = self.targets.get(self.entries.get(target, target))
            for each in () if target is None else map(self.instructions.__getitem__, indexes):
                if (line := _line_of(each)) is not None and each.opname not in ("PUSH_EXC_INFO", "RERAISE"):
                    lines.add(line)
        return frozenset(lines)

    def entries_around(self, offset: int) -> Iterator[int]:
        while (offset := self.targets.get(offset, -1)) >= 0:
            if offset in self.entries:
                yield offset

    def handlers_around(self, offset: int) -> Iterator[int]:
        while (offset := self.targets.get(offset, -1)) >= 0:
            if offset in self.openings:
                yield offset

    def takes_cancellation(self, handler: int) -> bool:
        """Return whether it is a ``finally`` block, or has a clause that a plain CancelledError enters."""
        if self.openings[handler].opname == "WITH_EXCEPT_START":
            return False
        own = [self.instructions[index] for index in self._indexes[handler]]
        return not any(each.opname in _MATCHES for each in own) or any(each.argval in _CANCELLATIONS for each in own)

    def clauses(self, handler: int, classes: Collection[str]) -> Iterator[tuple[int, bool]]:
        """Yield the first line of each ``except`` clause, and whether it would catch one of the classes."""
        following = self._index_at(self.openings[handler].offset)
        for index in self._indexes[handler]:
            if (match := self.instructions[index]).opname in _MATCHES:
                yield match.positions.lineno, any(each.argval in classes for each in self.instructions[following:index])
                jump = next(each for each in islice(self.instructions, index, None) if each.opcode in dis.hasjrel)
                following = self._index_at(jump.argval)
                if match.opname == "CHECK_EG_MATCH":  # Its jump leads to code that tidies the stack.
                    following += 1
        if (last := self.instructions[following]).opname == "POP_TOP":
            yield last.positions.lineno, True

    def _index_at(self, offset: int) -> int:
        return bisect_left(self.instructions, offset, key=attrgetter("offset"))

    def catching_clause(self, handler: int, classes: Collection[str] = _CATCHING) -> frozenset[int]:
        """Return the lines of the handler's clause that a cancellation would enter, to judge by the names in it."""
        for (first, catches), (end, _) in pairwise([*self.clauses(handler, classes), (inf, False)]):
            if catches:
                return frozenset(line for line in self.lines({handler}) if first <= line < end)
        return frozenset()


@lru_cache(maxsize=64)
def _handlers_of(code: CodeType) -> _Handlers:
    """The main function of an agent framework takes a tenth of a second to read, and a cancellation asks often."""
    return _Handlers(code)


@lru_cache(maxsize=1_024)
def handler_lines(code: CodeType, *, only_finally: bool) -> frozenset[int]:
    """Return the lines of the code's ``finally`` blocks, and perhaps of its ``except`` clauses.

    Python compiles ``finally`` at least twice, and one copy is an exception handler that matches no class."""
    found = _handlers_of(code)
    skipped = ("POP_TOP", "WITH_EXCEPT_START") if only_finally else ("WITH_EXCEPT_START",)
    handlers = {handler for handler, opening in found.openings.items() if opening.opname not in skipped}
    if only_finally:
        handlers -= {found.targets.get(each.offset) for each in found.instructions if each.opname in _MATCHES}
    return found.lines(handlers)


@lru_cache(maxsize=1_024)
def catching_lines(code: CodeType) -> frozenset[int]:
    """Return the lines of the ``except`` clauses that a cancellation would enter.

    That includes those for an unknown outcome, which a stopped step raises instead."""
    found, kinds = _handlers_of(code), (_CATCHING, _CATCHING_UNKNOWN)
    return frozenset(line for each in found.openings for names in kinds for line in found.catching_clause(each, names))


class Sequel(Enum):
    """What a function does after an ``except`` clause."""

    RAISES = auto()
    RETURNS = auto()
    """It neither waits for anything, nor enters the same ``try`` again."""
    GOES_ON = auto()


@lru_cache(maxsize=1_024)
def sequel_of_clause(code: CodeType, entry: int) -> Sequel | None:
    """Judge the clause that an error enters at this offset, if that catches a cancellation only as an Exception."""
    found = _handlers_of(code)
    handler = found.targets.get(entry)
    lines = found.catching_clause(handler) if entry in found.entries and handler is not None else None
    if handler is None or not lines or lines == found.catching_clause(handler, _CATCHING_ANY):
        return None
    body = lines - {min(lines)} or lines
    if body <= raising_lines(code):
        return Sequel.RAISES
    instructions = found.by_offset
    starts = [at for at, each in instructions.items() if _line_of(each) in body and at >= entry]
    later = [instructions[at] for at in _reachable(starts, found.successors)]
    cleanup = handler_lines(code, only_finally=False)
    is_repeated = any(entry in found.entries_around(each.offset) for each in later)
    waits = any(_is_wait(each) and _line_of(each) not in cleanup for each in later)
    return Sequel.GOES_ON if is_repeated or waits else Sequel.RETURNS


def _line_of(instruction: Any) -> int | None:
    return cast("int | None", instruction.positions.lineno)


def _is_wait(instruction: dis.Instruction) -> bool:
    is_result = instruction.opname.startswith("LOAD_") and instruction.opname.endswith(("ATTR", "METHOD"))
    is_await = instruction.opname == "GET_AWAITABLE" and instruction.arg != _EXIT_AWAIT
    return is_await or (is_result and instruction.argval == "result")


@lru_cache(maxsize=1_024)
def clause_entries(code: CodeType, offset: int) -> tuple[int, ...]:
    """Return the offsets at which an error here may enter handlers, innermost first."""
    return tuple(_handlers_of(code).entries_around(offset))


@lru_cache(maxsize=1_024)
def may_catch(code: CodeType, offset: int, *, counts_with: bool = True) -> bool:
    """Return whether the code may go on after an error here: through a clause, a ``with``, or a jump out of
    ``finally``."""
    found = _handlers_of(code)
    instructions = found.by_offset
    for entry in found.entries_around(offset):
        handler = found.entries[entry]
        if found.openings[handler].opname == "WITH_EXCEPT_START":
            if counts_with:
                return True
            continue
        if any(found.clauses(handler, ())) and not found.lines({handler}) <= raising_lines(code):
            return True
        for at in _reachable([entry], found.successors):
            if instructions[at].opname.startswith("RETURN") or entry in found.entries_around(at):
                return True
    return False


@lru_cache(maxsize=1_024)
def count_open_withs(code: CodeType, offset: int) -> int:
    found = _handlers_of(code)
    handlers = (found.entries[entry] for entry in found.entries_around(offset))
    return sum(found.openings[handler].opname == "WITH_EXCEPT_START" for handler in handlers)


@lru_cache(maxsize=1_024)
def may_return_true(code: CodeType) -> bool:
    """Return whether the code has a ``return`` of anything but a false constant."""
    for before, each in pairwise(dis.Bytecode(code)):
        value = each if each.opname == "RETURN_CONST" else before
        is_constant = value.opname.endswith(("_CONST", "_CONSTANT")) and value.argrepr in ("None", "False")
        is_return = each.opname in ("RETURN_VALUE", "RETURN_CONST")
        if is_return and (not is_constant or (each.is_jump_target and value is before)):
            return True
    return False


@lru_cache(maxsize=1_024)
def cleans_up(code: CodeType, offset: int) -> bool:
    """Return whether a CancelledError at this wait would enter ``finally`` or ``except``. A ``with`` does not count."""
    found = _handlers_of(code)
    return any(map(found.takes_cancellation, found.handlers_around(offset)))


@lru_cache(maxsize=1_024)
def leads_to_cleanup(code: CodeType, offset: int) -> bool:
    """Return whether a CancelledError at this wait, or after it, may enter cleanup that awaits or sends.

    An ``async with`` counts only if it is not open yet. Otherwise the frame shows what kind of exit it has."""
    found = _handlers_of(code)
    instructions = found.by_offset
    start = max(at for at in instructions if at <= offset)
    later = {each for at in _reachable([start], found.successors) for each in found.handlers_around(at)}
    is_exit = {each for each in later if found.openings[each].opname == "WITH_EXCEPT_START"}
    exits = is_exit.difference(found.handlers_around(offset))
    lines = found.lines({each for each in later - is_exit if found.takes_cancellation(each)})
    return any(
        (each.opname == "GET_AWAITABLE" or each.argval == "send")
        and (_line_of(each) in lines or found.targets.get(each.offset) in exits)
        for each in found.instructions
    )


@lru_cache(maxsize=1_024)
def raising_lines(code: CodeType) -> frozenset[int]:
    """Return the lines of the code's ``except`` clauses from which only an error leads out."""
    if not (lines := handler_lines(code, only_finally=False)):
        return lines
    found = _handlers_of(code)
    line_at = {at: line for start, end, line in code.co_lines() if line is not None for at in range(start, end, 2)}
    exits = [
        at
        for at, each in found.by_offset.items()
        if each.opname.startswith("RETURN")
        or (at in line_at and line_at[at] not in lines and each.opname.startswith("CALL"))
    ]
    leaving = _reachable(exits, found.predecessors)
    return lines - {line_at.get(at) for at in leaving}


def _edges(instructions: dict[int, dis.Instruction]) -> Iterator[tuple[int, int]]:
    """Yield the offsets of each instruction and of each that may follow it without an error."""
    for at, following in pairwise(instructions):
        if not instructions[at].opname.startswith(_NO_SUCCESSOR):
            yield at, following
    yield from ((at, each.argval) for at, each in instructions.items() if each.opcode in dis.hasjrel)


def _reachable(starts: list[int], ends: Mapping[int, list[int]]) -> set[int]:
    pending, reached = [*starts], set(starts)
    while pending:
        pending += (new := [end for end in ends.get(pending.pop(), ()) if end not in reached])
        reached.update(new)
    return reached


def _exception_targets(bytecode: Any) -> dict[int, int]:
    """Return where an error leads from each offset."""
    return {at: entry.target for entry in bytecode.exception_entries for at in range(entry.start, entry.end, 2)}
