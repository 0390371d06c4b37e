"""The consistent cut of a restore, on logs that simulated clusters write while they move money between partitions.

The nodes crash, messages between partitions stall, and the clocks differ by up to seconds. Each cut is given to
a new simulated cluster, which must finish every transfer in it exactly once.

The stalls matter: only they keep a message in flight for longer than the outbox waits before it reports the ones
before it, while other messages go back and forth.
"""

import random
from itertools import islice
from unittest.mock import Mock

import msgspec
import pytest

from holdfast_log.node.founding import NewWal
from holdfast_log.types import EntryKind
from holdfast_log.wal.identity import NodeIdentity, lock_directory
from holdfast_partition_processor.leader.messages import outbox
from holdfast_partition_processor.leader.messages.ordered_sender import OrderedSender
from holdfast_partition_processor.machine.cut import Replay, ahead_of_cut, blocked_forever, replay_to_cut
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import removed_key
from holdfast_partition_processor.model.log_encoding import decode_batch
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation import program as g
from holdfast_partition_processor.simulation.components import CLUSTER, DIRECTORY, LOG_GROUP
from holdfast_partition_processor.simulation.handler_run import STATE_KEY
from holdfast_partition_processor.simulation.world import World
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from tests.durations import short_and_long

PARTITIONS = 3
ACCOUNTS = [f"account-{number}" for number in range(16)]
TRANSFERS = 60
SECONDS = 2.0
STALL_SECONDS_MAX = 4 * outbox.REPORT_SECONDS


@pytest.fixture(autouse=True)
def frequent_reports(monkeypatch):
    """Each report of an outbox is a dependency between two logs, so more of them test more cuts."""
    monkeypatch.setattr(outbox, "REPORT_PAUSE_SECONDS", 0)
    monkeypatch.setattr(outbox, "REPORT_WAIT_SECONDS_MAX", 0)


def transfer(rng, number):
    """Transfer ``number`` moves 2**number, so the balances show how often each side of it was applied."""
    source, target = rng.sample(ACCOUNTS, 2)
    deposit = g.Program((g.Read(), g.Write(1 << number)))
    program = g.Program((g.Read(), g.Write(-(1 << number)), g.Send(deposit, target)))
    return p.ClientCall(0.7 + rng.random() * (SECONDS - 0.7), number, program, source), source, target


class History:
    """The committed logs of a cluster that made the transfers."""

    def __init__(self, seed):
        rng = random.Random(seed)
        self.transfers = [transfer(rng, number) for number in range(TRANSFERS)]
        kills = [p.Crash(rng.uniform(1, SECONDS), rng.randrange(3), power=rng.random() < 0.5) for _ in range(2)]
        settings = p.Settings(nodes=3, voters=3, partitions=PARTITIONS)
        work = tuple(call for call, _, _ in self.transfers)
        world = World(p.Plan(seed, round(SECONDS / p.STEP_SECONDS), settings, work, tuple(kills)))
        for node in world.nodes:
            node.wall_offset_ms = rng.randrange(-1_000, 1_000)
            node._courier_delay = lambda: rng.uniform(0, STALL_SECONDS_MAX)
        self.logs = [[] for _ in range(PARTITIONS)]
        check = world.env.services.on_entry

        def record(partition, entry):
            if entry.index > len(self.logs[partition]):
                self.logs[partition].append(entry)
            check(partition, entry)

        world.env.services.on_entry = record
        verdict = world.run()
        assert verdict.ok, verdict
        self.ids = {number: client.id for number, client in world.workload.clients.items()}
        self.batches = [
            [(entry.index, decode_batch(entry.payload)) for entry in log if entry.kind is EntryKind.NORMAL]
            for log in self.logs
        ]
        self.times = sorted(batch.now_ms for log in self.batches for _, batch in log)

    def tables(self, partition, count):
        """Return a partition's tables after its first ``count`` batches."""
        storage = MemoryStorage()
        storage.put(t.META, b"", removed_key("dp_1"), 1)  # The simulation's only deployment is in no log.
        machine = StateMachine(storage, partition, PARTITIONS)
        for index, batch in self.batches[partition][:count]:
            machine.apply(index, batch)
        return storage

    def cut(self, until_ms, snapshots, ends):
        """Return the batches in the cut and the partitions that are ahead of it. All positions count batches."""
        replays = [
            Replay(number, PARTITIONS, self.tables(number, start), islice(self.batches[number], start, end))
            for number, (start, end) in enumerate(zip(snapshots, ends, strict=True))
        ]
        counts = list(snapshots)
        for replay in replay_to_cut(replays, until_ms):
            counts[replay.partition] += 1
        for replay, count in zip(replays, counts, strict=True):
            assert digest(replay.storage) == digest(self.tables(replay.partition, count))
        assert not blocked_forever(replays)
        return counts, ahead_of_cut(replays)

    def commands(self, partition, kind):
        return [each for _, batch in self.batches[partition] for each in batch.commands if type(each) is kind]

    def misnumbered_reports(self):
        """Return the `OutboxShipped` commands whose number belongs to no message to their target."""
        return [
            report
            for source in range(PARTITIONS)
            for report in self.commands(source, c.OutboxShipped)
            if (source, report.sequence)
            not in {(each.source, each.sequence) for each in self.commands(report.target, c.Ingest)}
        ]

    def count_until(self, partition, until_ms):
        later = (count for count, (_, batch) in enumerate(self.batches[partition]) if batch.now_ms > until_ms)
        return next(later, len(self.batches[partition]))

    def continues_correctly(self, counts):
        """Run a new cluster from a cut, and return whether each transfer in the cut took effect exactly once."""
        world = World(p.Plan(0, 1, p.Settings(partitions=PARTITIONS), (), ()))
        [node] = world.nodes
        node.disk.close(lock_directory(node.disk, DIRECTORY))
        identity = NodeIdentity(CLUSTER, node.name)
        wal = NewWal(node.disk, DIRECTORY, identity, partitions=PARTITIONS, voters=[node.name], term=9,
                     segment_bytes=16 * 1024)  # fmt: skip
        wal.start_group(LOG_GROUP, 0)
        for number, count in enumerate(counts):
            wal.start_group(number, 0)
            wal.append(number, self.logs[number][: self.batches[number][count - 1][0]] if count else [])
        wal.finish()
        wal.close()
        node.durable.synced = Mock()  # The checks of consensus expect to have seen a disk from its start.
        world.env.groups.update({number: Mock() for number in world.env.groups})
        # A node replays one partition after another, so the checks across partitions see states that never existed.
        world.env.services._check_limit = world.env.services._check_limited_steps = Mock()
        verdict = world.run()
        if verdict.rule == "stuck":
            return False
        assert verdict.ok, verdict
        at_cut = [self.tables(number, count) for number, count in enumerate(counts)]
        expected = dict.fromkeys(ACCOUNTS, 0)
        for call, source, target in self.transfers:
            if any(tables.get(t.INVOCATIONS, b"", t.sortable_id(self.ids[call.number])) for tables in at_cut):
                expected[source] -= 1 << call.number
                expected[target] += 1 << call.number
        return {account: balance(node, account) for account in ACCOUNTS} == expected


def balance(node, account):
    rows = (each.storage.get(t.STATE, t.object_group(g.COUNTER, account), STATE_KEY) for each in node.processors)
    return sum(msgspec.json.decode(row) for row in rows if row is not None)


@pytest.mark.slow
@pytest.mark.timeout(900)
@short_and_long("seeds", 2, 60)
def test_every_transfer_in_a_restored_cut_finishes_exactly_once(seeds):
    held_back = too_new = 0
    for seed in range(seeds):
        history, rng = History(seed), random.Random(seed)
        for _ in range(5):
            until_ms = rng.choice(history.times)
            by_time = [history.count_until(number, until_ms) for number in range(PARTITIONS)]
            ends = [len(log) if rng.random() < 0.8 else rng.randrange(len(log)) for log in history.batches]
            snapshots = [rng.choice((rng.randint(0, most), most)) for most in map(min, by_time, ends)]
            counts, ahead = history.cut(until_ms, snapshots, ends)
            while ahead:
                too_new += 1
                assert all(snapshots[number] for number in ahead), "empty tables are never ahead"
                snapshots = [start // 2 if number in ahead else start for number, start in enumerate(snapshots)]
                counts, ahead = history.cut(until_ms, snapshots, ends)
            assert counts == history.cut(until_ms, [0] * PARTITIONS, ends)[0], "snapshots don't change the cut"
            assert history.continues_correctly(counts), f"seed {seed}, until {until_ms}"
            held_back += counts != by_time
        whole = [len(log) for log in history.batches]
        assert history.cut(None, [0] * PARTITIONS, whole) == (whole, set()), "complete logs are restored completely"
        assert not history.misnumbered_reports()
    assert held_back
    assert too_new


@pytest.mark.slow
@pytest.mark.timeout(900)
@short_and_long("seeds", 1, 30)
def test_logs_of_format_3_are_restored_completely_although_their_reports_name_other_targets_messages(
    seeds, monkeypatch
):
    durable = OrderedSender._durable

    def acknowledge_as_format_3(sender, epoch, *outcome):
        durable(sender, epoch, *outcome)
        if epoch == sender._epoch and sender._in_flight:
            sender.acknowledged = next(iter(sender._in_flight)) - 1

    monkeypatch.setattr(OrderedSender, "_durable", acknowledge_as_format_3)
    for seed in range(seeds):
        history = History(seed)
        assert history.misnumbered_reports()
        whole = [len(log) for log in history.batches]
        assert history.cut(None, [0] * PARTITIONS, whole) == (whole, set())
        counts, _ = history.cut(random.Random(seed).choice(history.times), [0] * PARTITIONS, whole)
        assert history.continues_correctly(counts)


def test_logs_that_wait_for_each_other_are_told_from_logs_that_wait_for_an_ended_one():
    def blocked(*sources):
        """Each partition's only entry is a message from a source that never sent it; None is an empty log."""
        message = c.Invoke(b"x" * 24, g.target_of(None), b"")
        logs = [[] if source is None else [(1, c.Batch(3, 100, (c.Ingest(source, 1, message),)))] for source in sources]
        replays = [Replay(number, len(logs), MemoryStorage(), iter(log)) for number, log in enumerate(logs)]
        list(replay_to_cut(replays, None))
        return [replay.partition for replay in blocked_forever(replays)]

    assert blocked(1, 2, None) == []
    assert blocked(1, 0, None) == [0, 1]
    assert blocked(1, 2, 1) == [0, 1, 2]


@pytest.mark.slow
def test_a_cut_by_timestamp_alone_loses_or_doubles_money():
    def cuts():
        for seed in range(10):
            history = History(seed)
            for until_ms in history.times[len(history.times) // 2 :: 10]:
                yield history, [history.count_until(number, until_ms) for number in range(PARTITIONS)]

    history, counts = next((history, counts) for history, counts in cuts() if not history.continues_correctly(counts))
    assert history.cut(None, counts, counts)[1], "the invariants reject this cut"


def test_an_invocation_is_not_pinned_to_a_deployment_that_the_cut_lacks():
    id = b"\xff" * 24
    deployment = c.Deployment("dp_2", "app:9080", 0, "", 6, 6, ())
    catalog = [
        (1, c.Batch(3, 200, (c.RegisterDeployment(deployment),))),
        (2, c.Batch(3, 300, (c.RemoveDeployment("dp_2"),))),
    ]
    invoke = c.Invoke(id, g.target_of(None), b"")
    calls = [(1, c.Batch(3, 90, (invoke,))), (2, c.Batch(3, 100, (c.Effects(id, 1, (), "dp_2"),)))]

    def cut(until_ms):
        replays = [
            Replay(number, 2, MemoryStorage(), iter(log), ["dp_2"]) for number, log in enumerate((catalog, calls))
        ]
        list(replay_to_cut(replays, until_ms))
        return replays[1].index, replays[1].waits_for, 1 in ahead_of_cut(replays)

    assert cut(150) == (1, 0, True)
    assert cut(250) == (2, None, False)
    assert cut(350) == (2, None, False), "a deployment that was removed again was registered nevertheless"
