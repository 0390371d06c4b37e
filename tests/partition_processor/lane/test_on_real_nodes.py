"""Drawn calls on real nodes with a real app, whatever is done to them meanwhile: each is answered once and rightly, has
its effects once, and leaves nothing behind in memory. All replicas have the tables that the ordinary way makes.

``HOLDFAST_LANE_RUNS=1000 HOLDFAST_SEED=1 pytest tests/partition_processor/lane/test_on_real_nodes.py`` draws more.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import shutil
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from examples.demo.processes import PORTS_PER_NODE, free_ports
from holdfast import Client, Endpoint, Interceptor, TerminalError
from holdfast._handler import lane as app_lane
from holdfast_cluster.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import LogError
from holdfast_partition_processor.lane import leading
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_proto.identifiers import decode_invocation_id
from tests.cluster.ingress.raw_http import RawClient
from tests.partition_processor.lane.drawn_calls import SERVICES, SIZES, Plays, add, executed, play

RUNS = int(os.environ.get("HOLDFAST_LANE_RUNS", "3"))
FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
BODY_BYTES_MAX = 300 * 1024
ANSWER_SECONDS_MAX = 100.0
DOOMED = "doomed"


class Clients:
    """Connections with one node, as many as there are requests at a time."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.free: list[RawClient] = []

    async def ask(self, target: str, body: bytes, method: str = "POST", **headers: str) -> tuple[int, bytes]:
        if self.free:
            client = self.free.pop()
        else:
            client = RawClient(*await asyncio.open_connection("127.0.0.1", self.port, limit=1 << 26))
        client.request(method, target, body, **headers)
        async with asyncio.timeout(ANSWER_SECONDS_MAX):
            head = (await client.reader.readuntil(b"\r\n\r\n")).decode().lower()
            size = int(head.partition("content-length:")[2].partition("\r\n")[0] or 0)
            answer = await client.reader.readexactly(size)
        if "connection: close" in head:
            client.writer.close()
        else:
            self.free.append(client)
        return int(head.split()[1]), answer

    def close(self) -> None:
        for client in self.free:
            assert not client.reader._buffer, "nobody is answered twice"
            client.writer.transport.abort()


class World:
    def __init__(self, seed: int, path: Path, entries: dict[tuple[int, int], c.Batch]) -> None:
        self.dice = dice = Random(seed)
        self.path = path
        self.entries = entries
        self.nodes: list[Node] = []
        self.clients: list[Clients] = []
        self.interceptors = [Interceptor()] if seed % 3 == 0 else []
        """With one, attempts run all handlers, in their blocks."""
        self.app = Endpoint(SERVICES, shutdown_deadline=0.1, interceptors=self.interceptors)
        self.app_port = 0
        self.plays = Plays(dice, dice.choice((2, 20)))
        self.doomed = Plays(dice, 2, DOOMED)
        self.doomed_ids: list[bytes] = []
        self.is_gentle = dice.random() < 0.4
        """No app and no leader is lost, so no step runs twice."""
        self.partitions = dice.choice((1, 3))
        self.settings = {
            "node.partitions": self.partitions,
            "ingress.body_max": "300KiB",
            "tables.checkpoint_interval": dice.choice(("20ms", "300ms", "1m")),
            "services.retry_initial_interval": "5ms",
            "services.retry_max_interval": "50ms",
            "services.journal_retention": dice.choice(("0", "100ms", "1d")),
            "node.stop_grace": "100ms",
        }

    # ------------------------------------------------------------ nodes and app

    async def start(self) -> None:
        self.app_port = await self.app.start("127.0.0.1:0")
        count = self.dice.choice((1, 3))
        first = free_ports(PORTS_PER_NODE * count)
        names = [f"n{number}" for number in range(count)]
        places = [f"{name}=127.0.0.1:{first + PORTS_PER_NODE * n + 3}" for n, name in enumerate(names)]
        configs = []
        for number, name in enumerate(names):
            settings = self.settings | {
                "node.name": name,
                "node.data_dir": str(self.path / name),
                "listen.port_base": first + PORTS_PER_NODE * number,
                "invoker.blocks": self.dice.random() < 0.85,
            }
            if count > 1:
                settings |= {"cluster.nodes": ",".join(places), "security.insecure": True}
            configs.append(load(None, {}, settings))
        self.nodes = await asyncio.gather(*map(Node.start, configs))
        await self.nodes[0].deployment_admin.register(f"127.0.0.1:{self.app_port}")
        await until(lambda: all("plays" in node.catalog.services for node in self.nodes))
        self.clients = [Clients(node.http.port) for node in self.nodes]

    async def close(self) -> None:
        for clients in self.clients:
            clients.close()
        await asyncio.gather(*(node.stop() for node in self.nodes))
        await self.app.stop()

    def leaders(self) -> list[PartitionProcessor]:
        return [each for node in self.nodes for each in node.processors.values() if each.is_leading]

    def leader_of(self, invocation_id: bytes) -> PartitionProcessor | None:
        partition = self.nodes[0].router.partition_of(invocation_id)
        return next((each for each in self.leaders() if each.partition == partition), None)

    # ------------------------------------------------------------ calls

    async def one(self) -> None:
        """A client does something, and judges the answer."""
        dice, clients = self.dice, self.dice.choice(self.clients)
        kind = dice.choice(("play", "play", "play", "burst", "echo", "add", "send", "same key", "client"))
        if kind == "burst":
            handler = dice.choice(("greet", "greet", "serve_tenant"))
            names = [f"{number % 50}" for number in range(dice.choice((2, 10, 30, 280)))]
            asked = [clients.ask(f"/plays/{handler}", json.dumps(name).encode(), **JSON) for name in names]
            answers = await asyncio.gather(*asked)
            assert answers == [(200, f'"Hello {name}"'.encode()) for name in names]
        elif kind == "echo":
            body = dice.randbytes(dice.choice((*SIZES, BODY_BYTES_MAX, BODY_BYTES_MAX + 1)))
            status, answer = await clients.ask("/plays/echo", body, content_type="application/octet-stream")
            assert status == (200 if len(body) <= BODY_BYTES_MAX else 413), answer[:500]
            assert status == 413 or answer == body
        elif kind == "add":
            key, n = self.plays.key(), dice.randrange(1, 100)
            self.plays.add("tills", key, n)
            assert await clients.ask(f"/tills/{key}/add", b"%d" % n, **JSON) == (200, b"%d" % n)
        else:
            program = self.plays.program()
            expected, body = self.plays.outcome(program), json.dumps(program).encode()
            if kind == "play":
                check(program, await clients.ask("/plays/play", body, **JSON), expected)
            elif kind == "send":
                status, answer = await clients.ask("/plays/play/send", body, **JSON)
                assert status == 202, answer
                if dice.random() < 0.5 and self.settings["services.journal_retention"] == "1d":
                    attach = f"/restate/invocation/{json.loads(answer)['invocationId']}/attach"
                    check(program, await dice.choice(self.clients).ask(attach, b"", method="GET"), expected)
            elif kind == "same key":
                key = dice.randbytes(8).hex()
                several = dice.choices(self.clients, k=3)
                asked = [each.ask("/plays/play", body, idempotency_key=key, **JSON) for each in several]
                for answer in await asyncio.gather(*asked):
                    check(program, answer, expected)
            else:
                address = f"127.0.0.1:{dice.choice(self.nodes).grpc.port}"
                async with Client(address, timeout=ANSWER_SECONDS_MAX) as client:
                    several = [client.call(play, program), client.call(add["client"], 1), client.call(add["client"], 1)]
                    self.plays.add("tills", "client", 2)
                    answers = await asyncio.gather(*several, return_exceptions=True)
                found = answers[0].message if isinstance(answers[0], TerminalError) else answers[0]
                assert [found, *answers[1:]] == [expected, 1, 1], program

    async def doom(self) -> None:
        """Begin what operators will end wherever it is, and take any answer."""
        body, clients = json.dumps(self.doomed.program()).encode(), self.dice.choice(self.clients)
        if self.dice.random() < 0.7:
            status, answer = await clients.ask("/plays/play", body, **JSON)
            assert status in (200, 402, 409), answer
        else:
            status, answer = await clients.ask("/plays/play/send", body, **JSON)
            assert status == 202, answer
            self.doomed_ids.append(decode_invocation_id(json.loads(answer)["invocationId"]))

    # ------------------------------------------------------------ disturbances

    async def disturb(self) -> None:
        dice = self.dice
        kind = dice.randrange(16)
        if kind < 5:
            if doomed := self.doomed_ids[-5:] + self.under_way(DOOMED):
                one = dice.choice(doomed)
                restarted = c.RestartInvocation(one, one[:8] + dice.randbytes(16), dice.randrange(3))
                ends = c.Kill(one), c.Cancel(one), c.Purge(one), c.Purge(one, journal_only=True), restarted
                self.order(one, dice.choice(ends))
        elif kind < 8:
            if some := self.under_way():
                one = dice.choice(some)
                self.order(one, c.PauseInvocation(one))
                await asyncio.sleep(dice.random() / 50)
        elif kind < 10:
            for processor in self.leaders():
                table = dice.choice((t.INVOCATIONS, t.JOURNAL, t.RUNNING, t.TIMERS, t.LOGS))
                for group in list(processor.storage.scan_groups(table, b""))[:3]:
                    list(processor.storage.scan(table, group, limit=5))
        elif kind < 11:
            for one in self.under_way()[:3]:
                for node in self.nodes:
                    for processor in node.processors.values():
                        processor.invocation(one)
        elif kind < 12:
            for node in self.nodes:
                for processor in node.processors.values():
                    processor.storage.checkpoint(processor.applied_index)
        elif not self.is_gentle and kind < 13 and len(self.nodes) > 1:
            processor = dice.choice(self.leaders() or [None])
            if processor is not None:
                names = [node.name for node in self.nodes]
                try:
                    processor.log.transfer_leadership(dice.choice(names))
                except LogError:
                    pass
        elif not self.is_gentle and kind < 14:
            for endpoint in dice.choice(self.nodes).sessions._endpoints.values():
                for process in endpoint.processes.values():
                    if process.session is not None:
                        process.session._call.protocol.abort("cut by a test")
        elif not self.is_gentle and kind < 15:
            await self.app.stop()
            self.app = Endpoint(SERVICES, shutdown_deadline=0.1, interceptors=self.interceptors)
            await self.app.start(f"127.0.0.1:{self.app_port}")

    def under_way(self, whose: str = "") -> list[bytes]:
        """Some that run, in the lane or not; or only those who have ``whose`` in their input or key, and are in it."""
        found = []
        for processor in self.leaders():
            held = [call for call in processor.storage.held.values() if not call.recipe.has_ended][-20:]
            found += [call.id for call in held if whose in f"{call.target.key} {call.journal[0]!r}"]
        if not whose:
            found += [one for node in self.nodes for invoker in node.invokers.values() for one in invoker._attempts][:9]
        return found

    def order(self, invocation_id: bytes, command: c.Command) -> None:
        processor = self.leader_of(invocation_id)
        if processor is not None:
            try:
                processor.submit(command)
            except LogError:
                pass

    async def resume(self) -> None:
        """What is paused goes on soon."""
        while True:
            await asyncio.sleep(0.05)
            for processor in self.leaders():
                for one in processor.stalled(b"", 100) or ():
                    row = processor.storage.get(t.INVOCATIONS, b"", one) if len(one) == 24 else None
                    if row is not None and row.status is Status.PAUSED:
                        self.order(row.id, c.ResumeInvocation(row.id))

    # ------------------------------------------------------------ what is left

    def unfinished(self) -> list[Any]:
        leaders = self.leaders()
        if len(leaders) < self.partitions:
            return ["no leader"]
        storages = [each.storage for each in leaders]
        if any(next(iter(each.scan(t.RUNNING, b"", limit=1)), None) for each in storages):
            return ["some run"]  # found out in a moment
        found: list[Any] = []
        for storage in storages:
            found += [row for _, row in storage.scan(t.INVOCATIONS, b"") if row.status is not Status.COMPLETED]
            found += [row for group in storage.scan_groups(t.OUTBOX, b"") for row in storage.scan(t.OUTBOX, group)]
        return found

    def rows(self) -> str:
        """Of invocations that have not ended."""
        rows = [row for each in self.leaders() for _, row in each.storage.scan(t.INVOCATIONS, b"")]
        return str([row for row in rows if row.status is not Status.COMPLETED])[:3_000]

    def totals(self) -> Counter[tuple[str, str]]:
        found: Counter[tuple[str, str]] = Counter()
        for processor in self.leaders():
            for service, keys in (("tills", [*self.plays._keys, "client"]), ("shops", self.plays._keys)):
                for key in keys:
                    state = processor.storage.get(t.STATE, t.object_group(service, key), b"total")
                    if state is not None:
                        found[service, key] += int(t.state_value(state, 0) or 0)
        return found

    def in_memory(self) -> dict[str, Any]:
        """All that waits for something on the nodes and in the app."""
        found: dict[str, Any] = {}
        for node in self.nodes:
            gathering = node.ingress.gathering
            found |= {
                f"{node.name} requests": node.ingress.outstanding + node.router.waiting,
                f"{node.name} gathering": gathering and (gathering._calls or gathering._taken),
            }
            for number, processor in node.processors.items():
                waiters = processor._waiters
                found[f"{node.name}/{number} waiters"] = waiters.invocations or waiters.readers
                found[f"{node.name}/{number} attempts"] = (
                    node.invokers[number].in_flight if number in node.invokers else 0
                )
                if number in node.lanes:
                    lane = node.lanes[number]
                    for name in ("_calls", "_blocks", "_lines", "_called", "_news", "_rests", "_steps", "_ends"):
                        found[f"{node.name}/{number} lane {name}"] = getattr(lane, name)
            for endpoint in node.sessions._endpoints.values():
                for process in endpoint.processes.values():
                    if process.session is not None:
                        found[f"{node.name} session"] = process.session.load or process.session.blocks._blocks
        found["app"] = self.app.attempts
        for lane in gc.get_objects():
            if type(lane) is app_lane.Lane and not lane._is_lost:
                for name in ("_begun", "_speaking", "_held", "_leaving", "_left", "_asked"):
                    found[f"app lane {id(lane)} {name}"] = getattr(lane, name)
        return {name: what for name, what in found.items() if what}

    async def check_tables(self) -> None:
        """Of all replicas: as the ordinary way makes them from the same log."""
        for partition in range(self.partitions):
            replicas = [node.processors[partition] for node in self.nodes]
            for _ in range(1_000):
                if len({each.applied_index for each in replicas}) == 1:
                    break
                await asyncio.sleep(0.005)
            (last,) = {each.applied_index for each in replicas}
            storage = MemoryStorage()
            machine = StateMachine(storage, partition, self.partitions)
            for index in range(1, last + 1):
                if (partition, index) in self.entries:
                    ORDINARY(machine, index, self.entries[partition, index])
            expected = digest(storage)
            for replica in replicas:
                if digest(replica.storage) != expected:
                    raise AssertionError(f"partition {partition}: {differences(storage, replica.storage)}")


JSON = {"content_type": "application/json"}
ORDINARY = StateMachine.apply


def differences(expected: t.Storage, found: t.Storage) -> list[str]:
    told = []
    for table in t.ALL_TABLES:
        one, two = (
            {(group, sub): row for group in each.scan_groups(table, b"") for sub, row in each.scan(table, group)}
            for each in (expected, found)
        )
        told += [
            f"{table.name} {key}: {one.get(key)!r:.500} but {two.get(key)!r:.500}"
            for key in one.keys() | two.keys()
            if one.get(key) != two.get(key)
        ]
    return told[:10]


def check(program: Any, answer: tuple[int, bytes], expected: Any) -> None:
    status, body = answer
    found = json.loads(body)
    if status != 200:
        assert status == 402, f"{str(program)[:500]}: {answer}"
        found = found["message"]
    assert found == expected, f"{str(program)[:500]} gave {str(found)[:500]} instead of {str(expected)[:500]}"


async def until(holds: Callable[[], object], seconds: float = ANSWER_SECONDS_MAX) -> None:
    async with asyncio.timeout(seconds):
        while not holds():  # noqa: ASYNC110 - of many objects, of which none tells
            await asyncio.sleep(0.02)


@pytest.fixture
def entries(monkeypatch: pytest.MonkeyPatch) -> dict[tuple[int, int], c.Batch]:
    """All that is applied, by partition and index."""
    found: dict[tuple[int, int], c.Batch] = {}

    def apply(machine: StateMachine, index: int, batch: c.Batch) -> Any:
        found[machine._partition, index] = batch
        return ORDINARY(machine, index, batch)

    monkeypatch.setattr(StateMachine, "apply", apply)
    return found


def slowly(seconds: float) -> Callable[..., None]:
    """More happens while something is on its way into the log."""
    sync = FileDisk.write_synced

    def late(*write: Any) -> None:
        time.sleep(seconds)
        sync(*write)

    return late


@asynccontextmanager
async def beside(work: Awaitable[None]) -> AsyncIterator[None]:
    task = asyncio.ensure_future(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + RUNS))
async def test_whatever_is_drawn(
    seed: int, tmp_path: Path, entries: dict[tuple[int, int], c.Batch], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(seed, tmp_path, entries)
    dice = world.dice
    monkeypatch.setattr(leading, "STAY_SECONDS", dice.choice((0.01, 0.05, 1.0)))
    monkeypatch.setattr(FileDisk, "write_synced", slowly(dice.choice((0.0, 0.0, 0.003))))
    executed.clear()
    try:
        await world.start()
        async with beside(world.resume()):
            calls = []
            for _ in range(dice.choice((5, 10, 25))):
                calls += [asyncio.create_task(world.one()) for _ in range(dice.choice((1, 1, 3, 10)))]
                if dice.random() < 0.3:
                    calls.append(asyncio.create_task(world.doom()))
                if dice.random() < 0.5:
                    await world.disturb()
                for _ in range(dice.choice((0, 1, 5, 50))):
                    await asyncio.sleep(0)
            try:
                await asyncio.gather(*calls)
            except TimeoutError:
                raise AssertionError(f"not answered: {world.rows()}, {str(world.in_memory())[:3000]}") from None
            for one in world.doomed_ids:
                world.order(one, c.Kill(one))
            try:
                await until(lambda: not world.unfinished())
            except TimeoutError:
                raise AssertionError(f"never end: {str(world.unfinished())[:3000]}, {world.rows()}") from None
        assert world.totals() == +world.plays.totals
        ran = {name: executed[name] for name in world.plays.steps}
        assert 0 not in ran.values(), ran
        if world.is_gentle:
            assert set(ran.values()) <= {1}, {name: times for name, times in ran.items() if times > 1}
        try:
            await until(lambda: not world.in_memory(), 10)
        except TimeoutError:
            raise AssertionError(f"left over: {str(world.in_memory())[:3000]}") from None
        await world.check_tables()
    finally:
        await world.close()
        shutil.rmtree(tmp_path, ignore_errors=True)
