"""The random generators of a handler's concurrent tasks.

When work is repeated after a restore, its tasks may proceed in another order. With one generator they would swap their
values, and a provider would take one task's charge for a duplicate of another's. So each task has its own, seeded by
its `DurableTask.path`.

A task's first draw records that path as a patch marker, and replay uses the recorded one. Values therefore don't change
when new code, a library or Python creates other tasks. A task that drew without a marker, under an earlier release,
keeps using the main task's generator.
"""

from __future__ import annotations

from random import Random

from holdfast._handler.journal.journal import Journal

MARKER = "random values of task "


class TaskGenerators:
    """Creates the generators for the tasks of one attempt."""

    def __init__(self, journal: Journal, seed: int) -> None:
        self._journal = journal
        self._seed = seed
        self._used: set[str] = set()
        self._unclaimed: dict[str, None] = {}  # Markers that replay has passed and no task has taken, oldest first.

    def create(self, path: int) -> Random | None:
        """Return the generator for a task's first draw, or None if it shares that of the main task."""
        marker = self._marker(f"{MARKER}{path:x}")
        if marker is None:
            return None
        self._used.add(marker)
        return Random(f"{self._seed} {marker}")

    def _marker(self, own: str) -> str | None:
        passed = self._journal.take_passed_patches()
        self._unclaimed.update((name, None) for name in passed if name.startswith(MARKER))
        if self._unclaimed:
            recorded = own if own in self._unclaimed else next(iter(self._unclaimed))
            del self._unclaimed[recorded]
            return recorded
        if self._journal.commands_left:
            return None
        while own in self._used:  # Earlier code gave this path to another task.
            own += "+"
        self._journal.patched(own)
        return own
