"""One simulation of a cluster that backs up to a faulty store, and the restores from that store.

The store is copied at some moments, as a disaster would leave it. Each copy that has a record is restored, to its end
and to an earlier time, and a new cluster finishes the restored work. With an odd seed, the restore to an earlier time
also multiplies the partitions. The rules are:

==================  ====================================================================================================
restorable          every time that a record states can be restored, unless it is older than the retention
nothing lost        a restore has each call that was acknowledged before that time
nothing later       a restore to a time has no call that was made after it
exactly once        both sides of each transfer in a restore take effect once
record catches up   after the faults, a record covers all calls
report names sent   an outbox reports only the numbers of messages for that target
==================  ====================================================================================================
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

from holdfast_cluster.core.backup.archive import Archive, open_store
from holdfast_cluster.core.backup.object_store import BackupError
from holdfast_cluster.core.backup.record import Record, newest_record
from holdfast_cluster.core.backup.restore import NotRestorable, restore
from holdfast_log.simulation.history import Violation, require
from holdfast_log.types import Entry, EntryKind
from holdfast_partition_processor.leader.messages import outbox
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationCompleted
from holdfast_partition_processor.model.log_encoding import decode_batch
from holdfast_partition_processor.simulation.environment import EPOCH_MS
from holdfast_partition_processor.simulation.world import World
from tests.simulation.backup import bank
from tests.simulation.backup.cluster import ARCHIVE, DEPLOYMENT, URL, Backups, config_of
from tests.simulation.backup.restored import RestoredCluster

DISASTERS = 3
CATCH_UP_SECONDS_MAX = 120


class Outcome(NamedTuple):
    digest: str
    milestones: Counter[str]


def run(seed: int) -> Outcome:
    """Run the simulation of a seed. Raises Violation."""
    logging.disable()  # The product would only report the injected faults.
    # Each report of an outbox is a dependency between two logs, so half of the seeds make many.
    waits = {"REPORT_PAUSE_SECONDS": 0.0, "REPORT_WAIT_SECONDS_MAX": 0.0} if seed % 2 else {}
    try:
        with TemporaryDirectory() as directory, patch.dict(vars(outbox), waits):
            return BackupWorld(seed, Path(directory)).check()
    finally:
        logging.disable(logging.NOTSET)


class BackupWorld(World):
    def __init__(self, seed: int, directory: Path) -> None:
        self._rng = rng = random.Random(seed)
        is_rush = seed % 3 == 0  # Then messages between two partitions are in flight in both directions at once.
        self._transfers = bank.draw_transfers(rng, is_rush=is_rush)
        is_one_server = rng.random() < 0.3
        super().__init__(bank.draw_plan(seed, rng, self._transfers, is_one_server=is_one_server))
        self._directory = directory
        self._skew_ms = 0 if is_one_server else rng.choice((0, 300))
        for node in self.nodes:
            node.wall_offset_ms = rng.randint(-self._skew_ms, self._skew_ms)
            node.courier_ms = rng.choice((100 if is_rush else 1, 100, 100))
        self._retention_ms = rng.choice((2_000, 3_600_000))
        settings = {
            "interval": "100ms",
            "snapshot_interval": rng.choice(("1s", "1h")),
            "retention": f"{self._retention_ms}ms",
            "backlog_max": rng.choice(("0", "1MiB", "1MiB")),
        }
        self._backups = Backups(self, directory, settings)
        self._store = self._backups.store
        self._disasters: list[tuple[int, dict[str, bytes]]] = []  # The time, and the store's objects.
        self._acknowledged_ms: dict[bytes, int] = {}
        self._messages: set[tuple[int, int, int]] = set()  # As (source, target, sequence number).
        self._reports: set[tuple[int, int, int]] = set()
        self._observe()
        self._plan_store_faults()
        self.env.milestones.reach("one server with two processes" if is_one_server else "three nodes")

    def check(self) -> Outcome:
        with self._backups.installed():
            self._register_deployment()
            self.run()
            self._raise_violation()
            self._catch_up()
            self._copy_store()
            for time_ms, objects in self._disasters:
                self._store.objects = objects
                self._check_restores(time_ms)
        unsent = self._reports - self._messages
        require(not unsent, "report names sent", f"(source, target, number) {sorted(unsent)[:3]} were never sent")
        return Outcome(self.env.history.digest, Counter(self.env.milestones.reached))

    # ------------------------------------------------------------ the storm

    def _register_deployment(self) -> None:
        """Put the deployment into the log of partition 0 before any call uses it, as a real registration does."""
        deployment = self.cluster.catalog.deployments[DEPLOYMENT]

        def register(processor: PartitionProcessor) -> None:
            if processor.is_leading and not self._is_registered():
                processor.submit(c.RegisterDeployment(deployment))

        if not self._is_registered():
            self.workload.ask(0, register)
            self.time.call_later(0.05, self._register_deployment)

    def _is_registered(self) -> bool:
        catalogs = (node.processors[0].storage for node in self.nodes if node.processors)
        return any(each.get(t.DEPLOYMENTS, b"", DEPLOYMENT.encode()) for each in catalogs)

    def _observe(self) -> None:
        services = self.env.services
        check_result, check_entry = services.on_result, services.on_entry

        def on_result(result: InvocationCompleted) -> None:
            self._acknowledged_ms.setdefault(result.id, self.env.now_ms())
            check_result(result)

        def on_entry(partition: int, entry: Entry) -> None:
            if entry.kind is EntryKind.NORMAL and entry.index > services.applied(partition):
                for command in decode_batch(entry.payload).commands:
                    if type(command) is c.Ingest:
                        self._messages.add((command.source, partition, command.sequence))
                    elif type(command) is c.OutboxShipped:
                        self._reports.add((partition, command.target, command.sequence))
            check_entry(partition, entry)

        services.on_result, services.on_entry = on_result, on_entry

    def _plan_store_faults(self) -> None:
        rng, store, later = self._rng, self._store, self.time.call_later

        def change_outages(change: int) -> None:
            store.outages += change

        later(rng.choice((0, bank.FIRST_SECOND)), partial(setattr, store, "fault_share", rng.choice((0, 0.03, 0.1))))
        later(bank.SECONDS, partial(setattr, store, "fault_share", 0))
        for _ in range(rng.randrange(3)):
            start = rng.uniform(bank.FIRST_SECOND, bank.SECONDS)
            later(start, partial(change_outages, 1))
            later(start + rng.uniform(0.1, 1.5), partial(change_outages, -1))
        for _ in range(DISASTERS):
            later(rng.uniform(2.5, bank.SECONDS + 1), self._copy_store)

    def _copy_store(self) -> None:
        self._disasters.append((self.env.now_ms(), dict(self._store.objects)))

    def _catch_up(self) -> None:
        wanted_ms, deadline = self.env.now_ms() + self._skew_ms, self.time.now() + CATCH_UP_SECONDS_MAX
        while (record := self._record()) is None or record.time_ms <= wanted_ms:
            require(self.time.now() < deadline, "record catches up", f"{self._backups.problems()}, after {record}")
            self.time.run(0.25)
            self._raise_violation()

    # ------------------------------------------------------------ restores

    def _record(self) -> Record | None:
        return newest_record(_archive())[0]

    def _check_restores(self, disaster_ms: int) -> None:
        if (record := self._record()) is None:
            return
        self._check_restore(None, record.time_ms)
        earliest_ms = max(record.restorable_from_ms, disaster_ms + self._skew_ms - self._retention_ms)
        if earliest_ms <= record.time_ms:
            until_ms = self._rng.randint(earliest_ms, record.time_ms)
            self._check_restore(until_ms, until_ms)

    def _check_restore(self, until_ms: int | None, stated_ms: int) -> None:
        when = f"the restore to {'the end, after ' * (until_ms is None)}{stated_ms - EPOCH_MS} ms"
        partitions = bank.PARTITIONS * (1 if until_ms is None else (1, 2, 1, 3)[self.plan.seed % 4])
        with TemporaryDirectory(dir=self._directory) as directory:
            config = config_of("new", Path(directory), partitions)
            try:
                asyncio.run(restore(_archive(), config, until_ms, lambda text: None))
            except BackupError as error:
                latest_ms = error.latest_ms if isinstance(error, NotRestorable) and "has a gap" in str(error) else None
                if latest_ms is not None and stated_ms <= latest_ms < (until_ms or latest_ms + 1):
                    # The archive has entries beyond a gap that follows its record. An operator must accept their loss.
                    self.env.milestones.reach("a gap follows the record")
                    self._check_restore(latest_ms, stated_ms)
                    return
                raise Violation("restorable", f"{when}: {error}") from error
            cluster = RestoredCluster(Path(directory), partitions)
        restored = []
        for transfer in self._transfers:
            number = transfer.call.number
            id = self.workload.clients[number].id
            if cluster.has(id):
                restored.append(transfer)
                made_ms = EPOCH_MS + int(1_000 * transfer.call.at)
                require(
                    until_ms is None or made_ms - self._skew_ms <= until_ms, "nothing later", f"{when} has {number}"
                )
            else:
                require(
                    self._acknowledged_ms[id] + self._skew_ms >= stated_ms, "nothing lost", f"{when} lacks {number}"
                )
        require(cluster.balances() == bank.balances(restored), "exactly once", f"{when} has wrong balances")
        self.env.milestones.reach(
            "a restore has " + ("some calls" if 0 < len(restored) < bank.TRANSFERS else "all or none")
        )


def _archive() -> Archive:
    return Archive(open_store(f"{URL}/{ARCHIVE}"))
