"""Runs a new simulated cluster on the tables that a restore has written, until it has finished their work."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from holdfast_log.node.founding import NewWal
from holdfast_log.simulation.history import require
from holdfast_log.wal.identity import NodeIdentity, lock_directory
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.pause import PAUSED
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation.components import CLUSTER, DIRECTORY, LOG_GROUP
from holdfast_partition_processor.simulation.environment import EPOCH_MS
from holdfast_partition_processor.simulation.handler_run import STATE_KEY
from holdfast_partition_processor.simulation.program import COUNTER
from holdfast_partition_processor.simulation.tables_file import TablesImage
from holdfast_partition_processor.simulation.world import World
from holdfast_partition_processor.tables.store import LmdbStore
from tests.simulation.backup.bank import ACCOUNTS

FINISH_SECONDS_MAX = 30


class RestoredCluster:
    def __init__(self, data_dir: Path, partitions: int) -> None:
        """Start one node on the restored tables, and resume it. Raises Violation if its work does not finish."""
        world = World(p.Plan(0, 1, p.Settings(partitions=partitions), (), ()))
        [self._node] = [node] = world.nodes
        node.tables = [_resumed_image(data_dir, number) for number in range(partitions)]
        node.wall_offset_ms = max(image.time_ms for image in node.tables) - EPOCH_MS
        node.disk.close(lock_directory(node.disk, DIRECTORY))
        identity, segment_bytes = NodeIdentity(CLUSTER, node.name), world.plan.settings.segment_bytes
        with closing(NewWal(node.disk, DIRECTORY, identity, partitions=partitions, voters=[node.name], term=1,
                            segment_bytes=segment_bytes)) as wal:  # fmt: skip
            wal.start_group(LOG_GROUP, 0)
            for number, image in enumerate(node.tables):
                wal.start_group(number, image.applied_index)
            wal.finish()
        # These checks follow a cluster from its first entry on.
        node.durable.synced = Mock()
        world.env.groups.update(dict.fromkeys(world.env.groups, _Unchecked()))
        for check in ("on_entry", "compare", "on_attempt", "on_step"):
            setattr(world.env.services, check, _Unchecked.ignore)
        node.start()
        while not self._is_idle():
            world.time.run(0.2)
            if world.env.violation is not None:
                raise world.env.violation
            require(world.time.now() < FINISH_SECONDS_MAX, "stuck", "the restored cluster does not finish its work")

    def has(self, invocation_id: bytes) -> bool:
        return any(row.id == invocation_id for row in self._invocations())

    def balances(self) -> dict[str, int]:
        def balance(account: str) -> int:
            rows = (
                each.storage.get(t.STATE, t.object_group(COUNTER, account), STATE_KEY) for each in self._node.processors
            )
            return sum(int(t.state_value(row) or 0) for row in rows)

        return {account: balance(account) for account in ACCOUNTS}

    def _invocations(self) -> list[Invocation]:
        return [row for each in self._node.processors for _, row in each.storage.scan(t.INVOCATIONS, b"")]

    def _is_idle(self) -> bool:
        has_messages = any(list(each.storage.scan_groups(t.OUTBOX, b"")) for each in self._node.processors)
        return not has_messages and all(row.status is Status.COMPLETED for row in self._invocations())


class _Unchecked:
    @staticmethod
    def ignore(*arguments: object) -> None:
        pass

    on_started = on_step = on_record = on_handed_over = ignore


def _resumed_image(data_dir: Path, partition: int) -> TablesImage:
    store = LmdbStore.open(data_dir / "partitions" / str(partition), partition=partition)
    try:
        image = TablesImage(store.durable_index, store.time_ms)
        for table in t.ALL_TABLES:
            encode = table.encoder().encode
            for group in list(store.scan_groups(table, b"")):
                image.content[table.name][group] = {sub: encode(row) for sub, row in store.scan(table, group)}
    finally:
        asyncio.run(store.close())
    del image.content[t.META.name][b""][PAUSED]
    return image
