"""The clients' requests and responses, with their times. The checker knows nothing else about the clients."""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from itertools import pairwise
from pathlib import Path

NEVER = float("inf")


class Kind(StrEnum):
    ADD = "add"  # adds one to a counter, directly or through another handler, and returns the sum
    READ = "read"  # reads a counter
    CHANGE = "change"  # changes counters without returning their values
    STEPS = "steps"  # runs steps, and returns the mark of the recorded run of each
    APPEND = "append"  # appends the next number to the client's own list, as a one-way call
    WAIT = "wait"  # waits for an awakeable that the client resolves


@dataclass(frozen=True, slots=True)
class Operation:
    kind: Kind
    target: str
    name: str
    """The idempotency key. Another request with this name returns the same result and has no effect."""
    requested_at: float
    answered_at: float = NEVER
    answer: object = None
    changes: Mapping[str, int] = field(default_factory=dict)
    """The amount that the operation adds to each counter."""
    refusal: str = ""
    """The unexpected response that ended the operation, if there was one."""


class History:
    """A list of operations to which all client threads append."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self._lock = threading.Lock()

    def record(self, operation: Operation) -> None:
        with self._lock:
            self.operations.append(operation)

    def longest_gap(self, started: float, ended: float) -> float:
        """Return the longest interval between these two times in which no client got a response."""
        with self._lock:
            answered = [each.answered_at for each in self.operations]
        inside = sorted(at for at in answered if started < at < ended)
        return max(later - earlier for earlier, later in pairwise([started, *inside, ended]))

    def save(self, path: Path) -> None:
        with self._lock, path.open("w") as file:
            for operation in self.operations:
                file.write(json.dumps(asdict(operation)) + "\n")
