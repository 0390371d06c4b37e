"""The health probe of a served app: a file that the app rewrites, and the check that reads it.

A worker opens no port, so a platform probes it by running ``python -m holdfast health`` beside it. The file holds the
app's `Health`, and its modification time shows that the event loop still runs. The app holds a lock on it, which ends
with its process. A second line names a process that is hung, while others may be ready. Under a hard time limit,
the first line also tells for how many seconds the app may be silent.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
import time
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import TextIO

from holdfast._sdk_logger import SdkLogger
from holdfast.errors import DefinitionError
from holdfast_proto.notation import text

logger = SdkLogger()

VARIABLE = "HOLDFAST_HEALTH_FILE"
REPORT_SECONDS = 1.0
REPORT_CHARACTERS_MAX = 4_000
SILENT_SECONDS_MAX = 30.0
"""An event loop that has not run for this long counts as hung. A step that holds the GIL stops the loop too."""


class Health(StrEnum):
    CONNECTING = "connecting"  # alive, but no node can send it work
    READY = "ready"
    FAILING = "failing"  # it takes work, but fails where the workers that it would replace do not
    DRAINING = "draining"  # it takes no new work, and exits when the rest is finished


def health_path(environment: Mapping[str, str]) -> Path | None:
    """Return the path that the environment names, or None. Raises DefinitionError."""
    try:
        given = text.file_path(environment.get(VARIABLE, ""))
    except text.Unreadable as error:
        raise DefinitionError(f"{VARIABLE}: {error}") from None
    return Path(given).absolute() if given else None


def open_health_file(environment: Mapping[str, str]) -> contextlib.AbstractContextManager[HealthFile | None]:
    """Create the file that the environment names, and delete it on exit. Raises DefinitionError."""
    path = health_path(environment)
    return contextlib.nullcontext() if path is None else contextlib.closing(HealthFile(path))


class HealthFile:
    def __init__(self, path: Path) -> None:
        """Create the file. Raises DefinitionError."""
        self._path = path
        self._has_warned = False
        self._reported = (Health.CONNECTING, "")
        self._silent_until = math.inf
        self._file: TextIO | None = None  # It stays open for its lock.
        try:
            self._write(Health.CONNECTING, "")
        except OSError as error:
            raise DefinitionError(f"{VARIABLE} can't be written: {error}") from None

    def report(self, health: Health, hung: str = "") -> None:
        """Rewrite the file. If that fails, the file grows old and the probe fails, but running steps go on."""
        self._reported = (health, hung)
        try:
            self._write(health, hung)
        except OSError as error:
            if not self._has_warned:
                logger.warning("%s can't be written, so the health probe will fail: %s", VARIABLE, error)
            self._has_warned = True

    def limit_silence(self, seconds: float) -> None:
        """Let the probe fail after this time, unless this is called again."""
        self._silent_until = time.monotonic() + seconds
        self.report(*self._reported)

    def close(self) -> None:
        with contextlib.suppress(OSError):  # A file that stays fails the probe by its age.
            self._path.unlink()
        if self._file is not None:
            self._file.close()

    def _write(self, health: Health, hung: str) -> None:
        if self._path.exists() and not self._path.is_file():
            raise OSError(f"{self._path} is not a regular file")
        draft = self._path.with_name(f"{self._path.name}.{os.getpid()}")
        with contextlib.ExitStack() as on_error:
            file = on_error.enter_context(draft.open("w"))
            _try_lock(file, is_shared=False)
            limit = f" {self._silent_until - time.monotonic():.3f}" if self._silent_until < math.inf else ""
            file.write(f"{health}{limit}\n{hung}")
            file.flush()
            if sys.platform == "win32":
                file.close()  # It has no lock there, and an open file can't be renamed.
            draft.replace(self._path)
            on_error.pop_all()
        previous, self._file = self._file, file
        if previous is not None:
            previous.close()


def _try_lock(file: TextIO, *, is_shared: bool) -> bool:
    """Return whether the file could be locked. Without support for locks, only its age shows that an app is dead."""
    if sys.platform == "win32":
        return False
    import fcntl

    try:
        fcntl.flock(file, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def find_problem(path: Path, must_be_ready: bool) -> str | None:
    """Return why the app that reports to ``path`` is not alive, or not ready; None if it is."""
    try:
        silent_seconds = time.time() - path.stat().st_mtime
        with path.open(errors="replace") as file:
            state, _, hung = file.read(REPORT_CHARACTERS_MAX).partition("\n")
            name, _, limit = state.strip().partition(" ")
            health, limit_seconds = Health(name), float(limit or math.inf)
            # The app also unlocks a file that it has just replaced.
            if _try_lock(file, is_shared=True) and os.path.samestat(os.fstat(file.fileno()), path.stat()):
                return "the app is dead: its process has ended"
    except FileNotFoundError:
        return f"the app is not running: there is no {path}"
    except (OSError, ValueError) as error:
        return f"{path} is not the health file of an app: {error}"
    if silent_seconds > min(SILENT_SECONDS_MAX, limit_seconds):
        return f"the app is dead or hung: it has not reported for {silent_seconds:.0f} s"
    if must_be_ready and health is Health.FAILING:
        return "the app is failing where the workers that it would replace are not; see its log and `holdfast status`"
    if must_be_ready:
        return None if health is Health.READY else f"the app is {health}"
    return hung or None
