"""The file from which a client, a worker or a command takes its token. It may be replaced at any time."""

from __future__ import annotations

import logging
import os
import stat
from contextlib import suppress
from pathlib import Path

from holdfast_proto.notation import text

logger = logging.getLogger(__name__)


class TokenFile:
    def __init__(self, path: str) -> None:
        """Raises OSError, or Unreadable with a message that names the file."""
        self._path = os.path.abspath(path)  # Links are not resolved, because Kubernetes replaces a secret's link.
        try:
            self._last = _stamp(path), text.read_secret(path)
        except text.Unreadable as error:
            raise text.Unreadable(f"{path} {error}") from None

    def token(self) -> str:
        """Return the file's token, or the previous one while the file is missing or holds none."""
        with suppress(OSError):  # It is being replaced; the next call reads it again.
            if (stamp := _stamp(self._path)) not in (None, self._last[0]):
                self._last = stamp, self._read_again()
        return self._last[1]

    def _read_again(self) -> str:
        content = Path(self._path).read_bytes()
        if content:  # A writer empties the file first.
            try:
                return text.secret(text.decode(content))
            except text.Unreadable as error:
                logger.warning("%s %s; the earlier token stays in use", self._path, error)
        return self._last[1]


def _stamp(path: str) -> tuple[int, ...] | None:
    """Return a value that changes with the file. A pipe or a terminal has none, because a second read would block."""
    file = os.stat(path)
    times = file.st_ctime_ns, file.st_mtime_ns  # On Windows, the first is that of the file's creation.
    return (file.st_ino, *times, file.st_size) if stat.S_ISREG(file.st_mode) else None
