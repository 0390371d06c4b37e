"""The file from which a client, a worker or a command takes its token. It may be replaced at any time."""

from __future__ import annotations

import contextlib
import os
import stat

from holdfast_proto.notation import text


class TokenFile:
    def __init__(self, path: str) -> None:
        """Raises OSError or Unreadable."""
        self._path = os.path.abspath(path)  # Links are not resolved, because Kubernetes replaces a secret's link.
        self._last = _stamp(path), text.read_secret(path)

    def token(self) -> str:
        """Return the file's token, or the previous one while the file is missing or empty."""
        with contextlib.suppress(OSError, text.Unreadable):  # It is being replaced; the next call reads it again.
            if (stamp := _stamp(self._path)) not in (None, self._last[0]):
                self._last = stamp, text.read_secret(self._path)
        return self._last[1]


def _stamp(path: str) -> tuple[int, ...] | None:
    """Return a value that changes with the file. A pipe or a terminal has none, because a second read would block."""
    file = os.stat(path)
    times = file.st_ctime_ns, file.st_mtime_ns  # On Windows, the first is that of the file's creation.
    return (file.st_ino, *times, file.st_size) if stat.S_ISREG(file.st_mode) else None
