"""Every call that goes down the lane is answered once and rightly, whatever happens in whatever moment."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from holdfast_cluster.admin.explanation import explain
from holdfast_log.types import LogError
from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.lane.blocks_at_endpoint import BlocksAtEndpoint
from holdfast_partition_processor.lane.lane_call import LaneCall, Plan, completed_each
from holdfast_partition_processor.lane.leading import Lane
from holdfast_partition_processor.leader.leadership import LeaderDuties
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationCompleted
from holdfast_partition_processor.model.counts import AttemptCounts
from holdfast_partition_processor.model.trace import SAMPLED, Span, TraceContext, context_headers
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER_BYTES, MessageType
from holdfast_proto.session import Limits, Session, StreamUser
from tests.partition_processor.lane.app import App, Handler, Place, encoded
from tests.partition_processor.leader.fakes import FakeLog
from tests.waiting import until

DAY = 86_400_000
RULE = c.PayloadRule()
SERVICES = (
    c.Service("greeter", c.ServiceType.SERVICE, (c.Handler("greet", c.HandlerType.SERVICE, RULE, RULE),)),
    c.Service("counter", c.ServiceType.VIRTUAL_OBJECT, (c.Handler("add", c.HandlerType.EXCLUSIVE, RULE, RULE),)),
)
DEPLOYMENT = c.Deployment("dp_1", "app:1", 1, "sdk", 6, 6, SERVICES, (1, 1))
CATALOG = Catalog.of((DEPLOYMENT,), Settings(retry_initial_interval_ms=1, retry_max_interval_ms=5))
PLAN = Plan(
    c.CallHead(c.Target("greeter", "greet", None, c.HandlerType.SERVICE), 0, DAY),
    CATALOG.resolve("greeter", "greet"),
    CATALOG,
)


def counter(key: str) -> Plan:
    head = c.CallHead(c.Target("counter", "add", key, c.HandlerType.EXCLUSIVE), 0, DAY)
    return Plan(head, CATALOG.resolve("counter", "add"), CATALOG)


COUNTERS = [counter("a"), counter("b"), counter("c")]


class Wire:
    """A session between node and app that lives until it is cut."""

    def __init__(self, dice: random.Random) -> None:
        self.loop = asyncio.get_running_loop()
        self.node = Session(Limits(), "node", self.flush_soon)
        self.blocks = BlocksAtEndpoint(self.node)
        self.node.take_blocks(self.blocks)
        self.app = App(dice, self.flush_soon)
        self.is_cut = False
        self.due = False
        self.flush()

    def flush_soon(self) -> None:
        if not self.due:
            self.due = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        self.due = False
        for one, other in ((self.node, self.app), (self.app, self.node)):
            while not self.is_cut and (data := one.take()) is not None:
                self.loop.call_soon(self.deliver, other, data)

    def deliver(self, to: Session, data: bytes) -> None:
        if not self.is_cut:
            to.receive(data)

    def cut(self) -> None:
        self.is_cut = True
        self.app.fail(0, "")
        self.node.fail(503, "the session is lost")


class Endpoints:
    """An app whose sessions come back at once. ``takes_blocks`` may be taken away."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.wires = [Wire(dice)]
        self.takes_blocks = True
        self.processes = 1

    @property
    def wire(self) -> Wire:
        return self.wires[-1]

    def open(self, address: str, user: StreamUser) -> None:
        if self.wire.node.has_room:
            self.wire.node.open(user)
        else:
            self.wire.loop.call_soon(user.lost, 503, "not yet")

    def withdraw(self, address: str, user: StreamUser) -> None:
        raise AssertionError("nobody waits")

    def blocks_at(self, deployment: c.Deployment, count: int) -> BlocksAtEndpoint | None:
        return self.wire.blocks if self.takes_blocks and self.wire.blocks.has_room(count) else None

    def processes_of(self, deployment: c.Deployment) -> int:
        return self.processes

    def cut(self) -> None:
        old = self.wire
        self.wires.append(Wire(self.dice))
        old.cut()

    @property
    def executed(self) -> list[bytes]:
        return [outcome for wire in self.wires for outcome in wire.app.executed]


class Caller:
    """Asks again when the leader is gone, as the router does."""

    partition = 0

    def __init__(self, world: World) -> None:
        self.world = world
        self.id = b""
        self.answers: list[InvocationCompleted] = []
        self.command: c.Invoke | None = None

    all_completed = staticmethod(completed_each)

    def completed(self, result: InvocationCompleted) -> None:
        self.answers.append(result)

    def replied(self, reply: object) -> None:
        raise AssertionError

    def lost(self, error: LogError) -> None:
        assert self.command is not None
        self.world.again.append(self)

    def stand_alone(self, command: c.Invoke) -> bool:
        self.command = command
        return True

    def begin_alone(self, command: c.Invoke) -> None:
        self.command = command
        self.ask()

    def ask(self) -> None:
        assert self.command is not None
        try:
            self.world.processor.wait_for(self.id, self)
            self.world.processor.submit(self.command)
        except LogError:
            self.world.processor.forget(self.id, self)
            self.world.again.append(self)


class World:
    def __init__(self, path: Path, seed: int) -> None:
        self.dice = random.Random(seed)
        self.log = FakeLog(automatic=True)
        self.catalog = CATALOG
        self.endpoints = Endpoints(self.dice)
        self.store = LmdbStore.open(path, partition=0)
        self.now_ms = 1_700_000_000_000
        self.began_ms = self.now_ms - int(time.monotonic() * 1_000)
        self.lane: Lane | None = None
        self.invoker: Invoker | None = None
        self.callers: list[Caller] = []
        self.again: list[Caller] = []
        self.last = 0
        self.counts = AttemptCounts()
        self.behind: list[str] = []  # nodes of an earlier release
        self.spans: list[Span] = []
        self.processor = PartitionProcessor(
            self.log, self.store, partitions=1, clock_ms=self.clock_ms, duties=self.duties,
            on_deployments=lambda rows: None, behind=lambda _: self.behind,
        )  # fmt: skip
        self.processor.start()
        self.log.run()

    def clock_ms(self) -> int:
        """Each time another one, but not behind the event loop's, which timers wait by."""
        self.now_ms = max(self.now_ms + 1, self.began_ms + int(time.monotonic() * 1_000))
        return self.now_ms

    def duties(self, processor: PartitionProcessor) -> LeaderDuties:
        def invoker(host: object) -> Invoker:
            self.invoker = Invoker(
                host, self.endpoints, lambda: self.catalog, rng=self.dice, counts=self.counts, spans=self
            )
            return self.invoker

        def lane(_: object) -> Lane:
            self.lane = Lane(processor, self.invoker, self.endpoints, lambda: self.catalog, self.counts)
            return self.lane

        return LeaderDuties(processor, invoker=invoker, courier=lambda *_: None, lane=lane)

    def add(self, span: Span) -> None:
        """Implements `trace.Spans`."""
        self.spans.append(span)

    def told(self, trace: TraceContext) -> list[str]:
        """What was told of it: each span as the path to it, with its events."""
        found = {span.context.span_id: span for span in self.spans if span.context.trace_id == trace.trace_id}

        def path(span: Span) -> str:
            above = found.get(span.parent_id)
            assert above is not None or span.parent_id == trace.span_id
            return f"{'' if above is None else path(above)} > {span.name}"

        events = {span: [value for event in span.events for _, value in event.attributes] for span in found.values()}
        return sorted(f"{path(span)} {' '.join(events[span])}" for span in found.values())

    def call(
        self, *programs: bytes, plans: list[Plan] | None = None, trace: TraceContext | None = None
    ) -> list[Caller]:
        """All in one block."""
        headers = b"" if trace is None else context_headers(trace)
        calls = []
        for place, program in enumerate(programs):
            caller = Caller(self)
            self.last += 1
            caller.id = self.dice.randbytes(8) + self.last.to_bytes(8, "big") + self.dice.randbytes(8)
            calls.append(LaneCall(caller.id, plans[place] if plans else PLAN, headers, program, caller))
        made = [call.client for call in calls]
        self.callers += made
        try:
            self.lane.begin(calls)
        except LogError:
            for call in calls:
                call.client.begin_alone(call.begins())
        return made

    async def all_answered(self) -> None:
        def done() -> bool:
            if self.processor.is_leading:
                again, self.again = self.again, []
                for caller in again:
                    caller.ask()
            return all(caller.answers for caller in self.callers)

        await until(done, 30)

    def expected(self) -> MemoryStorage:
        """Tables that the ordinary way makes of the same log."""
        storage = MemoryStorage()
        machine = StateMachine(storage, 0, 1)
        for entry in self.log.entries:
            if entry.payload:
                machine.apply(entry.index, c.decode_batch(entry.payload))
        return storage

    async def close(self) -> None:
        await self.processor.close()


@pytest.fixture
async def world(tmp_path):
    world = World(tmp_path, 1)
    await until(lambda: world.processor.is_leading)
    yield world
    await world.close()


async def test_calls_and_steps_are_answered_without_a_stream(world: World):
    first, second = world.call(b"", b"ss")
    await world.all_answered()
    assert first.answers[0].value == b""
    assert second.answers[0].value == b"|".join(world.endpoints.executed)
    commands = [type(command) for command in world.log.commands()]
    assert set(commands) == {c.InvokeMany, c.StepMany, c.EndMany}
    assert not world.endpoints.wire.node.streams
    assert world.invoker.in_flight == 0
    assert (world.counts.started, world.processor.counts.succeeded) == (2, 2)


@pytest.mark.parametrize("program", [b"", b"ss", b"co", b"sls"])
async def test_a_call_that_belongs_to_a_trace_tells_in_the_lane_what_it_does_alone(world: World, program: bytes):
    both = [TraceContext(bytes([number]) * 16, b"s" * 8, SAMPLED, "vendor=x") for number in (1, 2)]
    for trace in both:
        world.call(program, b"s", trace=trace)
        world.call(b"")
        await world.all_answered()
        await until(lambda: world.invoker.in_flight == 0)
        leaves = c.Effects in {type(command) for command in world.log.commands()}
        assert leaves is (not world.endpoints.takes_blocks or b"l" in program)
        world.endpoints.takes_blocks = False
    await until(lambda: len(world.told(both[0])) == len(world.told(both[1])))  # what was called is told of last
    in_lane, alone = map(world.told, both)
    assert len(in_lane) >= 6
    assert in_lane == alone
    assert len({span.context.span_id for span in world.spans}) == len(world.spans) == 2 * len(alone)


async def test_what_comes_while_the_log_is_busy_goes_together(world: World):
    """From there on it is one block, for each stage."""
    world.log.writable = False
    for _ in range(3):
        world.call(b"s", b"s")
        await asyncio.sleep(0.001)
    assert not world.log.commands()
    world.log.writable = True
    world.processor.on_writable()
    await world.all_answered()
    began = next(command for command in world.log.commands() if type(command) is c.InvokeMany)
    assert len(began.inputs) == 6


@pytest.mark.parametrize(("count", "sizes"), [(7, [3, 2, 2]), (2, [1, 1])])
async def test_a_burst_is_shared_among_the_processes_of_the_app(world: World, monkeypatch, count, sizes):
    world.endpoints.processes = 3
    at = world.endpoints.wire.blocks
    monkeypatch.setattr(at, "start", started := Mock(wraps=at.start))
    world.call(*[b"s"] * count)
    await world.all_answered()
    assert [len(each.args[1]) for each in started.call_args_list] == sizes
    assert len(world.endpoints.executed) == count


def sent(world: World, program: bytes) -> Mock:
    world.last += 1
    client = Mock(id=world.dice.randbytes(8) + world.last.to_bytes(16, "big"))
    world.lane.begin([LaneCall(client.id, PLAN, b"", program, client, is_sent=True)])
    return client


@pytest.mark.parametrize("program", [b"", b"sls"])
async def test_a_send_is_accepted_once_when_it_is_durable(world: World, program: bytes):
    world.log.writable = False
    client = sent(world, program)
    await asyncio.sleep(0.01)
    assert not client.mock_calls
    world.log.writable = True
    world.processor.on_writable()
    await until(lambda: world.processor.counts.succeeded == 1)
    assert [call[0] for call in client.mock_calls] == ["replied"]


async def test_a_send_that_is_not_durable_asks_the_next_leader(world: World):
    world.log.writable = False
    client = sent(world, b"")
    world.processor.on_follower(2, None)
    assert [call[0] for call in client.mock_calls] == ["stand_alone", "lost"]


async def test_what_calls_log_is_kept_with_them(world: World):
    """Once, and without an attempt."""
    callers = world.call(b"", b"ss", b"s")
    await world.all_answered()
    assert {type(command) for command in world.log.commands()} == {c.InvokeMany, c.StepMany, c.EndMany}
    assert not world.endpoints.wire.node.streams
    told = world.endpoints.wire.app.logged
    assert sum(map(len, told.values())) > 0
    for number, caller in enumerate(callers, 1):
        sub = t.sortable_id(caller.id)
        kept = [(row.lines, row.attempt) for _, row in world.store.scan(t.LOGS, sub)]
        assert kept == [(lines, 1) for lines in told.get(number, [])]


async def test_one_that_leaves_does_not_send_the_others_out(world: World):
    callers = world.call(b"s", b"sls", b"s")
    await world.all_answered()
    counted = Counter(type(command) for command in world.log.commands())
    assert counted[c.Effects] > 0
    executed = world.endpoints.executed
    assert sorted(b"|".join(caller.answers[0].value for caller in callers).split(b"|")) == sorted(executed)
    assert len(executed) == 4, "no step runs twice"


async def test_a_call_over_http_that_leaves_after_a_step_keeps_its_version_of_the_protocol(world: World):
    """What SDKs of Restate may do depends on it."""
    over_http = msgspec.structs.replace(DEPLOYMENT, http=c.HttpEndpoint(), max_protocol_version=7)
    world.catalog = Catalog.of((over_http,))
    plan = Plan(PLAN.head, world.catalog.resolve("greeter", "greet"), world.catalog)
    callers = world.call(b"sls", b"ss", b"l", plans=[plan] * 3)
    await world.all_answered()
    rows = [world.processor.invocation(caller.id) for caller in callers]
    assert [(row.deployment, row.protocol) for row in rows] == [("dp_1", 7), ("dp_1", 0), ("dp_1", 7)]


async def test_handlers_call_each_other_without_a_stream(world: World):
    first, second, third = world.call(b"c", b"scsc", b"oo")
    await world.all_answered()
    await until(lambda: world.invoker.in_flight == 0)
    executed = world.endpoints.executed
    assert first.answers[0].value in executed
    assert len(set(second.answers[0].value.split(b"|")) & set(executed)) == 4
    assert third.answers[0].value == b""
    assert len(executed) == 7
    kinds = {type(command) for command in world.log.commands()}
    assert kinds == {c.InvokeMany, c.StepMany, c.DoMany, c.EndMany}
    assert not world.endpoints.wire.node.streams


async def test_what_a_call_did_comes_before_what_its_attempt_sends(world: World, monkeypatch: pytest.MonkeyPatch):
    """Also when the node hears of both in one moment."""
    with monkeypatch.context() as patch:
        patch.setattr(Place, "run", lambda place: None)
        (caller,) = world.call(b"oos")
        app = world.endpoints.wire.app
        await until(lambda: app.places)
    (place,) = app.places.values()
    first = Handler(b"o", {}, []).new
    place.journal += first
    app.say(place.start.first, waiting=[0], busy=[0], commands=[encoded(first)])
    app.say(place.start.first, left=[0])
    place.become_a_stream()
    app.attempts[place.number].go_on()
    await world.all_answered()
    assert caller.answers[0].value in world.endpoints.executed
    journal = [frame.raw for _, frame in world.store.scan(t.JOURNAL, t.sortable_id(caller.id))]
    code = int(MessageType.ONE_WAY_CALL).to_bytes(2, "big")
    sent = [pb.OneWayCallCommandMessage.FromString(raw[HEADER_BYTES:]) for raw in journal if raw[:2] == code]
    assert [message.invocation_id_notification_idx for message in sent] == [1, 2]


async def test_a_call_that_leaves_just_when_its_step_is_durable_hears_of_it(world: World, monkeypatch) -> None:
    """Somebody looks at it with the next command of the same entry."""
    submit = world.processor.submit

    def submit_both(command: c.Command, *told: object, **more: object) -> None:
        submit(command, *told, **more)
        if type(command) is c.StepMany:
            submit(c.ResumeInvocation(command.ids[:24]))

    monkeypatch.setattr(world.processor, "submit", submit_both)
    (caller,) = world.call(b"ss")
    await world.all_answered()
    assert caller.answers[0].value == b"|".join(world.endpoints.executed)


async def test_a_call_that_leaves_with_news_hears_them(world: World, monkeypatch) -> None:
    forward = Lane.forward

    def leave_at_once(lane: Lane, action) -> bool:
        is_here = forward(lane, action)
        if action.frames.startswith(int(MessageType.CALL_COMPLETION).to_bytes(2, "big")):
            world.processor.invocation(action.id)
        return is_here

    monkeypatch.setattr(Lane, "forward", leave_at_once)
    (caller,) = world.call(b"cs")
    await world.all_answered()
    assert set(caller.answers[0].value.split(b"|")) == set(world.endpoints.executed)


async def test_handlers_call_each_other_while_not_all_nodes_are_upgraded(world: World):
    world.behind = ["n2"]
    (caller,) = world.call(b"co")
    await world.all_answered()
    assert caller.answers[0].value in world.endpoints.executed
    assert {batch.version for batch in world.log.batches()} == {1}


async def test_a_call_of_a_handler_that_is_not_there_says_so(world: World, monkeypatch: pytest.MonkeyPatch):
    """As it would alone: the attempt fails, and is tried again."""
    monkeypatch.setattr(world, "catalog", Catalog.of((msgspec.structs.replace(DEPLOYMENT, services=SERVICES[1:]),)))
    plan = msgspec.structs.replace(COUNTERS[0], catalog=world.catalog)
    (caller,) = world.call(b"c", plans=[plan])
    row = None

    def has_failed() -> bool:
        nonlocal row
        row = world.processor.invocation(caller.id)
        return row is not None and row.last_failure is not None

    await until(has_failed)
    assert "greeter" in row.last_failure.failure.message
    monkeypatch.setattr(world, "catalog", CATALOG)
    await world.all_answered()
    assert caller.answers[0].value == world.endpoints.executed[0]


async def test_objects_count_without_a_stream(world: World):
    first, second = world.call(b"w", b"wsw", plans=COUNTERS)
    await world.all_answered()
    assert first.answers[0].value == b"1"
    (again,) = world.call(b"w", plans=COUNTERS[1:])
    await world.all_answered()
    assert second.answers[0].value == b"1|%s|2" % world.endpoints.executed[0]
    assert again.answers[0].value == b"3"
    assert {type(command) for command in world.log.commands()} == {c.InvokeMany, c.StepMany, c.EndMany}
    assert not world.endpoints.wire.node.streams
    assert not list(world.store.scan(t.LOCKS, b""))


async def test_calls_of_one_key_take_turns(world: World):
    callers = world.call(b"ww", b"ww", b"sw", plans=COUNTERS[:1] * 3)
    await world.all_answered()
    assert [caller.answers[0].value.split(b"|")[-1] for caller in callers] == [b"2", b"4", b"5"]


async def test_calls_of_a_busy_key_stay(world: World):
    callers = world.call(*[b"w"] * 10, b"ws", *[b"w"] * 10, plans=COUNTERS[:1] * 21)
    await world.all_answered()
    assert [caller.answers[0].value.split(b"|")[0] for caller in callers] == [b"%d" % n for n in range(1, 22)]
    assert {type(command) for command in world.log.commands()} == {c.InvokeMany, c.StepMany, c.EndMany}
    assert not world.endpoints.wire.node.streams


async def test_who_waits_for_one_that_leaves_does_so_in_the_inbox(world: World):
    callers = world.call(b"lw", b"w", b"w", plans=COUNTERS[:1] * 3)
    await world.all_answered()
    assert [caller.answers[0].value for caller in callers] == [b"1", b"2", b"3"]
    assert not world.lane._lines


async def test_a_key_with_much_state_is_not_for_blocks(world: World):
    large = tuple((b"%d" % number, bytes(20_000)) for number in range(4))
    world.processor.submit(c.EditState("counter", "a", large, (), replace=False))
    (caller,) = world.call(b"w", plans=COUNTERS)
    await world.all_answered()
    assert caller.answers[0].value == b"1"
    assert c.Effects in {type(command) for command in world.log.commands()}


async def with_many_values(world: World, count: int) -> list[Plan]:
    """So many objects, of which two fit into one turn."""
    values = tuple((b"v%d" % number, b"x") for number in range(600))
    plans = [counter(f"k{number}") for number in range(count)]
    stored = []
    for plan in plans:
        edit = c.EditState("counter", plan.head.target.key, values, (), replace=False)
        world.processor.submit(edit, lambda: stored.append(True))
    await until(lambda: len(stored) == count)
    return plans


@pytest.mark.parametrize("in_blocks", [True, False])
async def test_large_objects_begin_some_in_each_turn_and_a_small_one_does_not_wait(world: World, in_blocks: bool):
    plans = await with_many_values(world, 40)
    world.endpoints.takes_blocks = in_blocks
    count, reads = world.invoker.state_reads.count, []
    world.invoker.state_reads.count = lambda values, size: (reads.append(values), count(values, size))
    before = len(world.log.commands())
    callers = world.call(*[b"w"] * 41, plans=[*plans, COUNTERS[0]])
    by_turn = []
    async with asyncio.timeout(30):
        while sum(map(len, by_turn)) < 41:
            await asyncio.sleep(0)
            by_turn += [reads.copy()] if reads else []
            reads.clear()
    assert by_turn == [[600, 600, 0], *[[600, 600]] * 19]
    await world.all_answered()
    assert [caller.answers[0].value for caller in callers] == [b"1"] * 41
    assert (c.Effects not in map(type, world.log.commands()[before:])) == in_blocks


@pytest.mark.parametrize("in_blocks", [True, False])
@pytest.mark.parametrize("meanwhile", ["killed", "looked at", "deposed"])
async def test_a_call_that_waits_until_its_state_is_read(world: World, in_blocks: bool, meanwhile: str):
    plans = await with_many_values(world, 40)
    world.endpoints.takes_blocks = in_blocks
    *others, last = world.call(*[b"w"] * 39, b"sw", plans=plans)
    async with asyncio.timeout(30):
        while not world.invoker.state_reads.is_crowded:  # noqa: ASYNC110 - each turn counts
            await asyncio.sleep(0)
    if meanwhile == "killed":
        world.processor.submit(c.Kill(last.id))
    elif meanwhile == "looked at":
        world.processor.invocation(last.id)
    else:
        world.log.depose()
        world.log.elect()
    await world.all_answered()
    assert [caller.answers for caller in others] == [[InvocationCompleted(each.id, b"1", None)] for each in others]
    (answer,) = last.answers
    assert (answer.failure.code == 409) if meanwhile == "killed" else answer.value.endswith(b"|1")
    await until(lambda: world.invoker.in_flight == 0)
    assert len(world.endpoints.executed) == (meanwhile != "killed")


async def test_an_operator_is_told_that_a_call_waits_until_its_state_is_read(world: World):
    plans = await with_many_values(world, 40)
    *_, last = world.call(*[b"w"] * 40, plans=plans)
    async with asyncio.timeout(30):
        while not world.invoker.state_reads.is_crowded:  # noqa: ASYNC110 - each turn counts
            await asyncio.sleep(0)
    told = explain({0: world.processor}, {0: world.invoker}, 1, world.processor.invocation(last.id))
    assert "its object has much state" in str(told)
    await world.all_answered()


@pytest.mark.parametrize("command", [c.Kill, c.Cancel])
async def test_who_is_ended_by_an_operator_leaves(world: World, command):
    (caller,) = world.call(b"d" * 2000)
    await until(lambda: bool(world.endpoints.wire.app.places))
    world.processor.submit(command(caller.id))
    await world.all_answered()
    assert caller.answers[0].failure.code == 409
    await until(lambda: not world.endpoints.wire.app.streams)
    assert not world.endpoints.wire.node.streams
    assert world.invoker.in_flight == 0


async def test_who_is_killed_just_before_its_end_is_stored_is_told_of_once(world: World, monkeypatch) -> None:
    submit = world.processor.submit

    def kill_first(command: c.Command, *told: object, **more: object) -> None:
        if type(command) is c.EndMany:
            submit(c.Kill(command.ids[:24]))
        submit(command, *told, **more)

    monkeypatch.setattr(world.processor, "submit", kill_first)
    trace = TraceContext(b"t" * 16, b"s" * 8, SAMPLED)
    (caller,) = world.call(b"", trace=trace)
    await world.all_answered()
    assert caller.answers[0].failure.message == "killed"
    await until(lambda: len(world.log.commands()) == 3)
    assert len(world.told(trace)) == len(world.spans) == 3
    assert [span.error for span in world.spans] == [None, "killed", "killed"]


async def test_who_takes_long_becomes_a_stream(world: World):
    (caller,) = world.call(b"d" * 100_000)
    await until(lambda: len(world.endpoints.wire.node.streams) == 1 or bool(caller.answers))
    await world.all_answered()
    assert caller.answers[0].value == b""


async def test_an_app_without_blocks_gets_streams(world: World):
    world.endpoints.takes_blocks = False
    callers = world.call(b"", b"s")
    await world.all_answered()
    assert [caller.answers[0].failure for caller in callers] == [None, None]
    assert not world.endpoints.wire.app.places


async def disturb(world: World) -> None:
    dice = world.dice
    some = dice.choice(world.callers).id if world.callers else b""
    match dice.randrange(12):
        case 0 if some:
            world.processor.submit(c.Kill(some))
        case 1 if some:
            world.processor.submit(c.Cancel(some))
        case 2 if some:
            world.processor.submit(c.PauseInvocation(some))
        case 3 if some:
            world.processor.invocation(some)
        case 4:
            world.endpoints.cut()
        case 5:
            world.log.depose()
            for _ in range(dice.randrange(3)):
                await asyncio.sleep(0)
            world.log.elect()
            await until(lambda: world.processor.is_leading)
        case 6:
            world.endpoints.takes_blocks = not world.endpoints.takes_blocks
        case _:
            await asyncio.sleep(dice.random() / 500)


@pytest.mark.parametrize("seed", range(10))
async def test_whatever_happens(seed: int, tmp_path: Path):
    world = World(tmp_path, seed)
    world.endpoints.processes = 1 + seed % 3
    await until(lambda: world.processor.is_leading)
    dice, trace = world.dice, TraceContext(b"t" * 16, b"s" * 8, SAMPLED)
    for _ in range(25):
        plans = dice.choices(COUNTERS, k=8) if dice.random() < 0.5 else None
        letters = "wwwsscold" if plans else "ssscold"
        programs = ["".join(dice.choices(letters, k=dice.randrange(5))).encode() for _ in range(dice.randint(1, 8))]
        world.call(*programs, plans=plans, trace=trace if len(programs) % 2 else None)
        for _ in range(dice.randrange(4)):
            await disturb(world)

    async def resume() -> None:
        while True:
            for each in {command.id for command in world.log.commands() if type(command) is c.PauseInvocation}:
                if world.processor.is_leading:
                    world.processor.submit(c.ResumeInvocation(each))
            await asyncio.sleep(0.05)

    resuming = asyncio.create_task(resume())
    try:
        await world.all_answered()
    finally:
        resuming.cancel()
    executed = set(world.endpoints.executed)
    counted: dict[str, list[bytes]] = {}
    for caller in world.callers:
        (answer,) = caller.answers
        if answer.failure is None:
            others = [each for each in answer.value.split(b"|") if each and each not in executed]
            key = world.processor.invocation(caller.id).target.key
            assert key or not others
            counted.setdefault(key, []).extend(others)
        else:
            assert answer.failure.code == 409, answer.failure
    for key, counts in counted.items():
        assert len(set(counts)) == len(counts), f"key {key} counted twice from the same state"
    await until(lambda: world.invoker.in_flight == 0)
    assert digest(world.store) == digest(world.expected())
    assert world.spans
    assert len({span.context.span_id for span in world.spans}) == len(world.spans), "each is told once"
    await world.close()
