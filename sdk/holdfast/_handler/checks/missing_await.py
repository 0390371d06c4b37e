"""Notices a future that is used in place of its result, or is dropped.

Correct programs test, compare and print futures too, as in ``if not futures.get(name)``. So the handler is stopped only
if the future comes straight from the context and nothing can await it. Any other use gets a warning.
"""

from __future__ import annotations

import sys
from inspect import getattr_static
from types import FrameType, MethodType
from typing import cast

from holdfast._calls.call_sites import Callee, is_discarded, sources_of_operand
from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.core import Operations
from holdfast._handler.attempt.invocation import current, outside_replay
from holdfast._handler.diagnostics.location import innermost, is_installed
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import stop_for_mistake
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

_PLAIN = (str, bytes, int, float, list, tuple, dict, set)
_warned_lines: set[tuple[str, int]] = set()


def check_bool(remedy: str) -> None:
    """Report ``bool(future)``, which is always true."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    advice = f"write `{remedy}` to test its result, or `is not None` to test the variable"
    _report(frame, "a condition tests a future that was not awaited, which is always true", advice)


def check_eq(other: object, remedy: str) -> None:
    """Report ``future == other`` for a plain value, which could never be equal."""
    kind = type(other)
    if issubclass(kind, _PLAIN):
        frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
        _report(frame, f"a future that was not awaited is compared with {kind.__name__}", f"write `{remedy}`")


def check_str(remedy: str) -> None:
    """Report ``str(future)``, because ``f"Hello {ctx.run(compose)}"`` contains a class name."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    if not is_installed(frame):
        advice = f"write `{remedy}` for its result, or repr() for the future"
        _report(frame, "a future that was not awaited is converted to a string", advice)


def check_awaited(journal: Journal, remedy: str, method: str = "sleep") -> None:
    """Stop a handler that discards the future of this method, and so would not wait at all."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    if is_discarded(frame, method):
        stop_for_mistake(journal, f"this {method} is never awaited, in {innermost(frame)}: write `{remedy}`")


def is_result_discarded(method: str) -> bool:
    """Return whether the code that has called this method of the context drops what it returns."""
    return is_discarded(sys._getframe(2), method)  # pyright: ignore[reportPrivateUsage]


def _report(frame: FrameType, problem: str, advice: str) -> None:
    sources = sources_of_operand(frame.f_code, frame.f_lasti)
    if sources and all(_is_operation(frame, callee) for callee in sources):
        invocation = current()[0]
        if invocation is not None and invocation.active_attempt is not None:
            journal = cast("Attempt", invocation.active_attempt).journal
            stop_for_mistake(journal, f"{problem}, in {innermost(frame)}: {advice}")
    if (line := (frame.f_code.co_filename, frame.f_lineno)) not in _warned_lines:
        _warned_lines.add(line)
        logger.warning("%s, in %s: %s", problem, innermost(frame), advice, extra=outside_replay())


def _is_operation(frame: FrameType, callee: Callee) -> bool:
    """Return whether this is a method of the context, or of one of its objects. It runs none of the user's code."""
    owner = frame.f_locals.get(callee[0])
    for name in callee[1:-1]:
        owner = getattr_static(owner, name, None)
    if len(callee) == 1 and isinstance(owner, MethodType):
        owner = owner.__self__
    return isinstance(owner, Operations)
