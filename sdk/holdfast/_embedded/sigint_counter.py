"""Counts the SIGINTs that this process's group has received, as from Ctrl-C in a terminal.

A signal handler can't do that. Python runs it only when the main thread gets to it, which may be after a step has seen
its child die, and never during ``os.system``. The handler also belongs to the program. So a small process in the group
blocks the signal, and says on request whether it is pending. The kernel signals all members of a group in one call.
"""

from __future__ import annotations

import _socket  # gevent's sockets belong to one thread.
import os
import signal
import sys
from contextlib import suppress

from holdfast._sdk_logger import SdkLogger
from holdfast_proto.system.native_threads import native_lock

if sys.platform != "win32":
    from os import posix_spawn  # `spawning` must not see this process.

logger = SdkLogger()

_PROGRAM = """# Holdfast watches for Ctrl-C.
import os, signal
os.closerange(1, 1024)
while os.read(0, 1):
    is_pending = signal.SIGINT in signal.sigpending()
    if is_pending:
        signal.sigwait([signal.SIGINT])
    os.write(0, b"1" if is_pending else b"0")
"""


class SigintCounter:
    """Any thread may use it. Its process starts with the first reading, and ends with `close` or with this process."""

    def __init__(self) -> None:
        self._lock = native_lock()
        self._count = 0
        self._process: tuple[int, _socket.socket] | None = None
        self._is_closed = False

    def read(self) -> int:
        """Return a number that is higher than at an earlier reading exactly if a SIGINT has arrived in between."""
        with self._lock:
            for _ in range(0 if self._is_closed else 2):  # A signal such as SIGTERM may have ended the process.
                try:
                    self._count += self._ask()
                    break
                except OSError as error:
                    logger.info("the process that watches for Ctrl-C does not answer: %s", error)
                    self._stop()
            return self._count

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._stop()

    def _ask(self) -> int:
        _, channel = self._process = self._process or _start()
        channel.send(b"?")
        if not (answer := channel.recv(1)):
            raise ConnectionResetError("it has ended")
        return int(answer)

    def _stop(self) -> None:
        if self._process is None:
            return
        (pid, channel), self._process = self._process, None
        with suppress(OSError):  # It has ended already.
            channel.shutdown(_socket.SHUT_RDWR)  # Closing would not do, because a fork may hold a copy.
        channel.close()
        with suppress(ChildProcessError):  # The program has reaped it.
            os.waitpid(pid, 0)


def _start() -> tuple[int, _socket.socket]:
    ours, theirs = _socket.socketpair()
    try:
        for end in (ours, theirs):
            end.setblocking(True)  # The program may have set a default timeout.
        pid = posix_spawn(
            sys.executable,
            [sys.executable, "-I", "-S", "-c", _PROGRAM],
            os.environ,
            file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)],
            setsigmask=[signal.SIGINT],
            setsigdef=[signal.SIGINT],
        )
    except OSError:
        ours.close()
        raise
    finally:
        theirs.close()
    return pid, ours
