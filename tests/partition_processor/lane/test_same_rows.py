"""The lane leads to the same rows and the same answers as the ordinary way, whatever happens to its calls meanwhile.

Drawn logs are applied by two state machines: one expands each command that stands for many, the other holds the calls
and makes their rows late. The second one's tables are checkpointed, read, opened anew and replayed at drawn moments.
"""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.lane import recipe, together
from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.lane.recipe import Recipe
from holdfast_partition_processor.machine.many import singles
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.flow import Flow, Limit, Use
from holdfast_partition_processor.model.ids import limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_partition_processor.tables.view import read_aside
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType

DAY = 86_400_000
SERVICE = c.HandlerType.SERVICE
OF_TENANTS = [
    *(Flow((Use(f"tenant:{name}", Limit(3), version=name),), key=f"tenant:{name}") for name in range(3)),
    Flow((Use("tenant:0", Limit(3)), Use("tenant:1", Limit(3))), key="both"),
    Flow((Use("tenant:0", Limit(3)), Use("tenant:0", Limit(3))), key="twice"),
]
HEADS = [
    c.CallHead(c.Target("greeter", "greet", None, SERVICE), 0, DAY),
    c.CallHead(c.Target("greeter", "bye", None, SERVICE), 2 * DAY, DAY),
    c.CallHead(c.Target("greeter", "short", None, SERVICE), 0, 50),
    c.CallHead(c.Target("greeter", "nothing is kept", None, SERVICE), 0, 0),
    c.CallHead(c.Target("counter", "add", "", c.HandlerType.EXCLUSIVE), 0, 1),
    c.CallHead(c.Target("counter", "add", "ü" * 300, c.HandlerType.EXCLUSIVE), 1, DAY),
    *(c.CallHead(c.Target("counter", "add", key, c.HandlerType.EXCLUSIVE), 0, DAY) for key in "klmnop"),
    c.CallHead(c.Target("counter", "get", "k", c.HandlerType.SHARED), 0, DAY),
    c.CallHead(c.Target("model", "ask", None, SERVICE), 0, DAY, Flow((Use("ask", Limit(12)), Use("model", Limit(16))))),
    c.CallHead(c.Target("model", "tell", None, SERVICE), 0, DAY, Flow((Use("model", Limit(16)),), expires_ms=40)),
    c.CallHead(c.Target("model", "sum", None, SERVICE), 0, DAY, Flow((Use("sum", Limit(None, 20, 100, 9)),))),
    *(c.CallHead(c.Target("tenants", "ask", None, SERVICE), 0, DAY, flow) for flow in OF_TENANTS),
]
SIZES = (0, 1, 5, 127, 128, 255, 256, 300, 20_000, 65_535, 65_536)
COUNTS = (15, 17, 49, 50, 99, 101, 127)
"""Of what a call does at once, now and then: around limits of the lane."""


def run_body(number: int, name: str = "step") -> bytes:
    return pb.RunCommandMessage(result_completion_id=number, name=name).SerializeToString()


class World:
    """A log as a leader might write it, and what is known of its invocations."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now_ms = 1_700_000_000_000
        self.index = 0
        self.log: list[tuple[int, bytes]] = []
        self.steps: dict[bytes, int] = {}
        self.entry_of: dict[bytes, int] = {}
        self.type_of: dict[bytes, c.HandlerType] = {}
        self.last = 0
        self.calls = 0
        self.beside: dict[bytes, list[int]] = {}  # numbers of steps that go beside others
        self.records = 0

    def fresh_id(self) -> bytes:
        self.last += self.rng.choice((1, 1, 1, 5))
        return self.rng.randbytes(8) + self.last.to_bytes(8, "big") + self.rng.randbytes(8)

    def value(self) -> bytes:
        return self.rng.randbytes(self.rng.choice(SIZES))

    def did(self, ids: list[bytes]) -> tuple[tuple[c.StoredFrame, ...], ...]:
        """What each did before; now and then more than it may, or than is kept."""
        if self.rng.random() < 0.4:
            return ()
        few = 0, 1, 2
        counts = [self.rng.choice(few if self.rng.random() < 0.95 else COUNTS) for _ in ids]
        return tuple(tuple(self.frame(each) for _ in range(count)) for each, count in zip(ids, counts, strict=True))

    def frame(self, of: bytes) -> c.StoredFrame:
        rng, name = self.rng, self.rng.choice((b"a", b"b"))
        value = pb.Value(content=rng.randbytes(rng.choice((0, 1, 1, 130, 130, 20_000))))
        if rng.random() < 0.3:
            return self.call()
        if rng.random() < 0.3:
            return self.step_beside(of)
        match rng.randrange(8 if self.type_of[of] is c.HandlerType.EXCLUSIVE or rng.random() < 0.1 else 2):
            case 0 | 1:
                return c.StoredFrame(int(MessageType.LOG), rng.randbytes(rng.choice((0, 1, 130, 300, 300, 40_000))))
            case 2 | 3:
                message, code = pb.SetStateCommandMessage(key=name, value=value), MessageType.SET_STATE
            case 4:
                message, code = pb.ClearStateCommandMessage(key=name), MessageType.CLEAR_STATE
            case 5:
                message, code = pb.ClearAllStateCommandMessage(), MessageType.CLEAR_ALL_STATE
            case 6:
                message = pb.SetStateCommandMessage(key=name, value=value, kept_ms=rng.choice((10, 1_000)))
                code = MessageType.SET_STATE
            case _:
                message, code = pb.GetEagerStateCommandMessage(key=name, value=value), MessageType.GET_EAGER_STATE
        return c.StoredFrame(int(code), message.SerializeToString())

    def step_beside(self, of: bytes) -> c.StoredFrame:
        """It begins, or one has a result; now and then that is not its first."""
        numbers = self.beside.setdefault(of, [])
        if not numbers or self.rng.random() < 0.5:
            self.calls += 1
            numbers.append(1_000 + 2 * self.calls)
            return c.StoredFrame(int(MessageType.RUN), run_body(numbers[-1]))
        number = numbers[0] if self.rng.random() < 0.1 else numbers.pop()
        proposal = pb.ProposeRunCompletionMessage(result_completion_id=number, value=self.value())
        return c.StoredFrame(int(MessageType.PROPOSE_RUN_COMPLETION), proposal.SerializeToString())

    def call(self) -> c.StoredFrame:
        """Of another handler, with a result or without. Now and then its numbers were used before."""
        head = self.rng.choice(HEADS)
        target = head.target
        self.calls += self.rng.random() < 0.95
        callee = {"service_name": target.service, "handler_name": target.handler, "key": target.key or ""}
        numbers = {"invocation_id_notification_idx": 1_000 + 2 * self.calls}
        if self.rng.random() < 0.3:
            message, code = pb.OneWayCallCommandMessage(**callee, **numbers), MessageType.ONE_WAY_CALL
        else:
            numbers["result_completion_id"] = 1_001 + 2 * self.calls
            message, code = pb.CallCommandMessage(**callee, **numbers), MessageType.CALL
        message.parameter = self.value()
        resolved = c.ResolvedCall(target, head.completion_retention_ms, head.journal_retention_ms, flow=head.flow)
        return c.StoredFrame(int(code), message.SerializeToString(), resolved)

    def began(self, actions: list[a.Action]) -> None:
        """What others have called goes on as well."""
        for action in actions:
            if type(action) is a.StartAttempt and action.invocation.incarnation != self.entry_of.get(
                action.invocation.id
            ):
                row = action.invocation
                self.steps[row.id], self.entry_of[row.id], self.type_of[row.id] = 0, row.incarnation, row.target.type

    def some(self) -> list[bytes]:
        """Invocations of one entry, as a part of a block has them; now and then one that is over."""
        entry = self.rng.choice(sorted(set(self.entry_of.values())))
        ids = [each for each, of in self.entry_of.items() if of == entry]
        return sorted(self.rng.sample(ids, self.rng.randint(1, len(ids))), key=t.sortable_id)

    def record(self, index: int) -> c.Ingest:
        """From somebody's numbered sequence; now and then it comes for the second time."""
        head, each = self.rng.choice(HEADS), self.fresh_id()
        kept = head.completion_retention_ms, head.journal_retention_ms
        again = self.records > 0 and self.rng.random() < 0.1
        if not again:
            self.records += 1
            self.steps[each], self.entry_of[each], self.type_of[each] = 0, index, head.target.type
        invoke = c.Invoke(
            each, head.target, self.value(), c.InvokedBy.INGRESS, b"", None, None, 0, *kept, flow=head.flow
        )
        return c.Ingest(b"p" * 16, self.records, invoke)

    def asked(self, index: int) -> c.Invoke:
        """A client wants a reply: to a send, or to a call with an idempotency key, which may have come before."""
        number, key = self.rng.randrange(len(HEADS)), self.rng.choice((None, "", "a", "ü" * 100))
        head = HEADS[number]
        each = self.fresh_id() if key is None else random.Random(f"{number} {key}").randbytes(24)
        by_id = b"" if key is None else self.rng.choice((b"one" * 5, b"two" * 5))
        kept = self.rng.choice((0, 30, DAY)), head.journal_retention_ms
        return c.Invoke(
            each, head.target, self.value(), c.InvokedBy.INGRESS, by_id, None, key, 0, *kept, index, flow=head.flow
        )

    def command(self, index: int) -> c.Command:
        if self.rng.random() < 0.15:
            return self.asked(index)
        kind = self.rng.random()
        if kind < 0.05:
            return self.record(index)
        if kind < 0.3 or not self.steps:
            heads = tuple(self.rng.sample(HEADS, self.rng.randint(1, 3)))
            ids = [self.fresh_id() for _ in range(self.rng.randint(1, 6))]
            if self.steps and self.rng.random() < 0.1:
                ids.append(self.rng.choice(list(self.steps)))  # sent again
            numbers = tuple(self.rng.randrange(len(heads)) for _ in ids)
            for each, number in zip(ids, numbers, strict=True):
                if each not in self.steps:
                    self.steps[each], self.entry_of[each] = 0, index
                    self.type_of[each] = heads[number].target.type
            return c.InvokeMany(heads, numbers, b"".join(ids), tuple(self.value() for _ in ids))
        ids = self.some()
        incarnation = self.entry_of[ids[0]] if self.rng.random() < 0.97 else 0
        incarnations = (incarnation,) * len(ids)
        deployment = self.rng.choice(("dp_1", "dp_1", "dp_2", ""))
        if kind < 0.45:
            numbers = []
            for each in ids:
                self.steps[each] += self.rng.random() < 0.97
                numbers.append(max(1, self.steps[each]))
            runs = tuple(run_body(number, self.rng.choice(("a", "b"))) for number in numbers)
            outcomes = tuple(map(self._any, ids))
            return c.StepMany(b"".join(ids), incarnations, deployment, tuple(numbers), runs, outcomes, self.did(ids))
        if kind < 0.6:
            return c.DoMany(b"".join(ids), incarnations, deployment, self.did(ids) or ((),) * len(ids))
        if kind < 0.8:
            values = tuple(map(self._any, ids))
            return c.EndMany(b"".join(ids), incarnations, deployment, values, self.did(ids))
        one = self.rng.choice(ids)
        return self.rng.choice(
            (
                c.Cancel(one, request=1),
                c.Kill(one),
                c.PauseInvocation(one),
                c.ResumeInvocation(one),
                c.Purge(one),
                c.Purge(one, journal_only=True),
                c.RestartInvocation(one, one[:8] + self.fresh_id()[8:]),
                c.AttemptFailed(one, 1, c.Failure(500, "broken"), c.Retry(self.now_ms + 10), incarnation=incarnation),
                c.Attach(one, c.ResponseSink(self.rng.choice(list(self.steps)), 9, 0x8012), wait=True),
                c.Effects(one, 1, (c.StoredFrame(MessageType.RUN, run_body(90)),), deployment, incarnation),
            )
        )

    def _any(self, _: bytes) -> bytes:
        return self.value()

    def entry(self, timers: list[a.SetTimer]) -> c.Batch:
        self.index += 1
        self.now_ms += self.rng.choice((0, 1, 20))
        commands = [self.command(self.index) for _ in range(self.rng.randint(1, 3))]
        due = [timer for timer in timers if timer.due_ms <= self.now_ms]
        commands += [c.TimerFired(timer.due_ms, timer.timer) for timer in due]
        payload = c.encode_batch(self.now_ms, commands, c.FORMAT_VERSION)
        self.log.append((self.index, payload))
        return c.decode_batch(payload)


def results(actions: list[a.Action], log: dict[bytes, object]) -> dict[bytes, object]:
    """What who waits is told, by invocation. Of the calls that are held, the command says it."""
    found = dict(log)
    for action in actions:
        if type(action) is a.InvocationCompleted:
            found[action.id] = action.value, action.failure
        elif type(action) is a.ManyApplied and type(action.command) is c.EndMany:
            ids = [action.command.ids[at : at + 24] for at in range(0, len(action.command.ids), 24)]
            for each, value in zip(ids, action.command.values, strict=True):
                if each not in action.apart:
                    found[each] = value, None
    return found


def timers_of(actions: list[a.Action]) -> set[tuple[int, bytes]]:
    found = {(action.due_ms, action.timer) for action in actions if type(action) is a.SetTimer}
    for action in actions:
        if type(action) is a.ManyApplied:
            found |= {
                (timers.due_ms, timers.kind + each + timers.extra) for timers in action.timers for each in timers.ids
            }
    return found


async def reopened(store: LmdbStore, path: Path, world: World) -> LmdbStore:
    """As after a crash: what the file has, and the log from there."""
    await store.close()
    store = LmdbStore.open(path, partition=0)
    machine = StateMachine(store, 0, 1, store.lane)
    for index, payload in world.log:
        if index > store.durable_index:
            machine.apply(index, c.decode_batch(payload))
    return store


async def disturb(store: LmdbStore, path: Path, world: World) -> LmdbStore:
    """What may happen between two entries without changing anything."""
    rng = world.rng
    match rng.randrange(14):
        case 0 | 1:
            store.time_ms = world.now_ms
            store.checkpoint(world.index)
        case 2:
            store.time_ms = world.now_ms + 5_000  # as if all had waited for long
            await store.flush(world.index)
        case 3:
            store = await reopened(store, path, world)
        case 4 if world.steps:
            store.get(t.INVOCATIONS, b"", t.sortable_id(rng.choice(list(world.steps))))
        case 5:
            list(store.scan(rng.choice((t.RUNNING, t.TIMERS, t.INVOCATIONS)), b"", limit=3))
        case 6:
            list(store.scan_groups(t.LOGS, b""))
        case 7:
            await asyncio.sleep(0.001)
    return store


@pytest.mark.parametrize("seed", range(12))
async def test_whatever_is_drawn(seed: int, tmp_path: Path):
    world = World(random.Random(seed))
    expected = MemoryStorage()
    plain = StateMachine(expected, 0, 1)
    store = LmdbStore.open(tmp_path, partition=0)
    timers: list[a.SetTimer] = []
    told: dict[bytes, object] = {}
    told_by_lane: dict[bytes, object] = {}
    for _ in range(60):
        batch = world.entry(timers)
        actions = plain.apply(world.index, batch)
        world.began(actions)
        lane = StateMachine(store, 0, 1, store.lane)
        of_lane = lane.apply(world.index, batch)
        told, told_by_lane = results(actions, told), results(of_lane, told_by_lane)
        assert told == told_by_lane
        assert timers_of(actions) == timers_of(of_lane)
        assert [each for each in actions if type(each) is a.Reply] == [
            each for each in of_lane if type(each) is a.Reply
        ]
        timers = [
            a.SetTimer(int.from_bytes(key[:8], "big"), key[8:]) for key, _ in expected.scan(t.TIMERS, b"", limit=20)
        ]
        store = await disturb(store, tmp_path, world)
        if world.rng.random() < 0.15:
            view = await store.view()
            assert await read_aside(view, lambda view=view: digest(view)) == digest(expected)
    if seed % 2:
        await store.flush(world.index)
        store = await reopened(store, tmp_path, world)
    assert digest(store) == digest(expected)
    await store.close()


@pytest.mark.parametrize("head", [HEADS[0], *(head for head in HEADS if head.flow and head.flow.key != "twice")])
async def test_calls_are_held_until_somebody_asks(tmp_path: Path, head: c.CallHead):
    """Else the drawn logs would compare the ordinary way with itself."""
    store = LmdbStore.open(tmp_path, partition=0)
    machine = StateMachine(store, 0, 1, store.lane)
    world = World(random.Random(1))
    ids = [world.fresh_id() for _ in range(3)]
    begin = c.InvokeMany((head,), (0, 0, 0), b"".join(ids), (b"1", b"2", b"3"))
    (applied,) = machine.apply(1, c.Batch(1, 1_000, (begin,)))
    assert applied == a.ManyApplied(begin, ids, 1, 1_000)
    step = c.StepMany(b"".join(ids), (1, 1, 1), "dp_1", (1, 1, 1), (run_body(1),) * 3, (b"x", b"y", b"z"))
    machine.apply(2, c.Batch(1, 1_001, (step,)))
    await store.flush(2)
    assert len(store.held) == 3
    seen = []
    store.on_let_out = lambda call, row: seen.append((call.id, row.status, row.journal_length))
    row = store.get(t.INVOCATIONS, b"", t.sortable_id(ids[1]))
    assert (row.status, row.deployment) == (Status.INVOKED, "dp_1")
    assert seen == [(ids[1], Status.INVOKED, 3)]
    (ended,) = [
        action
        for action in machine.apply(
            3, c.Batch(1, 1_002, (c.EndMany(b"".join(ids), (1, 1, 1), "dp_1", (b"", b"", b"")),))
        )
        if type(action) is a.ManyApplied
    ]
    assert ended.apart == {ids[1]}
    assert [sub for sub, _ in store.scan(t.RUNNING, b"")] == []
    await store.flush(3)
    assert not store.held
    await store.close()


def state(code: MessageType, **fields) -> c.StoredFrame:
    kind = {
        MessageType.GET_EAGER_STATE: pb.GetEagerStateCommandMessage,
        MessageType.SET_STATE: pb.SetStateCommandMessage,
        MessageType.CLEAR_STATE: pb.ClearStateCommandMessage,
        MessageType.CLEAR_ALL_STATE: pb.ClearAllStateCommandMessage,
    }[code]
    return c.StoredFrame(int(code), kind(**fields).SerializeToString())


READ = state(MessageType.GET_EAGER_STATE, key=b"a", value=pb.Value(content=b"1"))
WRITE = state(MessageType.SET_STATE, key=b"a", value=pb.Value(content=b"2"))
OF_OBJECTS = {
    "the same": ((READ, WRITE), True),
    "nothing": ((), True),
    "another value": ((READ, state(MessageType.SET_STATE, key=b"b", value=pb.Value(content=b"345"))), True),
    "for a time": ((READ, state(MessageType.SET_STATE, key=b"b", value=pb.Value(content=b"3"), kept_ms=5)), True),
    "cleared": ((WRITE, state(MessageType.CLEAR_STATE, key=b"a")), True),
    "all cleared": ((WRITE, state(MessageType.CLEAR_ALL_STATE), WRITE), True),
    "a large read": (
        (state(MessageType.GET_EAGER_STATE, key=b"a", value=pb.Value(content=bytes(20_000))), WRITE),
        False,
    ),
    "a long name": ((READ, state(MessageType.SET_STATE, key=b"a" * 100_000)), False),
    "rubbish": ((READ, c.StoredFrame(int(MessageType.SET_STATE), b"\xff")), False),
    "a line of the log": ((c.StoredFrame(int(MessageType.LOG), b"line"), WRITE), False),
}


@pytest.mark.parametrize("last", [*OF_OBJECTS, "a reader that writes", "somebody waits"])
async def test_objects_end_in_one_go_unless_one_is_unusual(tmp_path: Path, last: str, monkeypatch: pytest.MonkeyPatch):
    went, end = [], together.end
    monkeypatch.setattr(together, "end", lambda *given: went.append(end(*given)) or went[-1])
    did, is_usual = OF_OBJECTS.get(last, ((READ, WRITE), False))
    world = World(random.Random(1))
    ids = [world.fresh_id() for _ in range(4)]
    heads = HEADS[6], HEADS[7], HEADS[0], HEADS[12 if last == "a reader that writes" else 8]
    log: list[c.Command] = [c.InvokeMany(heads, (0, 1, 2, 3), b"".join(ids), (b"1", b"2", b"3", b"4"))]
    if last == "somebody waits":
        log.append(c.Invoke(world.fresh_id(), heads[3].target, b"5"))
    log.append(
        c.EndMany(b"".join(ids), (1,) * 4, "dp_1", (b"a", b"", b"c", b"d"), ((READ, WRITE), (READ, WRITE), (), did))
    )
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    timers = []
    for machine in (StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)):
        done = [machine.apply(index, c.Batch(2, 1_000 + index, (each,))) for index, each in enumerate(log, 1)]
        timers.append(timers_of(done[-1]))
    assert [bool(each) for each in went] == [is_usual]
    assert timers[0] == timers[1]
    await store.flush(len(log))
    assert digest(store) == digest(expected)
    await store.close()


@pytest.mark.parametrize("written", [False, True])
async def test_an_id_that_comes_again_is_noticed_among_ids_that_are_hashes(tmp_path: Path, written: bool):
    world = World(random.Random(1))
    old, other = world.fresh_id(), world.fresh_id()
    keyed = c.Invoke(b"\xff" * 24, HEADS[0].target, b"", idempotency_key="k", completion_retention_ms=DAY)
    again = c.InvokeMany((HEADS[0],), (0, 0), old + other, (b"again", b"new"))
    fresh = c.InvokeMany((HEADS[0],), (0,), world.fresh_id(), (b"new",))
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    for machine in (StateMachine(expected, 0, 1), StateMachine(store, 0, 1, store.lane)):
        machine.apply(1, c.Batch(2, 1_000, (keyed, c.Invoke(old, HEADS[0].target, b"first"))))
        if written:
            await store.flush(1)
        machine.apply(2, c.Batch(2, 1_001, (again, fresh)))
    assert set(store.held) == {other, fresh.ids}
    assert digest(store) == digest(expected)
    await store.close()


async def test_a_call_with_an_idempotency_key_is_held_until_the_key_comes_again(tmp_path: Path):
    store = LmdbStore.open(tmp_path, partition=0)
    machine = StateMachine(store, 0, 1, store.lane)
    first = c.Invoke(b"i" * 24, HEADS[0].target, b"", c.InvokedBy.INGRESS, b"one", None, "k", 0, DAY, DAY, request=1)
    assert machine.apply(1, c.Batch(2, 1_000, (first,))) == [
        a.CallHeld(first, 1, 1_000),
        a.Reply(1, a.Outcome.ACCEPTED),
    ]
    machine.apply(2, c.Batch(2, 1_001, (c.EndMany(first.id, (1,), "dp_1", (b"paid",)),)))
    assert list(store.held) == [first.id]
    assert machine.apply(3, c.Batch(2, 1_002, (replace(first, by_id=b"two", request=2),))) == [
        a.Reply(2, a.Outcome.PREVIOUSLY_ACCEPTED),
        a.InvocationCompleted(first.id, b"paid", None),
    ]
    await store.close()


async def test_a_large_call_is_not_kept_in_the_memory_of_those_who_follow(tmp_path: Path):
    store = LmdbStore.open(tmp_path, partition=0)
    sent = c.Invoke(b"i" * 24, HEADS[0].target, bytes(100_000), journal_retention_ms=DAY, request=1)
    StateMachine(store, 0, 1, store.lane).apply(1, c.Batch(2, 1_000, (sent,)))
    assert not store.held
    await store.close()


async def test_records_are_held_and_each_begins_once(tmp_path: Path):
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    ids = [World(random.Random(seed)).fresh_id() for seed in range(3)]
    target = HEADS[-1].target, HEADS[0].target, HEADS[4].target
    first, second, third = (
        c.Invoke(each, of, b"1", journal_retention_ms=DAY) for each, of in zip(ids, target, strict=True)
    )
    commands = c.Ingest(b"p" * 16, 7, first), c.Ingest(b"p" * 16, 7, second), c.Ingest(b"p" * 16, 9, third)
    for machine in (StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)):
        machine.apply(1, c.Batch(2, 1_000, commands))
    assert [call.id for call in store.held.values()] == [ids[0], ids[2]]
    await store.flush(1)
    assert digest(store) == digest(expected)
    await store.close()


@pytest.mark.parametrize("count", [3, 4])
async def test_no_more_begin_together_than_a_limit_allows(tmp_path: Path, count: int):
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    head = next(head for head in HEADS if head.flow is OF_TENANTS[0])
    ids = [bytes(8) + number.to_bytes(16, "big") for number in range(1, count + 1)]
    begin = c.InvokeMany((head,), (0,) * count, b"".join(ids), (b"1",) * count)
    end = c.EndMany(b"".join(ids[:2]), (1, 1), "dp_1", (b"x", b"y"))
    for storage, lane in ((store, store.lane), (expected, None)):
        machine = StateMachine(storage, 0, 1, lane)
        machine.apply(1, c.Batch(2, 1_000, (begin,)))
        (limit,) = [state for _, state in storage.scan(t.LIMITS, b"")]
        assert (limit.used, limit.waiting) == (3, count - 3)
        machine.apply(2, c.Batch(2, 1_001, (end,)))
    await store.flush(2)
    assert digest(store) == digest(expected)
    await store.close()


async def test_limits_that_became_free_together_are_served_in_the_same_order(tmp_path: Path):
    """Else messages to other partitions have other numbers on some replicas."""
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    names = [name for name in map(str, range(9)) if partition_of_id(limit_id(name), 2) == 0][:2]
    uses = tuple(Use(name, Limit(None, 1, 10_000)) for name in names)
    head, invocation_id, elsewhere = (
        c.CallHead(HEADS[0].target, 0, DAY, Flow(uses)),
        bytes(23) + b"1",
        bytes([255]) * 24,
    )
    commands = [
        c.InvokeMany((head,), (0,), invocation_id, (b"1",)),
        c.EndMany(invocation_id, (1,), "dp_1", (b"x",)),
        *(c.TakeLimit(limit_id(use.name), elsewhere, use, 3, "", counts=True) for use in uses),
        *(c.ChangeLimit(limit_id(use.name), 1, Limit(), None) for use in uses),
    ]
    for machine in (StateMachine(store, 0, 2, store.lane), StateMachine(expected, 0, 2)):
        machine.apply(1, c.Batch(2, 1_000, tuple(commands)))
    assert [row.limit for _, row in expected.scan(t.OUTBOX, b"\0\1")] == [limit_id(name) for name in names]
    await store.flush(1)
    assert digest(store) == digest(expected)
    await store.close()


async def test_calls_stay_in_the_lane_however_many_deployments_there_were(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(recipe, "WAYS_MAX", 12)
    store = LmdbStore.open(tmp_path, partition=0)
    machine = StateMachine(store, 0, 1, store.lane)
    for index in range(1, 30):
        invocation_id, deployment = bytes(8) + index.to_bytes(16, "big"), f"dp_{index}"
        begin = c.InvokeMany((HEADS[0],), (0,), invocation_id, (b"1",))
        step = c.StepMany(invocation_id, (index,), deployment, (1,), (run_body(1),), (b"x",))
        end = c.EndMany(invocation_id, (index,), deployment, (b"x",))
        actions = machine.apply(index, c.Batch(2, 1_000, (begin, step, end)))
        assert [action.apart for action in actions if type(action) is a.ManyApplied] == [frozenset()] * 3, index
    await store.close()


async def test_calls_that_wait_for_long_do_not_stay_in_the_memory_of_those_who_follow(tmp_path: Path):
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    machines = StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)
    ids = [bytes(8) + number.to_bytes(16, "big") for number in (1, 2)]
    begin = c.InvokeMany((HEADS[0],), (0, 0), b"".join(ids), (b"1", b"2"))
    step = c.StepMany(ids[0], (1,), "dp_1", (1,), (run_body(1),), (b"x",))
    end = c.EndMany(b"".join(ids), (1, 1), "dp_1", (b"y", b"z"))
    log = (
        (1_000, begin, 2),
        (2_500, step, 2),
        (3_500, c.Purge(bytes(24)), 1),
        (5_000, c.Purge(bytes(24)), 0),
        (5_001, end, 0),
    )
    for index, (now_ms, command, held) in enumerate(log, 1):
        store.time_ms = now_ms
        for machine in machines:
            machine.apply(index, c.Batch(2, now_ms, (command,)))
        await store.flush(index)
        assert len(store.held) == held
    assert digest(store) == digest(expected)
    await store.close()


async def test_calls_under_limits_of_their_own_have_each_its_own_rows(tmp_path: Path):
    """They came together and went the same way, so nearly all of their rows is the same."""
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    heads = tuple(head for head in HEADS if head.target.service == "tenants")
    ids = [World(random.Random(seed)).fresh_id()[:8] + seed.to_bytes(16, "big") for seed in range(1, 7)]
    begin = c.InvokeMany(heads, (0, 1, 0, 2, 3, 4), b"".join(ids), (b"1",) * 6)
    first = c.EndMany(b"".join(ids[:3]), (1,) * 3, "dp_1", (b"x", b"y", b"z"))
    for machine in (StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)):
        machine.apply(1, c.Batch(2, 1_000, (begin, first)))
    assert len(store.held) == 5, "all but the one whose limit has no room"
    await store.flush(1)
    assert digest(store) == digest(expected)
    await store.close()


async def test_a_step_without_an_outcome_is_not_taken_for_one_that_has_it(tmp_path: Path):
    store = LmdbStore.open(tmp_path, partition=0)
    machine = StateMachine(store, 0, 1, store.lane)
    world = World(random.Random(1))
    ids = [world.fresh_id() for _ in range(2)]
    run = run_body(1)
    commands = (
        c.InvokeMany((HEADS[0],), (0, 0), b"".join(ids), (b"1", b"2")),
        c.StepMany(ids[0], (1,), "dp_1", (1,), (run,), (b"x",)),
        c.DoMany(ids[1], (1,), "dp_1", ((c.StoredFrame(int(MessageType.RUN), run),),)),
    )
    machine.apply(1, c.Batch(2, 1_000, commands))
    assert len(store.held) == 2
    await store.flush(1)
    rows = [store.get(t.INVOCATIONS, b"", t.sortable_id(each)) for each in ids]
    assert [row.journal_length for row in rows] == [3, 2]
    await store.close()


@pytest.mark.parametrize("count", [40, 49, 50, 200])
async def test_a_call_may_send_many_messages_at_once(tmp_path: Path, count: int):
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    invocation_id = World(random.Random(1)).fresh_id()
    callee = {"service_name": "greeter", "handler_name": "greet"}
    resolved = c.ResolvedCall(HEADS[0].target, 0, DAY)
    bodies = [
        pb.OneWayCallCommandMessage(**callee, invocation_id_notification_idx=number).SerializeToString()
        for number in range(1, count + 1)
    ]
    did = tuple(c.StoredFrame(int(MessageType.ONE_WAY_CALL), body, resolved) for body in bodies)
    lines = tuple(c.StoredFrame(int(MessageType.LOG), b"x") for _ in range(2 * count))
    commands = (
        c.InvokeMany((HEADS[0],), (0,), invocation_id, (b"1",)),
        c.DoMany(invocation_id, (1,), "dp_1", (did,)),
        c.DoMany(invocation_id, (1,), "dp_1", (lines,)),
    )
    for machine in (StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)):
        machine.apply(1, c.Batch(2, 1_000, commands))
    await store.flush(1)
    assert digest(store) == digest(expected)
    await store.close()


async def test_rows_say_which_entry_began_the_call_whatever_its_number(tmp_path: Path):
    """Rows of many calls are cut out of one, and this number once stood there for the size of the journal."""
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    invocation_id, index = World(random.Random(1)).fresh_id(), 0xA1B2C3D4
    begin = c.InvokeMany((HEADS[0],), (0,), invocation_id, (b"1",))
    batch = c.Batch(2, 1_000, (begin, c.EndMany(invocation_id, (index,), "dp_1", (b"x",))))
    for machine in (StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)):
        machine.apply(index, batch)
    await store.flush(index)
    assert digest(store) == digest(expected)
    await store.close()


async def test_calls_whose_rows_cannot_be_made_go_the_ordinary_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """A mistake in the lane shows when the first such call comes, not when a checkpoint is written."""

    def broken(self: Recipe, call: HeldCall, journal_bytes: int) -> None:
        raise IndexError("no such event")

    monkeypatch.setattr(Recipe, "invocation", broken)
    store, expected = LmdbStore.open(tmp_path, partition=0), MemoryStorage()
    invocation_id = World(random.Random(1)).fresh_id()
    begin = c.InvokeMany((HEADS[0],), (0,), invocation_id, (b"1",))
    for machine in (StateMachine(store, 0, 1, store.lane), StateMachine(expected, 0, 1)):
        machine.apply(1, c.Batch(2, 1_000, (begin,)))
    assert not store.held
    assert "calls of greeter/greet go the ordinary way" in caplog.text
    await store.flush(1)
    assert digest(store) == digest(expected)
    await store.close()


async def test_a_call_whose_id_comes_again_is_not_forgotten_with_the_first(tmp_path: Path):
    """That was purged while its rows were being written."""
    store = LmdbStore.open(tmp_path, partition=0)
    machine = StateMachine(store, 0, 1, store.lane)
    invocation_id = World(random.Random(1)).fresh_id()
    begin = c.InvokeMany((HEADS[0],), (0,), invocation_id, (b"1",))
    machine.apply(1, c.Batch(2, 1_000, (begin, c.EndMany(invocation_id, (1,), "dp_1", (b"x",)))))
    store.checkpoint(1)
    machine.apply(2, c.Batch(2, 1_001, (c.Purge(invocation_id), begin)))
    await store.flush(2)
    assert store.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id)).status is Status.INVOKED
    await store.close()


def test_columns_that_do_not_fit_mean_nothing():
    storage = MemoryStorage()
    machine = StateMachine(storage, 0, 1)
    for command in (
        c.InvokeMany((HEADS[0],), (0,), bytes(24), ()),
        c.InvokeMany((HEADS[0],), (1,), bytes(24), (b"",)),
        c.InvokeMany((HEADS[0],), (-1,), bytes(24), (b"",)),
        c.EndMany(bytes(23), (1,), "", (b"",)),
        c.StepMany(bytes(24), (1,), "", (), (b"",), (b"",)),
        c.EndMany(bytes(24), (1,), "", (b"",), ((), ())),
    ):
        machine.apply(1, c.Batch(1, 1, (command,)))
        assert not list(singles(command))
    assert digest(storage) == digest(MemoryStorage())
