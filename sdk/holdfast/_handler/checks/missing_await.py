"""Warns about a future that seems to be used in place of its result, or is dropped.

Correct programs test, compare and print futures too, as in ``if not futures.get(name)``.
"""

from __future__ import annotations

import sys
from types import FrameType

from holdfast._handler.attempt.invocation import outside_replay
from holdfast._handler.checks.call_sites import is_discarded
from holdfast._handler.diagnostics.location import innermost, is_installed
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import stop_for_mistake
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

_PLAIN = (str, bytes, int, float, list, tuple, dict, set)
_warned_lines: set[tuple[str, int]] = set()


def check_bool(remedy: str) -> None:
    """Warn about ``bool(future)``, which is always true."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    advice = f"write `{remedy}` to test its result, or `is not None` to test the variable"
    _warn_once(frame, "a condition tests a future that was not awaited, which is always true", advice)


def check_eq(other: object, remedy: str) -> None:
    """Warn about ``future == other`` for a plain value, which could never be equal."""
    kind = type(other)
    if issubclass(kind, _PLAIN):
        frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
        _warn_once(frame, f"a future that was not awaited is compared with {kind.__name__}", f"write `{remedy}`")


def check_str(remedy: str) -> None:
    """Warn about ``str(future)``, because ``f"Hello {ctx.run(compose)}"`` contains a class name."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    if not is_installed(frame):
        advice = f"write `{remedy}` for its result, or repr() for the future"
        _warn_once(frame, "a future that was not awaited is converted to a string", advice)


def check_awaited(journal: Journal, remedy: str, method: str = "sleep") -> None:
    """Stop a handler that discards the future of this method, and so would not wait at all."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    if is_discarded(frame, method):
        stop_for_mistake(journal, f"this {method} is never awaited, in {innermost(frame)}: write `{remedy}`")


def _warn_once(frame: FrameType, problem: str, advice: str) -> None:
    if (line := (frame.f_code.co_filename, frame.f_lineno)) not in _warned_lines:
        _warned_lines.add(line)
        logger.warning("%s, in %s: %s", problem, innermost(frame), advice, extra=outside_replay())
