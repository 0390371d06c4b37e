"""Nodes forward requests to partition leaders, over an in-memory network and with fake partitions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import cast

import msgspec
import pytest

from holdfast_cluster.admin.leader_requests import at_leader
from holdfast_cluster.admin.node_methods import MethodTable
from holdfast_cluster.core.routing import remote_node
from holdfast_cluster.core.routing.admin_error import AdminError, NotFound, Unavailable
from holdfast_cluster.core.routing.links import Links
from holdfast_cluster.core.routing.local_leader import LocalLeader
from holdfast_cluster.core.routing.messages import Answer, Asked, Message, Refused, Result, StartCall, encode
from holdfast_cluster.core.routing.remote_node import RemoteNodes
from holdfast_cluster.core.routing.request import Request
from holdfast_cluster.core.routing.router import Router
from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.runtime.scheduler import LoopScheduler
from holdfast_log.types import LogError, Overloaded
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Cancel, Command, HandlerType, Ingest, Invoke, Target
from tests.cluster.ingress.fakes import FakePartition
from tests.waiting import until

ID = bytes(range(24))


class Partition(FakePartition):
    """One node's replica, which holds each delivery until the test completes or fails it."""

    def __init__(self) -> None:
        super().__init__()
        self.is_leading = False
        self.deliveries: list[tuple[int, Callable[[], None], Callable[[], None]]] = []

    def submit(
        self, command: Command, durable: Callable[[], None] | None = None, failed: Callable[[], None] | None = None
    ) -> None:
        super().submit(command)
        if isinstance(command, Ingest):
            assert durable is not None
            assert failed is not None
            self.deliveries.append((command.sequence, durable, failed))


class Nodes:
    """Three connected nodes, a, b and c, each with a replica of the only partition."""

    def __init__(self) -> None:
        self.network = MemoryNetwork(LoopScheduler())
        self.partitions: dict[str, Partition] = {}
        self.routers: dict[str, Router] = {}
        self.links: dict[str, Links] = {}
        self.administer = MethodTable().answer
        self._terms = 0
        for name in "abc":
            links = self.links[name] = Links(self.network.transport("c", name), name)
            router = self.routers[name] = Router(1, alone=False)
            partition = self.partitions[name] = Partition()
            processor = cast("PartitionProcessor", partition)
            router.host(
                LocalLeader(processor, lambda: Catalog.of(()), administration=lambda *rpc: self.administer(*rpc))
            )
            RemoteNodes(links, router, lambda name=name: f"{name}:8081")
        for name, links in self.links.items():
            for other in "abc".replace(name, ""):
                links.connect(other, other)
            links.start(b"disk")

    async def elect(self, name: str) -> None:
        """Make a node the leader, without informing the previous one."""
        self._terms += 1
        self.partitions[name].term = self._terms
        self.partitions[name].is_leading = True
        self.routers[name].refresh()
        await until(lambda: all(router.ready for router in self.routers.values()))
        await asyncio.sleep(0.01)  # until all nodes have learned of it

    async def asked(self, name: str, count: int = 1) -> None:
        await until(lambda: len(self.partitions[name].submitted) >= count)


class Client(Request):
    """A request at one node, which retries until it is answered."""

    def __init__(self, nodes: Nodes, node: str, body: bytes = b"") -> None:
        super().__init__()
        self.router = nodes.routers[node]
        self.partition = 0
        self.answers: list[Answer] = []
        self.question = StartCall(Invoke(ID, Target("greeter", "greet", None, HandlerType.SERVICE), body))
        self.router.ask(self)

    def answered(self, answer: Answer) -> None:
        self.answers.append(answer)

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        self.router.resend(self)

    async def answer(self) -> Answer:
        await until(lambda: bool(self.answers))
        await asyncio.sleep(0.01)
        [answer] = self.answers
        return answer


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    nodes = Nodes()
    yield nodes
    for links in nodes.links.values():
        await links.close()


async def test_a_request_at_any_node_waits_for_a_leader_and_is_answered(nodes: Nodes) -> None:
    clients = [Client(nodes, name, bytes(20_000_000)) for name in "abc"]
    await nodes.elect("b")
    await nodes.asked("b", 3)
    assert all(isinstance(each, Invoke) and len(each.input) == 20_000_000 for each in nodes.partitions["b"].submitted)
    nodes.partitions["b"].complete(ID, b"result" * 1_000_000)
    assert [await client.answer() for client in clients] == [Result(b"result" * 1_000_000)] * 3


@pytest.mark.parametrize("how", ["it crashes", "another leads", "it steps down"])
async def test_a_request_is_resent_to_the_next_leader_and_answered_once(nodes: Nodes, how: str) -> None:
    await nodes.elect("b")
    client = Client(nodes, "a")
    await nodes.asked("b")
    if how == "it crashes":
        nodes.network.crash("b")
    elif how == "it steps down":
        nodes.partitions["b"].is_leading = False
        nodes.routers["b"].refresh()
    await nodes.elect("c")
    await nodes.asked("c")
    nodes.partitions["b"].complete(ID, b"from the past")
    nodes.partitions["c"].complete(ID, b"now")
    assert await client.answer() == Result(b"now")


async def test_a_burst_of_presence_messages_is_handled_by_few_refreshes(nodes: Nodes) -> None:
    """A refresh visits all partitions and nodes, and a restart of many nodes causes many announcements."""
    await nodes.elect("b")
    refreshes: list[None] = []
    nodes.routers["a"].refreshed.subscribe(lambda: refreshes.append(None))
    for _ in range(10):
        nodes.routers["b"].routes_changed.notify()
        nodes.routers["c"].routes_changed.notify()
    await until(lambda: bool(refreshes))
    await asyncio.sleep(0.01)
    assert len(refreshes) <= 2


async def test_a_node_that_cannot_reach_the_leader_relays_through_another(nodes: Nodes) -> None:
    await nodes.elect("b")
    nodes.network.disconnect("a", "b")
    client = Client(nodes, "a")
    await nodes.asked("b")
    nodes.partitions["b"].complete(ID, b"1")
    assert await client.answer() == Result(b"1")


async def test_a_leader_drops_the_body_of_a_forwarded_call_that_waits_for_its_result(nodes: Nodes) -> None:
    await nodes.elect("b")
    Client(nodes, "a", b"large")
    await nodes.asked("b")
    [waiting] = nodes.partitions["b"].waiters.invocations[ID]
    assert not hasattr(waiting, "question")


async def test_a_withdrawn_request_is_removed_at_the_leader(nodes: Nodes) -> None:
    await nodes.elect("b")
    client = Client(nodes, "a")
    await nodes.asked("b")
    client.withdraw()
    await until(lambda: nodes.partitions["b"].idle)


async def test_a_withdrawn_request_is_not_sent_to_the_next_leader(nodes: Nodes) -> None:
    await nodes.elect("b")
    client = Client(nodes, "a")
    await nodes.asked("b")
    nodes.network.crash("b")
    await until(lambda: nodes.routers["a"].waiting == 1)
    client.withdraw()
    await nodes.elect("c")
    assert nodes.partitions["c"].submitted == []


async def test_an_unrepeatable_operation_is_not_sent_to_the_next_leader(nodes: Nodes) -> None:
    """An example is an operator's restart of an invocation."""
    began: list[str] = []

    async def administer(method: str, request: bytes) -> bytes:
        began.append(method)
        await asyncio.sleep(60)
        return b""

    nodes.administer = administer
    await nodes.elect("b")
    asked = asyncio.create_task(at_leader(nodes.routers["a"], 0, "RestartInvocation", b"", repeatable=False))
    await until(lambda: bool(began))
    nodes.network.crash("b")
    await nodes.elect("c")
    with pytest.raises(Unavailable, match="may still have been applied"):
        await asyncio.wait_for(asked, 5)
    assert began == ["RestartInvocation"]


async def test_an_internal_error_at_the_leader_reaches_the_operator(nodes: Nodes) -> None:
    async def administer(method: str, request: bytes) -> bytes:
        raise ZeroDivisionError

    nodes.administer = administer
    await nodes.elect("b")
    with pytest.raises(AdminError, match="the node's log has the details"):
        await asyncio.wait_for(at_leader(nodes.routers["a"], 0, "ListServices", b""), 5)


async def test_an_admin_error_retains_its_class_across_nodes(nodes: Nodes) -> None:
    """Some routes treat NotFound as success when removing something, whichever node leads."""

    async def administer(method: str, request: bytes) -> bytes:
        raise NotFound("there is none")

    nodes.administer = administer
    await nodes.elect("b")
    for asked in ("a", "b"):
        with pytest.raises(NotFound, match="there is none"):
            await asyncio.wait_for(at_leader(nodes.routers[asked], 0, "SetLimit", b""), 5)


async def test_a_refusal_is_forwarded_unchanged(nodes: Nodes) -> None:
    await nodes.elect("b")
    nodes.partitions["b"].refuses = Overloaded("too much waits")
    answer = await Client(nodes, "c").answer()
    assert isinstance(answer, Refused)
    assert (answer.code, answer.message) == (429, "too much waits; nothing was started")


async def test_a_request_that_an_older_release_cannot_decode_is_refused_immediately(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    await nodes.elect("b")

    def newer(message: Message) -> bytes:
        return msgspec.msgpack.encode([2, message.number, 0, [99]]) if isinstance(message, Asked) else encode(message)

    monkeypatch.setattr(remote_node, "encode", newer)
    answer = await Client(nodes, "a").answer()
    assert isinstance(answer, Refused)
    assert (answer.code, answer.retry_after_seconds) == (503, 1)


async def test_no_message_between_partitions_overtakes_one_that_failed(nodes: Nodes) -> None:
    """A target ignores what has a lower number than the last one, so an overtaken message would be lost."""
    await nodes.elect("b")
    outcomes: list[str] = []

    def deliver(sequence: int) -> None:
        message = Ingest(3, sequence, Cancel(ID))
        nodes.routers["a"].deliver(
            0, message, lambda *_: outcomes.append(f"durable {sequence}"), lambda: outcomes.append(f"failed {sequence}")
        )

    deliver(1)
    deliver(2)
    await nodes.asked("b", 2)
    deliveries = nodes.partitions["b"].deliveries
    deliveries[0][1]()
    deliveries[1][2]()
    deliver(3)  # before the failure is known here
    await until(lambda: outcomes == ["durable 1", "failed 2", "failed 3"])
    assert [sequence for sequence, _, _ in deliveries] == [1, 2]
    deliver(2)
    await until(lambda: len(deliveries) == 3)
    await nodes.elect("c")
    assert outcomes[3:] == ["failed 2"], "a message in flight to the old leader must be resent before later ones"


async def test_large_messages_for_a_node_wait_until_it_has_acknowledged_earlier_ones(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_cluster.core.routing.remote_node.DELIVERING_BYTES_MAX", 50_000)
    await nodes.elect("b")
    acknowledged: list[int] = []

    def deliver(source: int, size: int) -> None:
        call = Invoke(ID, Target("greeter", "greet", None, HandlerType.SERVICE), bytes(size))
        nodes.routers["a"].deliver(0, Ingest(source, 1, call), lambda *_: acknowledged.append(source), lambda: None)

    deliver(1, 100_000)
    with pytest.raises(Overloaded):
        deliver(2, 100_000)
    deliver(3, 100)
    await nodes.asked("b", 2)
    nodes.partitions["b"].deliveries[0][1]()
    await until(lambda: acknowledged == [1])
    deliver(2, 100_000)
    await nodes.asked("b", 3)


async def test_a_leader_tells_another_node_which_records_of_a_producer_it_drops(nodes: Nodes) -> None:
    await nodes.elect("b")
    producer, leader = bytes(16), nodes.partitions["b"]
    leader.storage.put(t.DEDUP, b"", producer, 21)
    leader.storage.put(t.PRODUCER_GAPS, b"", producer, t.ProducerGaps(1, ((9, 20),)))
    call = Invoke(ID, Target("greeter", "greet", None, HandlerType.SERVICE), b"")
    duplicates: list[bool] = []
    for sequence in (9, 10, 21, 22):
        record = Ingest(producer, sequence, call)
        nodes.routers["a"].deliver(0, record, lambda is_duplicate, _: duplicates.append(is_duplicate), pytest.fail)
    await nodes.asked("b", 4)
    for _, durable, _ in leader.deliveries:
        durable()
    await until(lambda: len(duplicates) == 4)
    assert duplicates == [True, False, True, False]
