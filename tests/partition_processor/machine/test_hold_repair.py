"""Held permits after a recovery, in which each partition has lost a random part of its log."""

from __future__ import annotations

from random import Random

from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Status
from tests.partition_processor.machine.frames import frame_of
from tests.partition_processor.machine.test_repair import COUNT, World

AT_ONCE, LIMIT = 2, limit_id("pool")


class Holders(World):
    def rows(self):
        return [row for storage in self.tables for _, row in storage.scan(t.INVOCATIONS, b"") if row.holds]

    def start(self, partition: int) -> None:
        call = self.new_call(partition)
        self.apply(partition, call)
        self.effects(call.id, "acquire", "pool", "1", f"at-once={AT_ONCE}")

    def effects(self, invocation_id: bytes, *words: str) -> None:
        self.apply(partition_of_id(invocation_id, COUNT), c.Effects(invocation_id, 1, (frame_of([*words], str),)))

    def ship_all(self) -> None:
        while pairs := [(a, b) for a in range(COUNT) for b in range(COUNT) if self.outbox(a, b)]:
            for pair in pairs:
                self.ship(*pair)

    def granted(self):
        return [row for row in self.rows() if row.holds[0].index is not None and row.status is not Status.PAUSED]


def recovered(rng: Random):
    world = Holders()
    for _ in range(60):
        match rng.randrange(6):
            case 0:
                world.start(rng.randrange(COUNT))
            case 1 if granted := world.granted():
                world.effects(rng.choice(granted).id, "release", "1")
            case _:
                world.ship(*rng.sample(range(COUNT), 2))
    for partition in range(COUNT):
        if rng.random() < 0.6:
            world.lose(partition, keep=rng.randrange(len(world.logs[partition]) + 1))
    return world, world.repair()


def test_no_index_has_two_running_holders_and_every_waiter_is_served() -> None:
    displaced = 0
    for seed in range(100):
        world, repairs = recovered(Random(seed))
        paused = {row.id for row in world.rows() if row.status is Status.PAUSED}
        assert paused == {each.id for each in repairs.displaced}, seed
        displaced += len(paused)
        for _ in range(3):
            world.start(seed % COUNT)
        world.ship_all()
        while granted := world.granted():
            indexes = [row.holds[0].index for row in granted]
            assert len(set(indexes)) == len(indexes), seed
            assert max(indexes) < AT_ONCE, seed
            world.effects(granted[0].id, "release", "1")
            world.ship_all()
        assert {row.id for row in world.rows()} == paused, seed
        storage = world.tables[partition_of_id(LIMIT, COUNT)]
        holders = [holder.id for _, holder in storage.scan(t.LIMIT_HOLDERS, LIMIT)]
        assert paused.issuperset(holders), seed  # A request from before the recovery may have got it its index again.
        state = storage.get(t.LIMITS, b"", LIMIT)
        assert ((0, 0) if state is None else (state.used, state.waiting)) == (len(holders), 0), seed
    assert displaced
