"""Counts who holds a partition's slots, and decides who gets the next: by namespace first, and by service second.

A running attempt can't be made to give its slot up. So a namespace below an equal share, and a service with very few,
get one even while all are held, and the others get none until the total is below the limit again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto.names.namespaces import namespace_of

GUARANTEED_SLOTS_DIVISOR = 100
"""Each service may hold one in this many slots, and at least one, even while other services hold all of them."""


class _Namespaces(dict[str, str]):
    """The namespace of each service that was looked up."""

    has_named = False

    def __missing__(self, service: str) -> str:
        namespace = self[service] = namespace_of(service)
        self.has_named |= bool(namespace)
        return namespace


class Slots:
    def __init__(self, count: int, catalog: Callable[[], Catalog]) -> None:
        self._count = count
        self._guaranteed = max(1, count // GUARANTEED_SLOTS_DIVISOR)
        self._catalog = catalog
        self._namespaces = _Namespaces()
        self._held = 0
        self._by_service = defaultdict[str, int](int)
        self.by_namespace = defaultdict[str, int](int)

    def take(self, service: str) -> None:
        self._held += 1
        self._by_service[service] += 1
        self.by_namespace[self._namespaces[service]] += 1

    def release(self, service: str) -> None:
        self._held -= 1
        self._by_service[service] -= 1
        self.by_namespace[self._namespaces[service]] -= 1

    def is_available(self, service: str) -> bool:
        namespace = self._namespaces[service]
        if self._catalog().namespaces and self._is_at_quota(namespace):
            return False
        return (
            self._held < self._count or self._by_service[service] < self._guaranteed or self._is_below_share(namespace)
        )

    def next_of(self, waiting: Collection[str]) -> str:
        """Return the waiting service with the best claim to a slot. If none is available to it, none is to any."""
        if not self._namespaces.has_named:
            return min(waiting, key=self._by_service.__getitem__)
        firsts: dict[str, str] = {}
        for service in sorted(waiting, key=self._by_service.__getitem__):
            firsts.setdefault(self._namespaces[service], service)
        return firsts[min(firsts, key=lambda each: (not self.is_available(firsts[each]), self.by_namespace[each]))]

    def crowded(self, waiting: Collection[str]) -> set[str]:
        """Return the namespaces of those waiting services that lack slots, rather than wait for the log."""
        namespaces = set(map(self._namespaces.__getitem__, waiting))
        return namespaces if self._held >= self._count else set(filter(self._is_at_quota, namespaces))

    def competes(self, service: str, waiting: Collection[str]) -> bool:
        """Return whether one of the waiting services is in the namespace of ``service``."""
        return self._namespaces[service] in map(self._namespaces.__getitem__, waiting)

    def _is_at_quota(self, namespace: str) -> bool:
        """A namespace that is being deleted gets no slot, so that a kill does not start the next call in line."""
        record = self._catalog().namespace(namespace)
        return bool(record.deletion) or 0 < record.quotas.running <= self.by_namespace[namespace]

    def _is_below_share(self, namespace: str) -> bool:
        held = self.by_namespace[namespace]
        return held < self._count and held * sum(map(bool, self.by_namespace.values())) < self._count
