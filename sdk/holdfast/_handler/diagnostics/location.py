"""Finds the line of the user's code that a message should point to.

User code is any file outside the SDK, the standard library and installed packages. An application that is itself
installed as a package can't be distinguished from a library; then the innermost frame outside the SDK is used.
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
from holdfast_proto.system.asyncio_internals import running_loop

UNKNOWN_LOCATION = "unknown location"
_PACKAGES = (str(Path(__file__).parents[2]), str(Path(holdfast_proto.__file__).parent))
_FRAMEWORK_PATHS = (*_PACKAGES, str(Path(asyncio.__file__).parent), "<frozen")
_INSTALLED = tuple({sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")})
_RUN_HANDLERS = str(Path(__file__).parents[1] / "attempt" / "attempt.py")
"""The file at which a stack search stops, because frames further out do not belong to a handler."""
_RUN_STEPS = {
    str(Path(__file__).parents[1] / "steps" / "process" / name)
    for name in ("execution.py", "guarded_execution.py", "thread_call.py")
}
_skipped: set[str] = set()
"""The files and folders of adapters, which are skipped like the SDK's own."""


class _Owners(dict[str, bool | None]):
    """Caches the owner of each source file: True for the user, False for a library, None for a skipped file."""

    def __missing__(self, file: str) -> bool | None:
        is_library = file.startswith(_INSTALLED) or "/site-packages/" in file  # also of the user or a base environment
        found = self[file] = None if file.startswith((*_FRAMEWORK_PATHS, *_skipped)) else not is_library
        return found


OWNERS = _Owners()


def skip_paths(paths: Iterable[str]) -> None:
    """Skip these files and folders in all locations from now on."""
    _skipped.update(paths)
    OWNERS.clear()


def is_installed(frame: FrameType) -> bool:
    """Return whether the frame belongs to an installed package or the standard library."""
    return OWNERS[frame.f_code.co_filename] is False


def caller() -> str:
    """Return ``file:line, in function`` for the user's innermost frame on the current stack."""
    found = issuing_frame(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]
    return UNKNOWN_LOCATION if found is None else _text(found)


def issuing_frame(frame: FrameType) -> FrameType | None:
    """Return the frame to which an operation on the current stack is attributed, searching outwards from ``frame``.

    A framework's own task has no user code on its stack. Once an adapter has asked to be skipped, the line at which the
    handler waits is used for it.
    """
    found = innermost_frame(frame)
    if not _skipped or (found is not None and is_user_code(found.f_code.co_filename)):
        return found
    handler: Any = getattr(running_loop(), "handler_coroutine", None)
    waiting = _first(reversed(list(_inwards(handler))))
    return waiting if found is None or (waiting is not None and is_user_code(waiting.f_code.co_filename)) else found


def innermost(frame: FrameType | None) -> str:
    """Return ``file:line, in function`` for the user's innermost frame, searching outwards from ``frame``."""
    return _show(_outwards(frame))


def innermost_frame(frame: FrameType | None) -> FrameType | None:
    """Return the user's innermost frame, searching outwards from ``frame``.

    This is ``_first(_outwards(frame))``, inlined because every command calls it.
    """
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


def is_called_by_user() -> bool:
    """In a step: return whether the user's code has called the SDK, directly or through asyncio, and not a library.

    Only the current task counts, because the frames beyond it belong to whoever has started the event loop. If it has
    no other code, it is either the step's own task, in which an adapter calls, or as in ``gather(to_thread(f))``.
    """
    task = asyncio.current_task()
    outermost = None if task is None else getattr(task.get_coro(), "cr_frame", None)
    for frame in _outwards(sys._getframe(1)):  # pyright: ignore[reportPrivateUsage]
        file = frame.f_code.co_filename
        if file in _RUN_STEPS or not file.startswith(_FRAMEWORK_PATHS):
            return is_user_code(file)
        if frame is outermost:
            break
    return True


def is_user_code(file: str) -> bool:
    return OWNERS[file] is True


def await_location(coroutine: Coroutine[Any, Any, Any]) -> str:
    """Return the location of the innermost await in the user's code at which ``coroutine`` is suspended."""
    return _show(reversed(list(_inwards(coroutine))))


def raise_location(error: BaseException) -> str:
    """Return the location of the user's innermost frame in the traceback of ``error``."""
    frames: list[FrameType] = []
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        if (code.co_filename, code.co_name) != ("<string>", "__init__"):  # generated for a dataclass
            frames.append(trace.tb_frame)
        trace = trace.tb_next
    return _show(reversed(frames))


def raised_by_sdk(error: BaseException) -> bool:
    """Return whether the SDK has raised the error itself. A step's function that is written in C leaves no frame."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    file = "" if trace is None else trace.tb_frame.f_code.co_filename
    return file.startswith(_PACKAGES) and file not in _RUN_STEPS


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
    return UNKNOWN_LOCATION if found is None else _text(found)


def _first(frames: Iterable[FrameType]) -> FrameType | None:
    """Return the first of ``frames`` that is user code or, failing that, the first that belongs to a library."""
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
