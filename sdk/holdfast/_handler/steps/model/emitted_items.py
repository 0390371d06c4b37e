"""Keeps what one execution of a step has emitted, so that an attempt which adopts the step can send it again."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from tempfile import TemporaryFile
from typing import IO

from holdfast._handler.attempt.emitter import ITEM_OVERHEAD_BYTES
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

MEMORY_BYTES_MAX = 4 * 1024 * 1024
"""Further items go to a temporary file that has no name."""
_LENGTH_BYTES = 4


class EmittedItems:
    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.is_complete = True
        """Whether all items were kept. Otherwise none is."""
        self._first: list[bytes] = []
        self._file: IO[bytes] | None = None  # the others, each after its length
        self._size = 0

    @property
    def size_bytes(self) -> int:
        return self._size

    def add(self, item: bytes) -> None:
        self._size += len(item) + ITEM_OVERHEAD_BYTES
        if not self.is_complete:
            return
        if self._size > self._bytes_max:
            self._give_up()
        elif self._size <= MEMORY_BYTES_MAX:
            self._first.append(item)
        else:
            try:
                self._write(len(item).to_bytes(_LENGTH_BYTES) + item)
            except OSError as error:
                logger.warning("cannot keep a step's items, so it runs again if its node goes away: %s", error)
                self._give_up()

    def __iter__(self) -> Iterator[bytes]:
        yield from self._first
        if (file := self._file) is not None:
            file.seek(0)
            while length := file.read(_LENGTH_BYTES):
                yield file.read(int.from_bytes(length))

    def _write(self, record: bytes) -> None:
        if self._file is None:
            self._file = TemporaryFile(buffering=0)  # noqa: SIM115 - it lives as long as this object
            weakref.finalize(self, self._file.close)
        if self._file.write(record) != len(record):
            raise OSError("the temporary file was written only in part")

    def _give_up(self) -> None:
        if self._file is not None:
            self._file.close()
        self.is_complete, self._first, self._file = False, [], None
