"""Random histories of several partitions, with arbitrary clients, operators and endpoints, and late or repeated
messages.

`World.check` holds the invariants of every step, and `World.check_drained` those after all work has ended. Each test
prints its seed.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

import pytest

from holdfast_partition_processor.machine.ending import left_threads
from holdfast_partition_processor.machine.ending.interruptions import may_be_interrupted
from holdfast_partition_processor.machine.limits.retained_permits import all_releases
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import colocate_with_limit, invocation_id_of, limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import FailureHandler, Flow, Limit, Use
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_partition_processor.simulation.queue_checks import queue_faults
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id
from tests.durations import quick_and_slow
from tests.partition_processor.machine.frames import frame_of, target_of

PARTITIONS = 3
KEYS = ("k1", "k2")
PATHS = ["greeter/greet", *(f"counter/{k}/add" for k in KEYS), "counter/k1/value"]
WORKFLOWS = ["publish/w1/run", "publish/w2/run", "publish/w1/approve"]
HOLDING = (Status.INVOKED, Status.BACKING_OFF, Status.SUSPENDED, Status.PAUSED, Status.LIMITED)
LIMITS = {"acme/one": Limit(1), "acme": Limit(2), "zoo": Limit(2, rate=3, period_ms=400)}
CHANGING = "often"
"""A limit whose size changes during a test, so earlier holders may exceed it."""
Frame = list[str]
ON_FAILURE = FailureHandler("alerts", "failed", int(c.HandlerType.SERVICE))


class Partition:
    """A leader, and a follower that applies the same encoded log."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.index = 0
        self.log: list[tuple[int, list[c.Command]]] = []
        self.storage = MemoryStorage()
        self.follower_storage = MemoryStorage()
        self._leader = StateMachine(self.storage, number, PARTITIONS)
        self._follower = StateMachine(self.follower_storage, number, PARTITIONS)

    def apply(self, now_ms: int, commands: list[c.Command]) -> list[a.Action]:
        self.index += 1
        self.log.append((now_ms, commands))
        payload = encode_batch(now_ms, commands)
        actions = self._leader.apply(self.index, decode_batch(payload))
        assert self._follower.apply(self.index, decode_batch(payload)) == actions
        return actions


class World:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now_ms = 1_000
        self.partitions = [Partition(number) for number in range(PARTITIONS)]
        self.attempts: dict[bytes, int] = {}
        self.old_effects: list[c.Effects] = []
        self.known: list[bytes] = []
        self.in_flight: list[tuple[int, c.Ingest]] = []
        self.shipped_to: dict[tuple[int, int], int] = {}
        self.number = 0
        self.version = 0

    # ------------------------------------------------------------ one step

    def step(self) -> None:
        events: list[Callable[[], tuple[int, c.Command] | None]] = [
            self.invoke, self.invoke, self.act, self.act, self.act, self.act, self.act, self.fail, self.replay,
            self.deliver, self.deliver, self.confirm, self.fire, self.fire, self.operate, self.signal,
            self.change_limit, self.spill, self.end_thread,
        ]  # fmt: skip
        self.now_ms += self.rng.randrange(200)
        chosen = [self.rng.choice(events)() for _ in range(self.rng.randrange(1, 4))]
        for number in range(PARTITIONS):
            commands = [
                command for found in chosen if found is not None and found[0] == number for command in found[1:]
            ]
            if commands:
                self.apply(number, commands)

    def apply(self, number: int, commands: list[c.Command]) -> None:
        running = (self.row(each) for each, _ in self.partitions[number].storage.scan(t.RUNNING, b""))
        undisturbed = [row for row in running if row is not None and not may_be_interrupted(row, commands)]
        actions = self.partitions[number].apply(self.now_ms, commands)
        for before in undisturbed:
            after = self.row(before.id)
            assert after is None or not (after.cancelled_ms or after.pause_requested), (before, commands)
        for action in actions:
            match action:
                case a.StartAttempt(invocation=row):
                    is_returned = any(type(each) is c.SpillAttempt and each.id == row.id for each in commands)
                    assert self.attempts.get(row.id) != row.attempt or row.attempt == 1 or is_returned
                    self.attempts[row.id] = row.attempt
                    if row.id not in self.known:
                        self.known.append(row.id)
                case a.AbortAttempt(id=invocation_id):
                    self.attempts.pop(invocation_id, None)
                case a.InvocationCompleted(id=invocation_id):
                    self.attempts.pop(invocation_id, None)
                case a.Ship(target=target, sequence=sequence, message=message):
                    self.in_flight.append((target, c.Ingest(number, sequence, message)))
                case _:
                    pass
        self.check(number)
        self.check_limits()

    def check_limits(self) -> None:
        """Check that no limit is exceeded, counting the running invocations and steps of all partitions."""
        used: Counter[str] = Counter()
        for partition in self.partitions:
            for _, row in partition.storage.scan(t.INVOCATIONS, b""):
                if (row.status is Status.INVOKED or row.detached_until_ms) and row.flow is not None:
                    used.update(use.name for use in row.flow.uses)
                used.update(step.name for step in row.steps if not step.waits_since_ms)
        assert all(used[name] <= (limit.at_once or 0) for name, limit in LIMITS.items()), used

    def check(self, number: int) -> None:
        storage = self.partitions[number].storage
        held: Counter[tuple[str, str | None]] = Counter()
        assert list(queue_faults(storage)) == []
        for _, row in storage.scan(t.INVOCATIONS, b""):
            if row.target.type is c.HandlerType.EXCLUSIVE and row.status in HOLDING:
                held[row.target.service, row.target.key] += 1
                lock = storage.get(t.LOCKS, b"", t.object_group(row.target.service, row.target.key or ""))
                assert lock is not None
                assert (lock.holder, lock.has_ended) == (row.id, False)
            assert not (row.status in HOLDING and left_threads.are_awaited(storage, row.id)), "it overlaps a thread"
            if not row.journal_purged:
                self.check_journal(storage, row)
        assert all(count == 1 for count in held.values()), held
        locks = dict(storage.scan(t.LOCKS, b""))
        waits = dict(storage.scan(t.THREAD_WAITS, b""))
        assert all(left_threads.has_any(storage, run) for run in waits)
        kept = {group: lock.holder for group, lock in locks.items() if lock.has_ended}
        assert kept == {wait.object: run for run, wait in waits.items() if wait.object}
        assert sum(held.values()) + len(kept) == len(locks)
        for group, lock in locks.items():
            assert len(list(storage.scan(t.INBOX, group))) == lock.waiting

    def check_journal(self, storage: MemoryStorage, row: Invocation) -> None:
        journal = [frame.raw for _, frame in storage.scan(t.JOURNAL, t.sortable_id(row.id))]
        assert len(journal) == row.journal_length
        completed = [raw[HEADER_BYTES:] for raw in journal if MessageType.SIGNAL > raw[0] << 8 | raw[1] > 0x8000]
        numbers = [pb.Notification.FromString(body).completion_id for body in completed]
        assert len(numbers) == len(set(numbers)), "a command is completed once"
        timers = [sub[8:] for sub, _ in storage.scan(t.TIMERS, b"")]
        mine = [timer for timer in timers if t.parts_of_timer(timer)[:2] == (TimerKind.SLEEP, row.id)]
        assert len(mine) == row.sleeps

    # ------------------------------------------------------------ random events

    def invoke(self) -> tuple[int, c.Command]:
        rng = self.rng
        target = target_of(rng.choice(PATHS + WORKFLOWS))
        key = f"i{rng.randrange(3)}" if rng.random() < 0.3 and target.service != "publish" else None
        flow = self.flow() if rng.random() < 0.5 else None
        found = invocation_id_of(
            target, key, colocate_with_limit(rng.randbytes(24), flow if rng.random() < 0.5 else None)
        )
        self.known.append(found)
        command = c.Invoke(
            found,
            target,
            b"",
            idempotency_key=key,
            execute_at_ms=self.now_ms + rng.randrange(500) if rng.random() < 0.2 else 0,
            completion_retention_ms=rng.choice([0, 300, 900]),
            journal_retention_ms=rng.choice([0, 300, 900]),
            request=rng.randrange(3),
            flow=flow,
        )
        return partition_of_id(found, PARTITIONS), command

    def flow(self) -> Flow:
        rng = self.rng
        uses = [Use(name, limit) for name, limit in LIMITS.items() if rng.random() < 0.5]
        if rng.random() < 0.3:
            uses.append(Use(CHANGING, Limit(1)))
        return Flow(
            tuple(uses), rng.randrange(1, 6), rng.choice(["", "a", "b"]), rng.choice([0, 0, 300]),
            deadline_ms=rng.choice([0, 300, 1_500]), on_failure=rng.choice([None, ON_FAILURE]),
        )  # fmt: skip

    def change_limit(self) -> tuple[int, c.Command]:
        limit = limit_id(CHANGING)
        self.version += 1
        rule = self.rng.choice([None, Limit(0), Limit(3), Limit(1, rate=2, period_ms=100, burst=1)])
        return partition_of_id(limit, PARTITIONS), c.ChangeLimit(limit, self.version, rule)

    def act(self) -> tuple[int, c.Command] | None:
        if not self.attempts:
            return None
        invocation_id = self.rng.choice(sorted(self.attempts))
        row = self.row(invocation_id)
        assert row is not None
        words = [self.frame(row.target.type) for _ in range(self.rng.randrange(4))]
        if self.rng.random() < 0.5:
            words += [["output", "x"], ["end"]] if self.rng.random() < 0.6 else [self.suspension()]
        if not words:
            return None
        frames = tuple(frame_of(frame, self.encoded_id) for frame in words)
        if self.rng.random() < 0.3:
            frames = (self.limited_step(row), *frames)
        if self.rng.random() < 0.2:
            frames = (self.step_report(), *frames)
        if self.rng.random() < 0.1:
            frames = (self.step_extension(), *frames)
        if self.rng.random() < 0.1:
            report = ["thread", self.rng.choice("12"), self.rng.choice(["process=w1", "process=w2", "outlasted"])]
            frames = (frame_of(report, self.encoded_id), *frames)
        command = c.Effects(
            invocation_id, self.attempts[invocation_id], frames, "dp_1" if self.rng.random() < 0.5 else ""
        )
        self.old_effects.append(command)
        if words[-1][0] in ("end", "suspend"):
            self.attempts.pop(invocation_id)  # The endpoint has closed the stream.
        return partition_of_id(invocation_id, PARTITIONS), command

    def end_thread(self) -> tuple[int, c.Command] | None:
        partition = self.rng.choice(self.partitions)
        if not (threads := left_threads.of_partition(partition.storage)):
            return None
        left = self.rng.choice(threads)
        return partition.number, c.ThreadEnded(left.id, left.thread.step, left.thread.ticket)

    def step_report(self) -> c.StoredFrame:
        error = self.rng.choice([b"", pb.ErrorMessage(code=500, message="down").SerializeToString()])
        failed = ep.StepReport(step=self.rng.randrange(1, 4), failures=self.rng.randrange(1, 4), error=error)
        report = self.rng.choice([failed, failed, ep.StepReport(resumed=True), ep.StepReport()])
        return c.StoredFrame(MessageType.STEP_REPORT, report.SerializeToString())

    def step_extension(self) -> c.StoredFrame:
        """Return a frame in which a step asks to start, records progress, or settles its weight."""
        step, amount, name = self.rng.randrange(1, 4), self.rng.randrange(4), self.rng.choice([*LIMITS])
        increments = ep.Increments(kept=amount - 1, values=[b"y"]) if amount else None
        code, message = self.rng.choice(
            [
                (MessageType.STEP_START, ep.StepStart(step=step, token=amount)),
                (MessageType.STEP_PROGRESS, ep.StepProgress(step=step, value=b"x" * amount, increments=increments)),
                (MessageType.STEP_SETTLEMENT, ep.StepSettlement(step=step, limit=name, weight=amount, pause_ms=amount)),
            ]
        )
        return c.StoredFrame(code, message.SerializeToString())

    def limited_step(self, row: Invocation) -> c.StoredFrame:
        """Return a frame in which a step requests or releases a permit."""
        name, step = self.rng.choice([*LIMITS, ""]), self.rng.randrange(1, 4)
        flow = Flow((Use(name, LIMITS[name]),)) if name else None
        body = ep.StepLimit(step=step, limit=name, weight=self.rng.choice([None, None, 0, 1, 3])).SerializeToString()
        return c.StoredFrame(MessageType.STEP_LIMIT, body, c.ResolvedCall(row.target, flow=flow))

    def frame(self, kind: c.HandlerType) -> Frame:
        rng = self.rng
        self.number += 2
        n, m = str(self.number), str(self.number + 1)
        anywhere: list[Frame] = [
            ["run", n], ["propose", str(rng.randrange(1, self.number)), "v"],
            ["sleep", str(self.now_ms + rng.randrange(-100, 400)), n], ["call", f"{n}/{m}", rng.choice(PATHS), "x"],
            ["call", f"{n}/{m}", rng.choice(WORKFLOWS), "x"],
            ["send", n, rng.choice(PATHS), "x", f"at={self.now_ms + rng.randrange(-100, 400)}"],
            ["call", f"{n}/{m}", "greeter/greet", "x", f"key=i{rng.randrange(3)}", "completion=400"],
            ["signal", self.any_id(), rng.choice(["1", "17", "news"])], ["complete", f"{self.any_id()}/17", "v"],
            ["attach", self.any_id(), n], ["get-output", self.any_id(), n], ["attach", "publish/w1", n],
        ]  # fmt: skip
        keyed: list[Frame] = [["get", "a", n], ["keys", n], ["eager", "a", "1"]]
        writes: list[Frame] = [["set", rng.choice("ab"), n], ["clear", "a"], ["clear-all"]]
        promises: list[Frame] = [
            ["promise", "p", n],
            ["peek", "p", n],
            ["resolve", "p", "v", n],
            ["reject", "p", "no", n],
        ]
        odd: list[Frame] = [
            ["raw", "0401", "ff"],
            ["raw", "0499"],
            ["suspend"],
            ["call", f"{n}/{m}", PATHS[0], "x", "unresolved"],
        ]
        choices = anywhere * 4
        if kind is not c.HandlerType.SERVICE:
            choices += keyed * 4
        if kind in (c.HandlerType.EXCLUSIVE, c.HandlerType.WORKFLOW_RUN):
            choices += writes * 4
        if kind in (c.HandlerType.WORKFLOW_RUN, c.HandlerType.WORKFLOW_SHARED):
            choices += promises * 6
        return rng.choice(choices + odd + ([writes[0]] if rng.random() < 0.1 else []))

    def suspension(self) -> Frame:
        completions = [str(self.rng.randrange(1, self.number + 2)) for _ in range(3)]
        return ["suspend", *completions, *self.rng.choice([["s1"], ["s1", "s17"], ["nnews"]])]

    def fail(self) -> tuple[int, c.Command] | None:
        if not self.attempts:
            return None
        invocation_id = self.rng.choice(sorted(self.attempts))
        decisions: list[c.AfterFailure] = [c.Retry(self.now_ms + 100), c.Retry(0), c.Pause(), c.GiveUp(), c.Unwind()]
        then = self.rng.choice(decisions)
        how = self.rng.choice([{}, {"reached": False}, {"detached": True}, {"detached": True}])
        failed = c.AttemptFailed(
            invocation_id, self.attempts.pop(invocation_id), c.Failure(500, "broken"), then, "dp_1", **how
        )
        return partition_of_id(invocation_id, PARTITIONS), failed

    def replay(self) -> tuple[int, c.Command] | None:
        """Apply an earlier attempt's effects again, and check that they change nothing."""
        if not self.old_effects:
            return None
        command = self.rng.choice(self.old_effects[-50:])
        if self.attempts.get(command.id) == command.attempt:
            return None  # A running attempt sends nothing twice.
        row = self.row(command.id)
        if row is not None and row.status is Status.INVOKED and row.attempt == command.attempt:
            return None
        partition = self.partitions[partition_of_id(command.id, PARTITIONS)]
        before = digest(partition.storage)
        actions = partition.apply(self.now_ms, [command])
        assert [type(action) for action in actions] == [a.EffectsStored]
        assert digest(partition.storage) == before
        return None

    def deliver(self) -> tuple[int, c.Command] | None:
        """Deliver the oldest message of one source and target. It may stay queued, to be delivered again."""
        if not self.in_flight:
            return None
        target, ingest = self.rng.choice(self.in_flight)
        first = next(i for i in self.in_flight if (i[0], i[1].source) == (target, ingest.source))
        if self.rng.random() < 0.7:
            self.in_flight.remove(first)
            assert isinstance(first[1].source, int)
            self.shipped_to[first[1].source, first[0]] = first[1].sequence
        return first

    def confirm(self) -> tuple[int, c.Command] | None:
        if not self.shipped_to:
            return None
        source, target = self.rng.choice(sorted(self.shipped_to))
        return source, c.OutboxShipped(target, self.shipped_to[source, target])

    def fire(self) -> tuple[int, c.Command] | None:
        number = self.rng.randrange(PARTITIONS)
        for sub, _ in self.partitions[number].storage.scan(t.TIMERS, b"", limit=1):
            due_ms = int.from_bytes(sub[:8], "big")
            if due_ms <= self.now_ms:
                return number, c.TimerFired(due_ms, sub[8:])
        return None

    def operate(self) -> tuple[int, c.Command] | None:
        if not self.known or self.rng.random() < 0.5:
            return None
        invocation_id = self.rng.choice(self.known)
        request = self.rng.randrange(2)
        commands: list[c.Command] = [
            c.Cancel(invocation_id, request),
            c.Kill(invocation_id, request),
            c.Purge(invocation_id, request),
            c.PauseInvocation(invocation_id, request),
            c.ResumeInvocation(invocation_id, self.rng.choice(["", "dp_2"]), request),
            c.RestartInvocation(
                invocation_id, invocation_id[:8] + self.rng.randbytes(16), self.rng.randrange(8), "", request
            ),
        ]
        number = partition_of_id(invocation_id, PARTITIONS)
        if (row := self.partitions[number].storage.get_invocation(t.sortable_id(invocation_id))) is not None:
            step = self.rng.choice(["", "", "1", "2", "4"])
            commands.append(c.ResetInvocation(row.id, row.incarnation, step, force=True, request=request))
            move = c.MoveInvocation(row.id, "dp_2", row.deployment, row.incarnation, row.attempt, row.commands)
            commands.append(move)
        return number, self.rng.choice(commands)

    def spill(self) -> tuple[int, c.Command] | None:
        """Spill an attempt for either reason, or recall a call."""
        rows = [row for row in map(self.row, self.known) if row and (row.is_spilled or row.status is Status.INVOKED)]
        if not rows:
            return None
        row = self.rng.choice(rows)
        number = partition_of_id(row.id, PARTITIONS)
        if row.is_spilled:
            return number, c.RecallInvocation(row.id)
        self.attempts.pop(row.id, None)
        absent = c.AttemptFailed(row.id, row.attempt, c.Failure(503, ""), c.Retry(0), reached=False, awaits_app=True)
        return number, self.rng.choice([absent, c.SpillAttempt(row.id, row.attempt, row.incarnation)])

    def signal(self) -> tuple[int, c.Command] | None:
        if not self.known:
            return None
        invocation_id = self.rng.choice(self.known)
        body = self.rng.choice([b"\x10\x11\x22\x00", b"\x1a\x04news\x22\x00", b"\x10\x01\x22\x00", b"\xff", b""])
        return partition_of_id(invocation_id, PARTITIONS), c.NotifySignal(invocation_id, body, 1)

    def any_id(self) -> str:
        return self.rng.choice(self.known).hex() if self.known else "unknown"

    def encoded_id(self, name: str) -> str:
        invocation_id, _, signal = name.partition("/")
        if invocation_id == "unknown":
            return name
        raw = bytes.fromhex(invocation_id)
        return encode_awakeable_id(raw, int(signal)) if signal else encode_invocation_id(raw)

    def row(self, invocation_id: bytes) -> Invocation | None:
        return self.partitions[partition_of_id(invocation_id, PARTITIONS)].storage.get(
            t.INVOCATIONS, b"", t.sortable_id(invocation_id)
        )

    # ------------------------------------------------------------ draining

    def drain(self) -> None:
        """Deliver all messages, end all attempts, fire all timers, and kill the invocations that remain."""
        limit = limit_id(CHANGING)
        self.apply(partition_of_id(limit, PARTITIONS), [c.ChangeLimit(limit, self.version + 1, Limit(1))])
        for (source, target), sequence in self.shipped_to.items():
            self.apply(source, [c.OutboxShipped(target, sequence)])
        for _ in range(2_000):
            if not (self.settle_one() or self.fire_one() or self.kill_one()):
                return
        raise AssertionError("the partitions still have work after 2,000 rounds")

    def settle_one(self) -> bool:
        if self.in_flight:
            target, ingest = self.in_flight.pop(0)
            self.apply(target, [ingest])
            assert isinstance(ingest.source, int)
            self.apply(ingest.source, [c.OutboxShipped(target, ingest.sequence)])
            return True
        for number, partition in enumerate(self.partitions):
            if releases := all_releases(partition.storage):  # No thread of a killed invocation runs any more.
                self.apply(number, [*releases])
                return True
            for invocation_id, _ in partition.storage.scan(t.RUNNING, b"", limit=1):
                row = self.row(invocation_id)
                assert row is not None
                frames = (frame_of(["output", "x"], self.encoded_id), frame_of(["end"], self.encoded_id))
                self.apply(number, [c.Effects(invocation_id, row.attempt, frames)])
                return True
        return False

    def fire_one(self) -> bool:
        for number, partition in enumerate(self.partitions):
            for sub, _ in partition.storage.scan(t.TIMERS, b"", limit=1):
                due_ms = int.from_bytes(sub[:8], "big")
                self.now_ms = max(self.now_ms, due_ms)
                self.apply(number, [c.TimerFired(due_ms, sub[8:])])
                return True
        return False

    def kill_one(self) -> bool:
        for number, partition in enumerate(self.partitions):
            rows = [row for _, row in partition.storage.scan(t.INVOCATIONS, b"")]
            spilled = [row for row in rows if row.status is Status.INVOKED]  # These may hold permits.
            for row in spilled or rows:
                assert row.status is not Status.LIMITED, "an invocation waits for a permit although none is running"
                self.apply(number, [c.Kill(row.id)])
                return True
        return False

    def check_drained(self) -> None:
        """Check that only the permanent tables have rows, and that leader and follower agree."""
        stays = {t.STATE.name, t.PROMISES.name, t.DEDUP.name, t.META.name, t.RUN_COUNTS.name}
        for partition in self.partitions:
            for table in t.ALL_TABLES:
                if table.name not in stays:
                    assert not list(partition.storage.scan_groups(table, b"")), table.name
            assert digest(partition.storage) == digest(partition.follower_storage)


@pytest.mark.parametrize("seed", quick_and_slow(range(60), 8))
@pytest.mark.sampled(4)
def test_random_histories_preserve_the_invariants(seed: int) -> None:
    print(f"seed {seed}")
    world = World(seed)
    for _ in range(150):
        world.step()
    world.drain()
    world.check_drained()


@pytest.mark.parametrize("seed", quick_and_slow(range(100, 120), 3))
def test_duplicate_messages_change_nothing(seed: int) -> None:
    """Earlier messages from other partitions are delivered again, in any order and at any later time."""
    print(f"seed {seed}")
    world, rng = World(seed), random.Random(seed)
    for _ in range(120):
        world.step()
    world.drain()
    for partition in world.partitions:
        storage = MemoryStorage()
        machine = StateMachine(storage, partition.number, PARTITIONS)
        delivered: list[c.Command] = []
        for index, (now_ms, commands) in enumerate(partition.log, 1):
            again = rng.sample(delivered, min(len(delivered), 3))
            batch = c.Batch(c.FORMAT_VERSION, now_ms, (*again, *commands, *again))
            machine.apply(index, decode_batch(encode_batch(batch.now_ms, list(batch.commands))))
            delivered += [command for command in commands if isinstance(command, c.Ingest)]
        assert digest(storage) == digest(partition.storage)
