"""Processes that a program forks: a pool in a step, gunicorn with ``--preload``, Celery's workers.

A child inherits what belongs to its parent's event loop: the descriptor that signals wake it by, and their handlers. A
signal that ends the child would then stop the parent's app. So children begin without both, as they would if they were
started by themselves.

It inherits connections too, but none of the threads that serve them. gRPC offers to mend that in the child, for its
older interface only, and aborts programs that use the newer one: that offer is declined. So what was connected before a
fork can't be used after it, and says so; see `Origin`. What is connected after it does without grpcio.
"""

from __future__ import annotations

import os
import signal
from threading import get_ident

os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
_HANDLERS = ("_sighandler_noop", "_Loop__sighandler")
"""What asyncio and uvloop give to signals that their event loop watches."""


_masks: dict[int, set[signal.Signals | int]] = {}
"""Of threads that fork just now: what comes for the child waits until it has begun anew."""


def _before() -> None:
    _masks[get_ident()] = set(signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()))


def _after() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _masks.pop(get_ident()))


def _begin_anew() -> None:
    """In a child, before anything else runs there."""
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if getattr(signal.getsignal(number), "__name__", "") in _HANDLERS:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _after()


_watched = False


def reset_signals_in_children() -> None:
    """To be called where an event loop begins that is to outlive its children."""
    global _watched
    if not _watched and hasattr(os, "register_at_fork"):
        _watched = True
        os.register_at_fork(before=_before, after_in_parent=_after, after_in_child=_begin_anew)


class Origin:
    """The process that something was connected in."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def is_here(self) -> bool:
        return self._pid == os.getpid()

    def check(self, what: str) -> None:
        """Raises RuntimeError in a process that was forked from it."""
        if not self.is_here:
            raise RuntimeError(
                f"{what} was connected in another process (pid {self._pid}), from which this one was forked: no "
                "connection survives that. Make a client of its own in this process, or use it only after the fork"
            )


_first: Origin | None = None


def grpc_works_here() -> bool:
    """To be asked before each use of grpcio. It has threads and locks that all connections of a process share, and a
    child inherits half of them: so it works in the process that used it first, and in none that is forked from it."""
    global _first
    if _first is None:
        _first = Origin()
    return _first.is_here
