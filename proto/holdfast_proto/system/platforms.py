"""What differs on Windows, where everything but a node runs: clients, workers, the test engine and most commands."""

from __future__ import annotations

import errno
import json
import re
import signal
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

LOCK_POLL_SECONDS = 0.05
"""Windows' own wait for a lock gives up after ten seconds, and ignores Ctrl-C."""
_BEYOND_ASCII = re.compile(r"[^\x00-\x7f]+")


def refusal_of_node(feature: str) -> str | None:
    """Return why ``feature``, which runs a node or writes a node's files, can't be used here. None if it can."""
    if sys.platform == "win32":
        return (
            f"{feature} needs a node on this machine, and nodes don't run on Windows. Run it in WSL 2 or in a Linux "
            "container; see docs/start/installation.md#windows-and-macos-support"
        )
    else:
        return None


def portable_json(text: str, *, err: bool = False) -> str:
    """Return JSON that stays valid on stdout, or with ``err`` on stderr. Its readers expect UTF-8, not a code page."""
    if not has_code_page(sys.stderr if err else sys.stdout):
        return text
    return _BEYOND_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text)


def has_code_page(stream: TextIO) -> bool:
    """Return whether this is a pipe or a file on Windows, whose encoding lacks most characters."""
    return sys.platform == "win32" and not (stream.encoding or "utf-8").lower().startswith("utf")


def on_stop_signals(loop: AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Call ``callback`` on the loop for each SIGINT, as from Ctrl-C, and each SIGTERM."""
    for number in (signal.SIGINT, signal.SIGTERM):
        try:
            loop.add_signal_handler(number, callback)
        except NotImplementedError:  # Windows' event loops have no signal handlers.
            signal.signal(number, lambda _number, _frame: loop.call_soon_threadsafe(callback))


if sys.platform == "win32":

    def lock_file(descriptor: int, *, waits: bool) -> None:
        import msvcrt

        while True:
            try:
                return msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
            except OSError as error:
                if error.errno in (errno.EBADF, errno.EINVAL):  # Every other failure means that it has a holder.
                    raise
                if not waits:
                    raise BlockingIOError(errno.EAGAIN, "the file is locked") from error
            time.sleep(LOCK_POLL_SECONDS)

else:

    def lock_file(descriptor: int, *, waits: bool) -> None:
        """Lock a file until it is closed. Unless it ``waits``, it raises BlockingIOError if another holder has it."""
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB)
