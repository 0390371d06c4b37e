"""Starts and waits for threads of the operating system, also in a process that gevent has patched.

There, `threading` starts greenlets. An event loop can't run in one: asyncio records the running loop for the whole
thread, so a second client could not start its loop, and Django would refuse queries in every request.
"""

from __future__ import annotations

import _thread
import sys
import threading
from collections.abc import Callable
from typing import Any

_WAIT_SECONDS = 0.1 if sys.platform == "win32" else -1
"""On Windows, Ctrl-C does not interrupt a wait for a lock, so it is made in slices. Elsewhere it has no limit."""


def has_green_threads() -> bool:
    """Return whether gevent has replaced this process's threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def start_thread(target: Callable[[], None], name: str) -> Callable[[], None]:
    """Run ``target`` in a daemon thread. Return a function that waits until the thread has ended."""
    if not has_green_threads():
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread.join
    running = native_lock()
    running.acquire()

    def run() -> None:
        try:
            target()
        finally:
            running.release()

    def join() -> None:
        with running:
            pass

    _original("start_new_thread")(run, ())
    return join


def native_lock() -> _thread.LockType:
    """Return a lock that blocks the whole thread. No greenlet may yield while it holds one."""
    lock: _thread.LockType = _original("allocate_lock")()
    return lock


def _original(name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return getattr(_thread, name) if monkey is None else monkey.get_original("_thread", name)


class Wakeup:
    """Lets its creator wait, once, until any thread calls `send`. Other greenlets run meanwhile."""

    __slots__ = ("_lock", "_watcher")

    def __init__(self) -> None:
        self._watcher: Any = sys.modules["gevent"].get_hub().loop.async_() if has_green_threads() else None
        self._lock = native_lock()
        self._lock.acquire()

    def send(self) -> None:
        self._lock.release()
        if self._watcher is not None:
            self._watcher.send()

    def wait(self) -> None:
        if self._watcher is None:
            while not self._lock.acquire(True, _WAIT_SECONDS):
                pass
            return
        waiter = sys.modules["gevent.hub"].Waiter()
        self._watcher.start(waiter.switch, None)
        try:
            if self._lock.locked():  # A watcher misses what was sent before it was started.
                waiter.get()
        finally:
            self._watcher.stop()
