"""Turns the signals that end a command into a count, so that it can first print its results and clean up."""

from __future__ import annotations

import signal
import sys
import threading
from typing import Any, Self


class Interrupts:
    def __init__(self) -> None:
        self.count = 0
        self._earlier: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():  # No other thread receives signals.
            numbers = [signal.SIGINT, signal.SIGTERM]
            if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # As under nohup.
                numbers.append(signal.SIGHUP)
            for number in numbers:
                self._earlier[number] = signal.signal(number, self._note)
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def _note(self, *_: object) -> None:
        self.count += 1

    def release(self) -> None:
        """Let the next signal end the command at once."""
        while self._earlier:
            signal.signal(*self._earlier.popitem())
