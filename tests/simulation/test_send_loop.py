"""Loops of sends on virtual time, with the real log and invoker: their syncs, and when their jobs start and end."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from itertools import count, cycle

import pytest
from msgspec.structs import replace

from holdfast_log.types import LogError
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.proposing import send_loop
from holdfast_partition_processor.model.action import InvocationCompleted, Reply
from holdfast_partition_processor.model.command import Invoke
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation.client import FLOW, RETENTION_MS
from holdfast_partition_processor.simulation.cluster import SimulatedCluster
from holdfast_partition_processor.simulation.program import QUIET, Program, Run, Send, encode_program, target_of
from holdfast_partition_processor.simulation.world import World
from holdfast_proto import protocol_pb2 as pb

SYNC_SECONDS = 0.004
TURN_SECONDS = 0.0004
"""The time from an answer to the next send."""
START_SECONDS = 2.0
SENDS = 60
ONE_NODE = p.Settings(
    partitions=3, segment_bytes=1 << 22, flushes_in_flight_max=1, disk_ms=0, tables_ms=0, endpoint_ms=0, network_ms=0,
    suspends=0, checkpoint_seconds=60, checkpoint_bytes=1 << 22,
)  # fmt: skip
THREE_NODES = replace(ONE_NODE, nodes=3, voters=3)
NO_STEP = Program(())
STEP = Run(f"{QUIET}work")
TASK = Program((STEP,), is_task=True)


class Sender:
    """Sends one job at a time. With ``waits`` it calls the job instead, and goes on when it has the result."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        *,
        jobs: int = SENDS,
        name: int = 0,
        partitions: Iterator[int] | None = None,
        turn: Callable[[], float] = lambda: TURN_SECONDS,
        change: Callable[[Invoke], Invoke] = lambda invoke: invoke,
        program: Program = NO_STEP,
        waits: bool = False,
    ) -> None:
        self.answered_at: list[float] = []
        self.ids: list[bytes] = []
        self._cluster, self._turn, self._waits = cluster, turn, waits
        self._leader: PartitionProcessor | None = None
        self._jobs: list[tuple[int, Invoke]] = []
        body = pb.InputCommandMessage(value=pb.Value(content=encode_program(program))).SerializeToString()
        for number, partition in zip(range(jobs), partitions or cycle([1]), strict=False):
            key = (partition << 64) // cluster.plan.settings.partitions + 1
            self.ids.append(key.to_bytes(8, "big") + name.to_bytes(8, "big") + number.to_bytes(8, "big"))
            invoke = Invoke(
                self.ids[-1], target_of(None), body, by_id=self.ids[-1][8:], completion_retention_ms=RETENTION_MS
            )
            self._jobs.append((partition, change(invoke)))

    @property
    def is_done(self) -> bool:
        return len(self.answered_at) == len(self._jobs)

    def send(self) -> None:
        partition, invoke = self._jobs[len(self.answered_at)]
        node = self._cluster.leader(partition)
        if node is None:
            self._cluster.time.call_later(0.05, self.send)
        else:
            node.process.run(lambda: self._submit(node.processors[partition], invoke))

    def _submit(self, processor: PartitionProcessor, invoke: Invoke) -> None:
        try:
            processor.submit(replace(invoke, request=processor.next_request(self)))
        except LogError as error:
            self.lost(error)
        self._leader = processor

    def replied(self, reply: Reply) -> None:
        if self._waits:
            self._leader.wait_for(self.ids[len(self.answered_at)], self)
        else:
            self._go_on()

    def completed(self, result: InvocationCompleted) -> None:
        self._go_on()

    def lost(self, error: LogError) -> None:
        self._cluster.time.call_later(0.05, self.send)

    def _go_on(self) -> None:
        self.answered_at.append(self._cluster.time.now())
        if not self.is_done:
            self._cluster.time.call_later(self._turn(), self.send)


class Rig:
    """A cluster at rest, whose syncs all take `SYNC_SECONDS`. A message to or from the app takes ``app_seconds``."""

    def __init__(self, settings: p.Settings = ONE_NODE, app_seconds: float = 0.0001) -> None:
        self.cluster = cluster = SimulatedCluster(p.Plan(1, 0, settings, work=(), faults=()))
        self.started_at: dict[bytes, float] = {}
        self.attempts = 0
        self._sent: set[bytes] = set()
        cluster.endpoint.latency = lambda: app_seconds
        cluster.env.services.on_attempt = self._on_attempt
        for node in cluster.nodes:
            node.start()
        cluster.time.run(START_SECONDS)
        for node in cluster.nodes:
            node.slow_seconds = SYNC_SECONDS

    def _on_attempt(self, invocation: bytes, *_: object) -> None:
        self.started_at.setdefault(invocation, self.cluster.time.now())
        self.attempts += 1

    def syncs(self) -> list[int]:
        return [node.components.log.flushes for node in self.cluster.nodes]

    def run(self, *senders: Sender) -> float:
        """Run the senders until they have all their answers, and return the busiest node's syncs for each send."""
        before = self.syncs()
        for sender in senders:
            self._sent.update(sender.ids)
            sender.send()
        self.until(lambda: all(sender.is_done for sender in senders))
        most = max(after - earlier for after, earlier in zip(self.syncs(), before, strict=True))
        return most / sum(len(sender.ids) for sender in senders)

    def until(self, condition: Callable[[], bool], seconds: float = 5.0) -> None:
        assert self.cluster.time.run_until(condition, seconds)
        assert self.cluster.env.violation is None

    def finish(self, seconds: float = 5.0) -> None:
        """Run until the end of each job that was sent is committed."""
        self.until(lambda: self.cluster.env.services.results.keys() >= self._sent, seconds)


def with_and_without(monkeypatch: pytest.MonkeyPatch, measure: Callable[[], object]) -> tuple:
    with_rule = measure()
    monkeypatch.setattr(send_loop, "SENDS_MIN", math.inf)
    return with_rule, measure()


def in_bursts() -> Iterator[int]:
    return (number // 7 % 3 for number in count())


@pytest.mark.parametrize("app_seconds", [0.00005, 0.0005], ids=["end before the next send", "end after it"])
@pytest.mark.parametrize(
    ("settings", "partitions"),
    [(ONE_NODE, None), (ONE_NODE, in_bursts), (ONE_NODE, lambda: cycle(range(3))), (THREE_NODES, None)],
    ids=["one partition", "bursts", "changing partitions", "three nodes"],
)
@pytest.mark.sampled(3)
def test_a_loop_takes_one_sync_for_each_send_and_no_job_starts_later(monkeypatch, settings, partitions, app_seconds):
    def measure() -> tuple[float, list[float]]:
        rig = Rig(settings, app_seconds)
        sender = Sender(rig.cluster, partitions=partitions and partitions())
        syncs = rig.run(sender)
        rig.finish(send_loop.HOLD_SECONDS_MAX)
        assert rig.attempts == SENDS
        return syncs, [rig.started_at[each] for each in sender.ids]

    (syncs, starts), (syncs_before, starts_before) = with_and_without(monkeypatch, measure)

    assert 1 <= syncs <= 1.1
    assert syncs_before >= 1.4
    assert all(one <= other for one, other in zip(starts, starts_before, strict=True))


@pytest.mark.parametrize("settings", [ONE_NODE, THREE_NODES], ids=["one node", "three nodes"])
def test_a_loop_of_tasks_takes_one_sync_for_each_send(monkeypatch, settings):
    def measure() -> float:
        rig = Rig(settings)
        syncs = rig.run(Sender(rig.cluster, program=TASK))
        rig.finish()
        assert rig.attempts == SENDS
        return syncs

    syncs, syncs_before = with_and_without(monkeypatch, measure)

    assert 1 <= syncs <= 1.1
    assert syncs_before >= 1.4


@pytest.mark.parametrize("program", [TASK, Program((STEP, STEP))], ids=["tasks", "two steps"])
@pytest.mark.parametrize("slots", [2, 1_000, *(pytest.param(it, marks=pytest.mark.long) for it in (3, 5))])
def test_a_backlog_behind_few_slots_starts_no_later(monkeypatch, slots, program):
    def measure() -> list[float]:
        rig = Rig(replace(ONE_NODE, attempts_max=slots))
        rig.cluster.endpoint.rng.random = lambda: 0.4  # Each step then takes 8 ms.
        rig.run(sender := Sender(rig.cluster, program=program))
        rig.finish()
        return [rig.started_at[each] for each in sender.ids]

    starts, starts_before = with_and_without(monkeypatch, measure)

    assert max(one - other for one, other in zip(starts, starts_before, strict=True)) <= 1e-9


def test_a_loop_without_a_worker_takes_one_sync_for_each_send(monkeypatch):
    def measure() -> float:
        rig = Rig()
        rig.cluster.endpoint.crash()
        syncs = rig.run(Sender(rig.cluster))
        rig.cluster.endpoint.restart()
        rig.finish()
        assert rig.attempts == SENDS
        return syncs

    syncs, syncs_before = with_and_without(monkeypatch, measure)

    assert 1 <= syncs <= 1.1
    assert syncs_before >= 1.9


def test_a_loop_behind_a_long_queue_takes_one_sync_for_each_send(monkeypatch):
    def measure() -> float:
        rig = Rig(replace(ONE_NODE, attempts_max=3), app_seconds=1.0)
        rig.run(Sender(rig.cluster, jobs=10, name=1))
        return rig.run(Sender(rig.cluster))

    syncs, syncs_before = with_and_without(monkeypatch, measure)

    assert 1 <= syncs <= 1.1
    assert syncs_before >= 1.9


@pytest.mark.parametrize(
    "app_seconds", [0.0005, *(pytest.param(it, marks=pytest.mark.long) for it in (0.00005, 0.003))]
)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"change": lambda invoke: replace(invoke, flow=FLOW)}, id="a limit of one"),
        pytest.param({"program": Program((Send(NO_STEP),))}, id="jobs that send jobs"),
        pytest.param({"program": Program((STEP,))}, id="handlers with a step"),
        pytest.param({"waits": True}, id="calls"),
        pytest.param({"turn": lambda: 2 * SYNC_SECONDS}, id="a slow sender"),
        pytest.param({"jobs": 2}, id="a pair"),
    ],
)
def test_this_happens_exactly_as_without_the_rule(monkeypatch, options, app_seconds):
    def measure() -> tuple:
        rig = Rig(ONE_NODE, app_seconds)
        sender = Sender(rig.cluster, **options)
        rig.run(sender)
        rig.finish()
        return sender.answered_at, [rig.started_at[each] for each in sender.ids], rig.cluster.time.now()

    with_rule, without = with_and_without(monkeypatch, measure)

    assert with_rule == without


def test_concurrent_senders_take_no_longer(monkeypatch):
    def measure() -> float:
        rig = Rig()
        rig.run(*(Sender(rig.cluster, name=name, partitions=cycle([name])) for name in range(2)))
        return rig.cluster.time.now()

    ended_at, ended_at_before = with_and_without(monkeypatch, measure)

    assert ended_at <= ended_at_before


@pytest.mark.parametrize("turn_seconds", [0.0002, 0.001, 0.003, 0.005, 0.006])
@pytest.mark.parametrize("settings", [ONE_NODE, THREE_NODES], ids=["one node", "three nodes"])
@pytest.mark.sampled(7)
def test_an_irregular_loop_over_all_leaders_takes_no_longer(monkeypatch, settings, turn_seconds):
    """Sends with idempotency keys go to any partition, so each of three nodes sees only some of them."""

    def measure() -> float:
        rig, rng = Rig(settings), random.Random(1)
        for partition, node in enumerate(rig.cluster.nodes):
            if (leader := rig.cluster.leader(partition)) is not node:
                transfer(leader, partition, node.name)
                rig.until(lambda: rig.cluster.leader(partition) is node)  # noqa: B023
        started_at, partitions = rig.cluster.time.now(), (rng.randrange(3) for _ in count())
        rig.run(Sender(rig.cluster, jobs=200, partitions=partitions, turn=lambda: turn_seconds * rng.uniform(0.5, 1.5)))
        return rig.cluster.time.now() - started_at

    seconds, seconds_before = with_and_without(monkeypatch, measure)

    assert seconds <= seconds_before * 1.01


def transfer(leader, partition: int, to: str) -> None:
    leader.process.run(lambda: leader.components.log.group(partition).transfer_leadership(to))


def test_a_node_that_stops_after_a_loop_keeps_the_ends_of_its_jobs():
    rig = Rig()
    rig.run(Sender(rig.cluster, partitions=cycle(range(3))))
    [node] = rig.cluster.nodes
    rig.until(lambda: any(any(processor.unapplied()) for processor in node.processors))

    node.stop(down_seconds=0.1)
    rig.finish()

    assert rig.attempts == SENDS


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.sampled(2)
def test_loops_lose_no_job_when_leaders_move_and_the_app_crashes(seed):
    rng = random.Random(seed)
    settings = replace(THREE_NODES, disk_ms=2, network_ms=0.2, endpoint_ms=0.2, attempts_max=rng.choice((2, 1_000)))
    moves = [p.MoveLeader(START_SECONDS + rng.uniform(0, 0.5), 1, rng.randrange(3)) for _ in range(4)]
    world = World(p.Plan(seed, round(4 / p.STEP_SECONDS), settings, tuple(moves), faults=()))
    programs = (NO_STEP, TASK, Program((STEP,)))
    sender = Sender(world.cluster, jobs=100, program=programs[seed % 3], turn=lambda: rng.uniform(0, 0.002))
    world.time.call_later(START_SECONDS, sender.send)
    world.time.call_later(crash_at := START_SECONDS + rng.uniform(0, 0.3), world.cluster.endpoint.crash)
    world.time.call_later(crash_at + 0.1, world.cluster.endpoint.restart)

    verdict = world.run()

    assert verdict.ok, verdict.what
    assert sender.is_done
    assert set(world.env.services.results) == set(sender.ids)
