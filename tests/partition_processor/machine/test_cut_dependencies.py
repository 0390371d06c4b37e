"""Each dependency between partitions holds back an entry, and marks a snapshot that already has it as too new."""

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.machine.cut import Replay, ahead_of_cut, blocked_forever, replay_to_cut
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import removed_key, shipped_key
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from tests.partition_processor.leader.fakes import invoke

CALL = invoke(1, key=1 << 63)
REGISTER = c.RegisterDeployment(c.Deployment("dp_2", "app:9080", 0, "", 6, 6, ()))
PINS = [
    c.Effects(CALL.id, 1, (), "dp_2"),
    c.AttemptFailed(CALL.id, 1, c.Failure(500, ""), c.Pause(), "dp_2"),
    c.ResumeInvocation(CALL.id, "dp_2"),
    c.MoveInvocation(CALL.id, "dp_2", "dp_1", 1, 1, 1),
    c.RestartInvocation(CALL.id, invoke(2, key=1 << 63).id, deployment="dp_2"),
]
JOB_ITEMS = [c.RunJobItem("job", CALL.id, 1_000, action) for action in PINS[2:]]


def replay(partition, *commands, sent=0, received=0, shipped=0, deployments=()):
    """Return one of two partitions, with an entry for each command. The numbers refer to the other partition."""
    storage, other = MemoryStorage(), 1 - partition
    storage.put(t.META, b"", b"outbox", sent)
    storage.put(t.META, b"", shipped_key(other), shipped)
    storage.put(t.DEDUP, b"", other.to_bytes(2, "big"), received)
    batches = ((index, c.Batch(c.FORMAT_VERSION, 100 * index, (each,))) for index, each in enumerate(commands, 1))
    return Replay(partition, 2, storage, batches, deployments)


def cut(*replays, until_ms=None):
    list(replay_to_cut(replays, until_ms))
    return [(each.index, each.waits_for) for each in replays]


@pytest.mark.parametrize("pin", PINS + JOB_ITEMS)
def test_an_entry_that_pins_a_deployment_waits_for_its_registration(pin):
    assert cut(replay(0), replay(1, CALL, pin)) == [(0, None), (1, 0)]
    assert cut(replay(0, REGISTER), replay(1, CALL, pin)) == [(1, None), (2, None)]


def test_an_entry_that_pins_nothing_new_does_not_wait():
    assert cut(replay(0), replay(1, CALL, c.ResumeInvocation(CALL.id))) == [(0, None), (2, None)]
    assert cut(replay(0), replay(1, PINS[0])) == [(0, None), (1, None)], "the invocation is unknown"
    own = invoke(1, key=0)
    assert cut(replay(0, own, c.Effects(own.id, 1, (), "dp_2")), replay(1)) == [(2, None), (0, None)]


def test_a_message_waits_until_its_source_has_sent_it():
    assert cut(replay(0, c.Ingest(1, 5, invoke(1, key=0))), replay(1, sent=4)) == [(0, 1), (0, None)]
    assert cut(replay(0, c.Ingest(1, 5, invoke(1, key=0))), replay(1, sent=5)) == [(1, None), (0, None)]


def test_the_deletion_of_a_message_waits_until_its_target_has_it():
    def source(reported):
        result = replay(0, c.OutboxShipped(1, reported), sent=5)
        for sequence in (3, 5):
            result.storage.put(t.OUTBOX, (1).to_bytes(2, "big"), sequence.to_bytes(8, "big"), CALL)
        return result

    assert cut(source(5), replay(1, received=3)) == [(0, 1), (0, None)]
    assert cut(source(5), replay(1, c.Ingest(0, 5, CALL), received=3)) == [(1, None), (1, None)]
    assert cut(source(4), replay(1, received=3)) == [(1, None), (0, None)], "message 4 went to another target"


@pytest.mark.parametrize(("until_ms", "index"), [(99, 0), (100, 1), (199, 1), (200, 2)])
def test_the_cut_includes_the_entries_of_its_own_millisecond(until_ms, index):
    assert cut(replay(0), replay(1, CALL, invoke(2, key=1 << 63)), until_ms=until_ms) == [(0, None), (index, None)]


def test_a_snapshot_is_ahead_if_it_holds_an_effect_without_its_cause():
    assert ahead_of_cut([replay(0, sent=5, shipped=5), replay(1, received=5)]) == set()
    assert ahead_of_cut([replay(0, sent=4), replay(1, received=5)]) == {1}
    assert ahead_of_cut([replay(0, sent=5, shipped=5), replay(1, received=4)]) == {0}
    catalog, pinned = replay(0), replay(1, deployments=["dp_2"])
    assert ahead_of_cut([catalog, pinned]) == {1}
    catalog.storage.put(t.META, b"", removed_key("dp_2"), 1)
    assert ahead_of_cut([catalog, pinned]) == set()


def test_an_invocation_that_a_snapshot_has_pinned_already_does_not_wait_again():
    pinned = replay(1, CALL, PINS[0])
    pinned.apply_next()
    row = pinned.storage.get(t.INVOCATIONS, b"", t.sortable_id(CALL.id))
    pinned.storage.put(t.INVOCATIONS, b"", t.sortable_id(CALL.id), replace(row, deployment="dp_2"))
    assert cut(replay(0), pinned) == [(0, None), (2, None)]


@pytest.mark.parametrize("command", [c.Ingest(b"p" * 16, 5, CALL), c.Ingest(7, 5, CALL), c.OutboxShipped(7, 5)])
def test_an_entry_about_a_producer_or_an_unknown_partition_waits_for_nothing(command):
    assert cut(replay(0), replay(1, command)) == [(0, None), (1, None)]


def test_only_partitions_that_wait_for_each_other_are_blocked_forever():
    cycle = [replay(0, c.Ingest(1, 1, CALL)), replay(1, c.Ingest(0, 1, CALL))]
    chain = [replay(0, c.Ingest(1, 1, CALL)), replay(1)]
    assert (cut(*cycle), cut(*chain)) == ([(0, 1), (0, 0)], [(0, 1), (0, None)])
    assert (blocked_forever(cycle), blocked_forever(chain)) == (cycle, [])


def test_the_time_of_a_replay_is_its_latest_although_a_new_leaders_clock_is_behind():
    batches = iter([(1, c.Batch(c.FORMAT_VERSION, 500, ())), (2, c.Batch(c.FORMAT_VERSION, 400, ()))])
    alone = Replay(0, 1, MemoryStorage(), batches)
    assert (cut(alone), alone.time_ms) == ([(2, None)], 500)
