"""Support for programs that fork: a process pool in a step, gunicorn with ``--preload``, Celery's workers.

A child inherits the signal handlers and the wakeup descriptor of its parent's event loop. A signal sent to the child
would then stop the parent's app, so both are reset in the child.

A child also inherits connections, but not the threads that serve them. gRPC's fork support works only for its
synchronous API and aborts programs that use the asyncio one, so `holdfast._first_import` disables it. A client that
connected before a fork therefore raises an error when it is used in the child; see `Origin`. A client that connects in
the child does not use grpcio.
"""

from __future__ import annotations

import os
import signal
from threading import get_ident

from holdfast_proto.system.native_threads import has_green_threads

_HANDLERS = ("_sighandler_noop", "_Loop__sighandler")
"""The names of the signal handlers that asyncio and uvloop install."""


_masks: dict[int, set[signal.Signals | int]] = {}
"""The saved signal masks of threads that are forking. Signals are blocked until the child has reset its handlers."""


def _block_signals() -> None:
    _masks[get_ident()] = set(signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()))


def _restore_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _masks.pop(get_ident()))


def _reset_signals() -> None:
    """Reset the inherited signal handling. This runs in the child before any other code."""
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if getattr(signal.getsignal(number), "__name__", "") in _HANDLERS:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _restore_signals()


_hooks_installed = False


def reset_signals_in_children() -> None:
    """Install the fork hooks, once. Call it when starting an event loop that should outlive forked children."""
    global _hooks_installed
    if not _hooks_installed and hasattr(os, "register_at_fork"):
        _hooks_installed = True
        os.register_at_fork(before=_block_signals, after_in_parent=_restore_signals, after_in_child=_reset_signals)


class Origin:
    """Records the process in which a connection was made, to detect its use after a fork."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def is_current_process(self) -> bool:
        return self._pid == os.getpid()

    def check(self, what: str) -> None:
        """Raise RuntimeError if the current process is a fork of the original one."""
        if not self.is_current_process:
            raise RuntimeError(
                f"{what} was connected in another process (pid {self._pid}), from which this one was forked, and "
                "connections do not survive a fork. Create a new client in this process, or use it only after the fork"
            )


_first: Origin | None = None


def can_use_grpcio() -> bool:
    """Return whether grpcio can be used in this process. Call it before each use.

    grpcio has process-wide threads and locks, which a fork leaves in an inconsistent state. So it works only in the
    process that used it first. One of those threads blocks in C, which freezes a process whose threads are greenlets.
    """
    global _first
    if _first is None:
        _first = Origin()
    return _first.is_current_process and not has_green_threads()
