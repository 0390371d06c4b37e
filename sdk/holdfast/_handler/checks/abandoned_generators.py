"""Reports an asynchronous generator that a handler drops before its end, and that `runners.cleanups` does not close.

That is one of an installed package, or any in a journal with earlier rules. Its cleanup code never runs.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any

from holdfast._handler.diagnostics.location import is_installed
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()


def report_abandoned(generator: Any) -> None:
    """Warn about a dropped generator that has cleanup code, and leave it open. This is the loop's finalizer hook."""
    frame = generator.ag_frame
    if frame is not None and _is_in_try_or_with(frame.f_code, frame.f_lasti) and not _is_internal(frame):
        _report_once(frame.f_code, frame.f_lineno)


def _is_internal(frame: FrameType) -> bool:
    """Return whether this is a library's private generator, which only that library could close."""
    return frame.f_code.co_name.startswith("_") and is_installed(frame)


@lru_cache(maxsize=1_000)
def _report_once(code: CodeType, line: int) -> None:
    logger.warning(
        "a handler has left an async generator unfinished at %s:%s, in %s, so its `finally` blocks and the exits "
        "of its `with` blocks never run: iterate inside `async with contextlib.aclosing(%s(...)) as items`",
        code.co_filename,
        line,
        code.co_name,
        code.co_name,
    )


def _is_in_try_or_with(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` is inside a ``try`` or ``with`` block.

    Since Python 3.12, every generator also has an implicit exception handler, which calls an intrinsic.
    """
    bytecode: Any = dis.Bytecode(code)
    targets: list[int] = [entry.target for entry in bytecode.exception_entries if entry.start <= offset < entry.end]
    return any(dis.opname[code.co_code[target]] != "CALL_INTRINSIC_1" for target in targets)
