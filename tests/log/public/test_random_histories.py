"""Random retries, leader changes, restarts and trims.

Each acknowledged record must be in the log once, at its offset, and each producer's records must be in order.
"""

from __future__ import annotations

import random

import pytest

from holdfast_log.public.entry_format import RecordsHeader, decode_header, decode_records
from holdfast_log.public.public_log import PublicLog
from holdfast_log.types import EntryKind, LogError, LogFull
from tests.log.public.world import Outcome, World, append, trim

STEPS = 400
REPLICAS = 3


class RandomProducer:
    """Sends requests of random size, and after a failure retries from the oldest unacknowledged record."""

    def __init__(self, name: bytes, source: random.Random) -> None:
        self.name = name
        self.made = 0
        self.offsets: dict[int, int] = {}  # by acknowledged sequence
        self.outcome: list[tuple[int, int, Outcome]] = []
        self.sent = 0
        self._source = source

    def record(self, sequence: int) -> bytes:
        return b"%s-%d" % (self.name, sequence)

    def send(self, log: PublicLog) -> None:
        count = self._source.randrange(1, 4)
        records = [self.record(sequence) for sequence in range(self.sent, self.sent + count)]
        outcome = append(log, *records, producer=self.name, sequence=self.sent)
        self.outcome.append((self.sent, count, outcome))
        self.sent += count

    def collect_outcomes(self) -> None:
        for first, count, outcome in list(self.outcome):
            if outcome.appended is not None:
                self.outcome.remove((first, count, outcome))
                self.acknowledged(outcome)
            elif outcome.error is not None:
                self.retry_unacknowledged()
                return

    def acknowledged(self, outcome: Outcome) -> None:
        assert outcome.appended is not None
        for place in outcome.appended:
            assert place.first_offset is not None, "few enough requests are unanswered"
            for number in range(place.count):
                sequence, offset = place.first_sequence + number, place.first_offset + number
                assert self.offsets.setdefault(sequence, offset) == offset, "a retry reported a different offset"

    def retry_unacknowledged(self) -> None:
        self.outcome = []
        self.sent = next(sequence for sequence in range(len(self.offsets) + 1) if sequence not in self.offsets)


@pytest.mark.parametrize("seed", range(60))
def test_acknowledged_records_are_stored_once_and_in_order(seed: int) -> None:
    source, world = random.Random(seed), World(replicas=REPLICAS)
    producers = [RandomProducer(b"p%d" % number, source) for number in range(3)]
    leader = source.randrange(REPLICAS)
    world.elect(leader)
    for _ in range(STEPS):
        leader = step(source, world, producers, leader)
    finish(world, producers, leader)
    check(world, producers)


def step(source: random.Random, world: World, producers: list[RandomProducer], leader: int) -> int:
    log = world.logs[leader]
    match source.choices(range(8), weights=(40, 20, 8, 4, 4, 4, 2, 2))[0]:
        case 0:
            producer = source.choice(producers)
            try:
                producer.send(log)
            except LogError:
                producer.retry_unacknowledged()
        case 1:
            world.commit(source.randrange(len(world.proposed) + 1))
        case 2:
            world.run_callbacks()
        case 3:
            source.choice(producers).retry_unacknowledged()  # the producer times out and retries
        case 4:
            world.groups[source.randrange(REPLICAS)].deliver(source.randrange(1, 9))
        case 5:
            try_to_trim(source, log)
        case 6:
            world.run_callbacks()
            leader = source.randrange(REPLICAS)
            if not world.groups[leader].is_leader:
                world.elect(leader, source.randrange(len(world.proposed) + 1))
        case _:
            other = source.choice([number for number in range(REPLICAS) if number != leader])
            world.restart(other)
    refusing = world.groups[leader]
    refusing.refuse = LogFull("for a while") if source.random() < 0.05 else None
    for producer in producers:
        producer.collect_outcomes()
    return leader


def try_to_trim(source: random.Random, log: PublicLog) -> None:
    try:
        trim(log, source.randint(0, log.state.next_offset))
    except LogError:
        return  # not the leader at the moment


def finish(world: World, producers: list[RandomProducer], leader: int) -> None:
    """End all faults, and let every producer retry once successfully."""
    world.groups[leader].refuse = None
    world.commit()
    for producer in producers:
        producer.collect_outcomes()
        producer.retry_unacknowledged()
        producer.send(world.logs[leader])
    world.commit()
    for producer in producers:
        producer.collect_outcomes()
        assert not producer.outcome
    for group in world.groups:
        group.deliver()


def check(world: World, producers: list[RandomProducer]) -> None:
    written: list[bytes] = []
    for entry in world.entries:
        if entry.kind is EntryKind.NORMAL:
            header = decode_header(entry.payload)
            if isinstance(header, RecordsHeader):
                assert header.first_offset == len(written)
                written += decode_records(entry.payload, header, 0, header.count, 1 << 30)
    for producer in producers:
        for sequence, offset in producer.offsets.items():
            assert written[offset] == producer.record(sequence)
        own = [record for record in written if record.startswith(producer.name + b"-")]
        assert own == [producer.record(sequence) for sequence in range(len(own))], "each once, in order"
    first = world.logs[0].state
    for log in world.logs[1:]:
        assert (log.state.first_offset, log.state.next_offset) == (first.first_offset, first.next_offset)
        assert log.state.producers.encode() == first.producers.encode()
