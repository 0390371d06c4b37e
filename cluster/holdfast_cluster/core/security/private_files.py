"""Small JSON files that only their owner can read, and that are replaced atomically."""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path
from typing import TypeVar

import msgspec

logger = logging.getLogger(__name__)

T = TypeVar("T")


def open_private(path: str, flags: int) -> int:
    """An ``opener`` for `open`."""
    return os.open(path, flags, 0o600)


def write_private(path: Path, value: object) -> None:
    """Raises OSError. The file must have one writer at a time."""
    new = f"{path}.new"
    with open(new, "wb", opener=open_private) as file:
        file.write(msgspec.json.encode(value))
        file.flush()
        os.fsync(file.fileno())
    os.replace(new, path)


async def save(path: Path, value: object) -> None:
    """Write a copy of something that the node can fetch again, so that a failure is only logged."""
    try:
        await asyncio.to_thread(write_private, path, value)
    except OSError as error:
        logger.warning("%s can't be written: %s", path, error.strerror)


async def read_saved(path: Path, kind: type[T]) -> T | None:
    """Return what `save` has written, or None."""
    try:
        return msgspec.json.decode(await asyncio.to_thread(path.read_bytes), type=kind)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        logger.warning("%s is ignored: %s", path, error)
        return None
