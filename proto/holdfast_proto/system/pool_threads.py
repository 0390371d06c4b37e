"""Lets a process exit although a call hangs in a ``ThreadPoolExecutor``, for Python 3.11 to 3.15.

``asyncio.run`` joins the threads of its default executor, and the interpreter those of all executors. No public
interface exempts a thread, or tells what it runs, so this module holds the private names that do.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from concurrent.futures import thread as pools
from contextlib import suppress
from dataclasses import dataclass
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any

FREE_MONITORING_IDS = (3, 4)
"""Python reserves the others for debuggers, coverage, profilers and optimizers."""


@dataclass(frozen=True, slots=True)
class PoolCall:
    """A call that runs in a thread of an executor."""

    thread: threading.Thread
    future: Future[Any]

    def exempt_from_exit(self) -> None:
        """Treat the thread like a daemon. Unless it is one already, ``join`` no longer waits for it either."""
        joined_at_exit: Any = pools._threads_queues
        if joined_at_exit.pop(self.thread, None) is None or self.thread.daemon:
            return
        thread: Any = self.thread
        if sys.version_info >= (3, 13):
            (thread._os_thread_handle if sys.version_info >= (3, 14) else thread._handle)._set_done()
            _Exit.install()
        elif (running := thread._tstate_lock) is not None:
            with suppress(RuntimeError):  # The thread has just ended, and has released it.
                running.release()


class _Exit:
    """From Python 3.13 on, replaces the interpreter's wait for threads, which would spin on an exempted one.

    Python 3.15 runs the ``atexit`` functions after that wait, and then repeats it for as long as such a thread exists.
    So the second wait ends the process, with the status that the program was exiting with."""

    def __init__(self) -> None:
        self._has_waited = False
        self._status = 0

    @classmethod
    def install(cls) -> None:
        module: Any = threading
        if isinstance(module._thread_shutdown, cls):
            return
        module._thread_shutdown = own = cls()
        if sys.version_info >= (3, 15):
            monitoring = sys.monitoring
            for tool in [each for each in FREE_MONITORING_IDS if monitoring.get_tool(each) is None][:1]:
                monitoring.use_tool_id(tool, "holdfast")
                monitoring.register_callback(tool, monitoring.events.PY_UNWIND, own._note_status)
                monitoring.set_events(tool, monitoring.events.PY_UNWIND)

    def _note_status(self, code: CodeType, offset: int, error: BaseException) -> None:
        """Only the exception that leaves the outermost frame of the main thread tells the status."""
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or sys._getframe(1).f_back is not None or not threading.main_thread().is_alive():
            return
        if isinstance(error, SystemExit):
            self._status = error.code & 0xFF if isinstance(error.code, int) else int(error.code is not None)
        else:
            self._status = 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1

    def __call__(self) -> None:
        own = threading.current_thread()
        while others := [each for each in threading.enumerate() if each is not own and _delays_exit(each)]:
            others[0].join()
        if self._has_waited:
            for stream in (sys.stdout, sys.stderr):
                with suppress(AttributeError, OSError, ValueError):  # It is missing or closed.
                    stream.flush()
            os._exit(self._status)
        self._has_waited = True


def _delays_exit(thread: threading.Thread) -> bool:
    """Holdfast's threads are daemons, although one may deny that so that the threads which it starts are not."""
    return not (thread.daemon or thread.name.startswith("holdfast-")) and thread.is_alive()


def running_calls() -> list[PoolCall]:
    """Return the calls that run in all executors of this process."""
    frames, calls = sys._current_frames(), list[PoolCall]()
    for thread in threading.enumerate():
        if thread in pools._threads_queues:
            for item in _receivers(frames.get(thread.ident or 0), pools._WorkItem):
                calls.append(PoolCall(thread, item.future))
    return calls


def awaited_by(thread: threading.Thread) -> list[object]:
    """Return the futures and threads that ``thread`` awaits in ``result``, ``wait``, ``as_completed`` or ``join``."""
    top = sys._current_frames().get(thread.ident or 0)
    awaited: list[object] = [*_receivers(top, (Future, threading.Thread))]
    for frame in _stack(top):
        if frame.f_globals.get("__name__") == Future.__module__:
            awaited += frame.f_locals.get("fs", ())
    return awaited


def _receivers(top: FrameType | None, kinds: type | tuple[type, ...]) -> Iterator[Any]:
    """Yield the objects of these types whose methods are on a stack."""
    for frame in _stack(top):
        if frame.f_code.co_varnames[:1] == ("self",) and issubclass(type(found := frame.f_locals.get("self")), kinds):
            yield found


def _stack(top: FrameType | None) -> list[FrameType]:
    return [] if top is None else [frame for frame, _ in walk_stack(top)]
