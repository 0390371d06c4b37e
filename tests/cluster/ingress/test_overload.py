"""A service with a full backlog, on nodes in this process: what is refused, what is not, and how clients continue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc.aio
import pytest
from click.testing import CliRunner

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Client, Context, Endpoint, Event, Service, SyncClient, Unavailable
from holdfast_cluster.admin.troubles.collection import TroubleList
from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.metrics import catalog as metrics
from holdfast_cluster.core.routing.admission import BUDGET_MAX
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model.telemetry.counts import FailureClass
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import IngressStub
from tests.cluster.ingress.raw_http import Answer, ask
from tests.waiting import until

SLOTS, BACKLOG = 2, 3
ORDERED = Event("ordered", int)


class Site:
    """One partition whose `worker` service runs nothing until `gate` is set. ``node`` is a follower if there is one."""

    def __init__(self, nodes: list[Node]) -> None:
        self._nodes = nodes
        self.node = next((node for node in nodes if node is not self.leader), self.leader)
        self.address = f"127.0.0.1:{self.node.grpc.port}"
        self.gate = asyncio.Event()
        self.ran: list[int] = []
        self.services = worker, other = Service("worker"), Service("other")

        async def record(number: int) -> int:
            await self.gate.wait()
            self.ran.append(number)
            return number

        @worker.handler(on=ORDERED)
        async def work(ctx: Context, number: int) -> int:
            return await ctx.run(record, number)

        @other.handler
        async def relay(ctx: Context, number: int) -> int:
            return await ctx.call(work, number)

        self.work = work

    async def send(self, number: int, path: str = "/worker/work/send", **headers: str) -> Answer:
        return await ask(self.node.http.port, "POST", path, b"%d" % number, content_type="application/json", **headers)

    async def fill(self) -> None:
        for number in range(SLOTS + BACKLOG):
            assert (await self.send(number, idempotency_key=str(number))).status == 202

    @property
    def leader(self) -> Node:
        return next(node for node in self._nodes if node.router.local(0))

    @property
    def refused(self) -> int:
        readings = [each for node in self._nodes for each in node.status.readings()]
        return sum(each.value for each in readings if each.metric is metrics.OVERLOAD_REFUSALS)


@asynccontextmanager
async def running(directory: Path, nodes: int = 1, backlog: int = BACKLOG, app: bool = True) -> AsyncIterator[Site]:
    first = free_ports(PORTS_PER_NODE * nodes)
    common = {"node.partitions": 1, "invoker.concurrent_attempts_max": SLOTS, "ingress.backlog_max": backlog}
    common["log.segment_size"] = "1MiB"
    if nodes > 1:
        common["cluster.nodes"] = ",".join(f"n{n}=127.0.0.1:{first + PORTS_PER_NODE * n + 3}" for n in range(nodes))
    own = [
        {"node.name": f"n{n}", "node.data_dir": str(directory / str(n)), "listen.port_base": first + PORTS_PER_NODE * n}
        for n in range(nodes)
    ]
    cluster = await asyncio.gather(*[Node.start(load(None, {}, common | each)) for each in own])
    try:
        await until(lambda: all(node.router.ready for node in cluster) and any(n.router.local(0) for n in cluster))
        site = Site(cluster)
        async with Endpoint(site.services).running("127.0.0.1:0") as port:
            await site.leader.deployment_admin.register(f"127.0.0.1:{port}")
            await until(lambda: all("worker" in node.core.catalog.services for node in cluster))
            if app:
                try:
                    yield site
                finally:
                    site.gate.set()
        if not app:
            yield site
    finally:
        await asyncio.gather(*[node.stop() for node in cluster])


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_a_full_backlog_refuses_new_work_of_that_service_before_the_log(tmp_path: Path, nodes: int) -> None:
    async with running(tmp_path, nodes) as site:
        await site.fill()
        for path in ("/worker/work/send", "/worker/work"):
            answer = await site.send(99, path)
            assert (answer.status, answer.headers["retry-after"]) == (429, "1")
            assert "ingress.backlog_max" in answer.json["message"]
            assert "x-restate-id" not in answer.headers
        async with grpc.aio.insecure_channel(site.address, options=[("grpc.enable_http_proxy", 0)]) as channel:
            request = pb.InvokeRequest(target=pb.Target(service="worker", handler="work"), body=b"99")
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await IngressStub(channel).Send(pb.SendRequest(request=request))
        assert refusal.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert refusal.value.trailing_metadata()["retry-after"] == "1"
        assert site.refused == 3
        backlogs = [each.value for each in site.leader.status.readings() if each.metric is metrics.BACKLOG]
        assert backlogs.count(BACKLOG) == 1

        assert (await site.send(0, idempotency_key="0")).json["status"] == "PreviouslyAccepted"
        assert (await site.send(5, "/worker/work/send?delay=1ms")).status == 202
        assert (await site.send(6, x_holdfast_priority="1")).status == 202
        relayed = asyncio.create_task(site.send(7, "/other/relay"))
        await until(lambda: site.leader.core.invokers[0].queued == BACKLOG + 3)  # The three that were not refused.
        site.gate.set()
        assert (await relayed).json == 7
        await until(lambda: len(site.ran) >= 8)
        assert sorted(site.ran) == list(range(8))


async def test_a_full_backlog_refuses_no_message_event_or_scheduled_run(tmp_path: Path) -> None:
    async with running(tmp_path) as site, Client(site.address) as client:
        await site.fill()
        queued = await client.send(site.work, 4, idempotency_key="4")
        await client.signal(queued.id, "note", 1)
        assert (await client.publish(ORDERED["k"], 10)).received
        await client.schedule("often", site.work, every="1s", input=11)
        await until(lambda: site.leader.core.invokers[0].queued == BACKLOG + 2)
        await queued.cancel()
        site.gate.set()
        assert await client.attach(site.work, idempotency_key="0") == 0
        assert site.refused == 0


@pytest.mark.slow
async def test_the_status_names_a_node_that_is_too_busy_to_report_its_problems(tmp_path: Path, monkeypatch) -> None:
    async def never_respond(self, request: bytes) -> bytes:
        await asyncio.Event().wait()

    monkeypatch.setattr(TroubleList, "_serve_troubles", never_respond)
    monkeypatch.setattr("holdfast_cluster.admin.node_core.ANSWER_SECONDS_MAX", 0.05)
    async with running(tmp_path, nodes=2) as site:
        busy, metadata = site.leader.name, site.node.metadata
        await until(lambda: busy in metadata.view.nodes and metadata.view.nodes[busy].alive)
        for command in (["status"], ["cluster", "status"]):
            result = await asyncio.to_thread(CliRunner().invoke, cli, [*command, "--address", site.address])
            assert f"{busy} did not respond" in result.output or f"{busy} has been silent" in result.output


async def test_clients_and_producers_wait_until_the_backlog_has_room(tmp_path: Path) -> None:
    async with running(tmp_path) as site, Client(site.address) as client:

        async def produce() -> None:
            async with client.ingest("numbers") as producer:
                for offset in range(20):
                    await producer.send(site.work, 100 + offset, offset=offset)

        def send_synchronously() -> None:
            with SyncClient(site.address) as sync:
                sync.send(site.work, 7)

        def command(*arguments: str) -> None:
            result = CliRunner().invoke(cli, [*arguments, "--address", site.address])
            assert result.exit_code == 0, result.output

        await site.fill()
        waiting = []
        for start in (
            lambda: client.call(site.work, 5),
            lambda: client.send(site.work, 6),
            lambda: asyncio.to_thread(send_synchronously),
            lambda: asyncio.to_thread(command, "call", "worker/work", "8"),
            produce,
        ):
            before = site.refused
            waiting.append(asyncio.ensure_future(start()))
            await until(lambda before=before: site.refused > before)
        status = await ask(site.node.admin.port, "GET", "/troubles")
        assert [(each["kind"], each["service"]) for each in status.json["troubles"]] == [("overloaded", "worker")]
        site.gate.set()
        await asyncio.gather(*waiting)
        await until(lambda: len(site.ran) >= 29)
        assert sorted(site.ran) == [*range(9), *range(100, 120)]


async def test_a_client_whose_timeout_ends_during_the_delay_reports_the_refusal(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("holdfast_cluster.core.routing.ingress_error.RETRY_SECONDS", 3_600)
    async with running(tmp_path) as site, Client(site.address) as client:
        await site.fill()
        while True:  # On a stalled machine the timeout may end before the refusal has arrived.
            with pytest.raises((Unavailable, TimeoutError)) as failure:
                await client.options(timeout=0.3).send(site.work, 9)
            if isinstance(failure.value, Unavailable):
                break
        assert failure.value.code == 429


async def test_sends_to_an_absent_app_are_no_backlog(tmp_path: Path) -> None:
    async with running(tmp_path, app=False) as site:
        assert (await site.send(0)).status == 202
        await until(lambda: site.leader.apps.attempts.failures[FailureClass.CONNECTION])
        answers = await asyncio.gather(*[site.send(number) for number in range(10 * BACKLOG)])
        assert {answer.status for answer in answers} == {202}


@pytest.mark.slow
async def test_a_burst_beyond_the_budget_is_held_and_every_call_runs_once(tmp_path: Path) -> None:
    count = 2 * BUDGET_MAX
    async with running(tmp_path, backlog=count) as site, Client(site.address) as client:
        site.gate.set()
        assert await asyncio.gather(*[client.call(site.work, number) for number in range(count)]) == list(range(count))
        assert (sorted(site.ran), site.refused, site.node.admission.held) == (list(range(count)), 0, 0)
