"""Connects the tables with the log's watch over the volume: reports their share, and compacts them when it is low."""

from __future__ import annotations

from collections import Counter

from holdfast_log.node.space import ConsumerSpace, Space
from holdfast_partition_processor.tables.store import LmdbStore


class TableSpace:
    """The stores of the partitions that this node hosts."""

    def __init__(self, space: Space) -> None:
        self.stores: dict[int, LmdbStore] = {}
        space.consumers = self._use
        space.on_low = self._compact_one

    def _use(self) -> ConsumerSpace:
        stores = self.stores.values()
        return ConsumerSpace(sum(each.pending_bytes for each in stores), sum(each.unused_bytes for each in stores))

    def table_bytes(self) -> Counter[str]:
        """Return the size of each table in all files, as of the last check of the volume."""
        return sum((Counter(each.table_bytes) for each in self.stores.values()), Counter())

    def _compact_one(self, free_bytes: int) -> None:
        """Compact one file at a time: together the copies might not fit, and each makes room for the next."""
        if not any(store.is_compacting for store in self.stores.values()):
            for store in sorted(self.stores.values(), key=lambda each: each.unused_bytes, reverse=True):
                if store.reclaim(free_bytes):
                    return
