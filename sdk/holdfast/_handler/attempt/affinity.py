"""The invocations that should continue in this process, because it keeps something for them, such as an MCP session."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator


class Affinity:
    """It is used only on the process's event loop."""

    def __init__(self) -> None:
        self.on_change: Callable[[str, bool], None] = lambda invocation_id, is_wanted: None
        self._counts = Counter[str]()

    def __iter__(self) -> Iterator[str]:
        return iter(self._counts)

    def add(self, invocation_id: str) -> None:
        self._counts[invocation_id] += 1
        if self._counts[invocation_id] == 1:
            self.on_change(invocation_id, True)

    def remove(self, invocation_id: str) -> None:
        """Undo one call of `add`."""
        self._counts[invocation_id] -= 1
        if not self._counts[invocation_id]:
            del self._counts[invocation_id]
            self.on_change(invocation_id, False)
