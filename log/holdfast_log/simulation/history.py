"""The record of a run: a hash of all events, the latest events as text, milestones reached, and violations."""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from collections.abc import Callable


class Violation(Exception):
    """An invariant was violated. ``rule`` is its stable short name, by which shrinking recognises the same bug."""

    def __init__(self, rule: str, what: str) -> None:
        super().__init__(f"{rule}: {what}")
        self.rule = rule
        self.what = what


def require(condition: object, rule: str, what: str) -> None:
    """Raise Violation unless ``condition`` holds. ``what`` is always built, so keep it cheap on hot paths."""
    if not condition:
        raise Violation(rule, what)


LINES_KEPT = 200


class History:
    def __init__(self, now: Callable[[], float]) -> None:
        self.events = 0
        self._now = now
        self._hash = hashlib.blake2b(digest_size=16)
        self._last: deque[str] = deque(maxlen=LINES_KEPT)

    def note(self, what: str) -> None:
        line = f"{self._now():.6f} {what}"
        self.events += 1
        self._hash.update(line.encode())
        self._last.append(line)

    @property
    def digest(self) -> str:
        """A hash that is equal for two runs with the same events at the same times."""
        return self._hash.hexdigest()

    @property
    def last(self) -> list[str]:
        return list(self._last)


class Milestones:
    """Counts the interesting states that a run reaches. A simulation that never reaches them proves little."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self.reached: Counter[str] = Counter()
        self._note = note

    def reach(self, name: str) -> None:
        self.reached[name] += 1
        self._note(f"milestone {name}")
