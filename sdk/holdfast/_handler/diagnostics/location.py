"""Where in the user's code something happened.

The user's code is what is neither ours, nor Python's, nor an installed package. An application that is itself installed
as a package is not told apart from libraries; then the innermost frame that is not ours has to do.
"""

from __future__ import annotations

import asyncio
import sys
import sysconfig
from collections.abc import Coroutine, Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import holdfast_proto

_PACKAGES = (str(Path(__file__).parents[2]), str(Path(holdfast_proto.__file__).parent))
_OURS = (*_PACKAGES, str(Path(asyncio.__file__).parent), "<frozen")
_INSTALLED = tuple({sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")})
_RUN_HANDLERS = str(Path(__file__).parents[1] / "attempt.py")
"""What is further out on the stack is no part of a handler."""


class _Owners(dict[str, bool | None]):
    """By source file: True for the user's own, False for an installed package's, None for ours and asyncio's."""

    def __missing__(self, file: str) -> bool | None:
        found = self[file] = None if file.startswith(_OURS) else not file.startswith(_INSTALLED)
        return found


OWNERS = _Owners()


def is_installed(frame: FrameType) -> bool:
    """Whether its code is that of an installed package, or of Python's own."""
    return OWNERS[frame.f_code.co_filename] is False


def caller() -> str:
    """``file:line, in function`` of the user's innermost frame on the stack."""
    return innermost(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]


def innermost(frame: FrameType | None) -> str:
    """As `caller`, on the stack that ``frame`` is the end of."""
    return _show(_outwards(frame))


def innermost_frame(frame: FrameType | None) -> FrameType | None:
    """The user's innermost frame on the stack that ``frame`` is the end of. Every command asks for it, so this is
    `_first` of `_outwards`, written out."""
    library: FrameType | None = None
    while frame is not None:
        file = frame.f_code.co_filename
        users = OWNERS[file]
        if users:
            return frame
        if users is False:
            library = library or frame
        elif file == _RUN_HANDLERS:
            break
        frame = frame.f_back
    return library


def is_user_code(file: str) -> bool:
    """Whether a source file is the user's own."""
    return OWNERS[file] is True


def await_location(coroutine: Coroutine[Any, Any, Any]) -> str:
    """Where ``coroutine`` stands: the innermost await of the user's own code."""
    return _show(reversed(list(_inwards(coroutine))))


def raise_location(error: BaseException) -> str:
    """Where in the user's code ``error`` came from."""
    frames: list[FrameType] = []
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        if (code.co_filename, code.co_name) != ("<string>", "__init__"):  # of a dataclass
            frames.append(trace.tb_frame)
        trace = trace.tb_next
    return _show(reversed(frames))


def raised_by_sdk(error: BaseException) -> bool:
    """Whether a function of ours did, and none that it called."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return trace is not None and trace.tb_frame.f_code.co_filename.startswith(_PACKAGES)


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _inwards(coroutine: Coroutine[Any, Any, Any]) -> Iterator[FrameType]:
    current: Any = coroutine
    while current is not None:
        frame: FrameType | None = getattr(current, "cr_frame", None) or getattr(current, "gi_frame", None)
        if frame is not None:
            yield frame
        current = getattr(current, "cr_await", None) or getattr(current, "gi_yieldfrom", None)


def _show(frames: Iterable[FrameType]) -> str:
    found = _first(frames)
    return "unknown place" if found is None else _text(found)


def _first(frames: Iterable[FrameType]) -> FrameType | None:
    """The first of the user's ``frames``, or of a library's if there is none."""
    library: FrameType | None = None
    for frame in frames:
        file = frame.f_code.co_filename
        users = OWNERS[file]
        if users:
            return frame
        if users is False:
            library = library or frame
        elif file == _RUN_HANDLERS:
            break
    return library


def _text(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}, in {frame.f_code.co_name}"
