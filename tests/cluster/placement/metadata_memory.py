"""An in-memory replacement for the coordination: one view that all nodes of a test see immediately."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from holdfast_cluster.core.coordination.changes import (
    Announce,
    Change,
    Outcome,
    SetAlive,
    SetPlacements,
    SetReplication,
    SetState,
    apply,
)
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, DesiredPlacement, NodeState, StaleView


class MemoryMetadata:
    """Implements `Metadata`."""

    def __init__(self, view: ClusterView | None = None, controller: str = "") -> None:
        self.view = view or ClusterView()
        self.controller = controller
        self._subscribers: list[Callable[[], None]] = []

    @property
    def expected(self) -> ClusterView:
        return self.view

    def subscribe(self, callback: Callable[[], None]) -> None:
        self._subscribers.append(callback)

    def change(self, change: Change) -> Outcome:
        """Apply a change as if it had been committed."""
        before = self.view
        self.view, outcome = apply(before, change)
        if self.view is not before:
            self._notify()
        return outcome

    def elect(self, controller: str) -> None:
        self.controller = controller
        self._notify()

    async def set_placements(self, placements: Mapping[int, DesiredPlacement], *, seen: int) -> None:
        if self.change(SetPlacements(dict(placements), seen)) is Outcome.STALE:
            raise StaleView(f"version {seen} is not the latest any more")

    async def set_replication(self, replication: int) -> None:
        self.change(SetReplication(replication))

    async def expect(self, node: str) -> None:
        self.change(Announce(node, Addresses("")))
        self.change(SetAlive(node, False, 0))

    async def set_state(self, node: str, state: NodeState) -> None:
        if self.change(SetState(node, state)) is Outcome.NO_SUCH_NODE:
            raise KeyError(node)

    def _notify(self) -> None:
        for callback in self._subscribers:
            callback()
