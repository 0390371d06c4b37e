"""The record of what one program did. It is a file outside Holdfast, to which its steps and its caller append."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import msgspec


class Entry(msgspec.Struct, frozen=True, array_like=True):
    seconds: float
    event: str
    step: str
    value: int | str | None


class Ledger:
    """The events of a step are "issued" (in each replay too), "began", "read", "failed", "changed" (by what it left
    behind), "cancelled", "booked" and "ended". The handler notes "cleanup", and the caller "call",
    "cancel", "accepted" (the cancellation), "insist", "answered" (the first of two runs) and "outcome"."""

    def __init__(self, directory: Path, program: str) -> None:
        self._path = directory / f"{program}.ledger"
        self._path.touch()
        self._entries: list[Entry] = []
        self._bytes_read = 0
        self._lock = threading.Lock()

    def note(self, event: str, step: str = "", value: int | str | None = None) -> None:
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(Entry(time.monotonic(), event, step, value)) + b"\n")

    @property
    def entries(self) -> list[Entry]:
        with self._lock:
            if self._path.stat().st_size > self._bytes_read:
                for line in self._path.read_bytes()[self._bytes_read :].split(b"\n")[:-1]:
                    self._entries.append(msgspec.json.decode(line, type=Entry))
                    self._bytes_read += len(line) + 1
            return self._entries

    def find(self, event: str, step: str = "") -> list[Entry]:
        return [each for each in self.entries if each.event == event and each.step == step]

    @property
    def outcome(self) -> str:
        return str(self.find("outcome")[0].value)
