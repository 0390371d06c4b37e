"""Schedules in code follow the deployments of their service, through all partitions."""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Ship
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.tables.memory_store import MemoryStorage

PARTITIONS = 3
WORK = c.Target("jobs", "work", None, c.HandlerType.SERVICE)


class Partitions:
    """Partitions whose messages are delivered immediately."""

    def __init__(self) -> None:
        self.storages = [MemoryStorage() for _ in range(PARTITIONS)]
        self._machines = [StateMachine(each, number, PARTITIONS) for number, each in enumerate(self.storages)]
        self._index = 0

    def apply(self, command: c.Command, partition: int = 0) -> None:
        self._index += 1
        batch = decode_batch(encode_batch(self._index * 1_000, [command]))
        for action in self._machines[partition].apply(self._index, batch):
            if isinstance(action, Ship):
                self.apply(c.Ingest(partition, action.sequence, action.message), action.target)

    def schedules(self) -> dict[str, int]:
        rows = [row for each in self.storages for _, row in each.scan(t.SCHEDULES, b"")]
        return {row.spec.name: row.spec.every_ms for row in rows}


def deployed(number: int, schedules: Iterable[tuple[str, int]], address: str = "") -> c.RegisterDeployment:
    specs = tuple(c.ScheduleSpec(f"jobs/{name}", WORK, b"", every_ms=every) for name, every in schedules)
    service = c.Service("jobs", c.ServiceType.SERVICE, (), schedules=specs)
    return c.RegisterDeployment(c.Deployment(f"dp_{number}", address or f"app:{number}", 0, "sdk", 6, 6, (service,)))


def test_schedules_are_those_of_the_latest_deployment() -> None:
    world = Partitions()
    names = [f"s{number}" for number in range(12)]
    world.apply(deployed(1, [(name, 1_000) for name in names]))
    assert world.schedules() == {f"jobs/{name}": 1_000 for name in names}
    assert all(list(storage.scan(t.SCHEDULES, b"")) for storage in world.storages), "they are spread"

    world.apply(deployed(2, [("s0", 1_000), ("s1", 5_000), ("new", 7_000)]))
    assert world.schedules() == {"jobs/s0": 1_000, "jobs/s1": 5_000, "jobs/new": 7_000}

    world.apply(c.RemoveDeployment("dp_2"))
    assert world.schedules() == {f"jobs/{name}": 1_000 for name in names}

    world.apply(deployed(1, [("s0", 2_000)]))
    assert world.schedules() == {"jobs/s0": 2_000}, "the app was started again with other code"

    world.apply(c.RemoveDeployment("dp_1"))
    assert world.schedules() == {}
    assert not any(list(storage.scan(t.TIMERS, b"")) for storage in world.storages)


def test_a_deployment_does_not_touch_unchanged_schedules() -> None:
    world = Partitions()
    world.apply(deployed(1, [("s0", 1_000)]))
    before = [list(storage.scan(t.SCHEDULES, b"")) for storage in world.storages]
    world.apply(deployed(2, [("s0", 1_000)]))
    assert [list(storage.scan(t.SCHEDULES, b"")) for storage in world.storages] == before
