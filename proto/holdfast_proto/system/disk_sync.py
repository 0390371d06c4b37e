"""Makes what was written to a path survive a loss of power."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def sync_path(path: Path) -> None:
    """Make a file's content, or a directory's entries, durable. Raises OSError."""
    if sys.platform == "win32" and path.is_dir():  # A directory can't be opened as a file there.
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
