"""A planned change of leader waits for the open requests of an app in request-response mode, and sends it no others."""

import asyncio
import math
import socket
from contextlib import asynccontextmanager

import grpc
import pytest
import uvicorn

from holdfast import Cancelled, Client, Context, Endpoint, Limit, Service, TerminalError, asgi
from holdfast_cluster.core.placement.reconciler import ReconcilerOptions
from holdfast_cluster.node import hand_over
from holdfast_cluster.node.hand_over import HandOvers
from holdfast_log.network.messages import SpaceLevel
from holdfast_partition_processor.invoker.attempt import request_hold
from holdfast_partition_processor.invoker.attempt.continuations import Continuations
from holdfast_partition_processor.model.command import HttpEndpoint
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.cluster.node.local_nodes import LocalNodes
from tests.waiting import SECONDS_MAX, until

shop, mailer = Service("shop"), Service("mailer")


class Bank:
    """Serves ``shop`` as if each request reached another process."""

    def __init__(self):
        self.effects, self.requests = [], 0
        self.answers, self.admits = asyncio.Event(), asyncio.Event()
        self.admits.set()
        self.is_printing, self.has_printed = False, asyncio.Event()

    async def print_letters(self) -> None:
        self.is_printing = True
        await self.has_printed.wait()

    async def __call__(self, scope, receive, send):
        self.requests += 1
        await self.admits.wait()
        app = asgi.app([shop], log_level=None)
        try:
            await app(scope, receive, send)
        finally:
            await app.close()

    @asynccontextmanager
    async def registered(self, node):
        server = uvicorn.Server(uvicorn.Config(self, log_config=None, lifespan="off", timeout_graceful_shutdown=1))
        with socket.create_server(("127.0.0.1", 0)) as listening:
            serving = asyncio.create_task(server.serve([listening]))
            try:
                url = f"http://127.0.0.1:{listening.getsockname()[1]}"
                await node.deployment_admin.register(url, http=HttpEndpoint(http_1=True))
                yield
            finally:
                self.answers.set()
                self.admits.set()
                server.should_exit = True
                await serving


bank = Bank()  # Each test gets a new one.


async def book(effect: str) -> None:
    bank.effects.append(effect)
    await bank.answers.wait()


@shop.handler
async def order(ctx: Context) -> None:
    await ctx.run(book, "charge")
    try:
        await ctx.sleep(3_600)
    except Cancelled:
        await ctx.run(book, "refund")
        raise


@shop.handler
async def tip(ctx: Context) -> None:
    await ctx.run(book, "tip")


@shop.handler
async def limited(ctx: Context) -> None:
    await ctx.step(limit=Limit(name="bank", at_once=1))(book, "limited")


@shop.handler
async def once(ctx: Context) -> None:
    await ctx.step(at_most_once=True)(book, "once")


@mailer.handler
async def mail(ctx: Context) -> str:
    return "sent"


@mailer.handler
async def print_letters(ctx: Context) -> None:
    await ctx.run(bank.print_letters)


@pytest.fixture(autouse=True)
async def _without_time_limits(monkeypatch):
    monkeypatch.setitem(globals(), "bank", Bank())
    monkeypatch.setattr(request_hold, "LAPSE_SECONDS", 3_600)
    monkeypatch.setattr(hand_over, "WAIT_SECONDS_MAX", 3_600)


def is_held(invoker, sent) -> bool:
    attempt = invoker.attempt(decode_invocation_id(sent.id))
    return attempt is not None and attempt.shortage == request_hold.REASON


@asynccontextmanager
async def charging(directory):
    """Yield the nodes, their leader, another node, its client, and an order whose charge is under way."""
    async with LocalNodes(directory, 3, {"node.stop_grace": "1h"}) as cluster:
        cluster.start()
        nodes = await cluster.ready()
        for node in nodes:
            node._reconciler.options = ReconcilerOptions(poll_seconds=0.05, steady_seconds=math.inf)
        async with bank.registered(nodes[0]):
            other = next(node for node in nodes if not node.processors[0].is_leading)
            async with Client(cluster.grpc(other.name), timeout=SECONDS_MAX) as client:
                sent = await client.send(order)
                await until(lambda: bank.effects)
                leader = next(node for node in nodes if node.processors[0].is_leading)
                yield cluster, leader, other, client, sent


@pytest.mark.parametrize("cause", ["stop", "transfer"])
async def test_a_cancelled_charge_is_refunded_once_across_a_planned_change_of_leader(tmp_path, cause):
    async with charging(tmp_path) as (cluster, leader, other, client, sent):
        processor, invoker = leader.processors[0], leader.core.invokers[0]
        async with Endpoint(
            [mailer], connect=",".join(map(cluster.grpc, cluster.names)), shutdown_deadline=0
        ).running():
            await until(lambda: "mailer" in other.core.catalog.services)
            await client.send(print_letters)  # A worker keeps its step, so the change does not wait for it.
            await until(lambda: bank.is_printing)
            await sent.cancel()
            if cause == "stop":
                change = asyncio.create_task(cluster.stop(leader.name))
            else:
                await until(lambda: 0 in other.metadata.view.placements)
                async with grpc.aio.insecure_channel(cluster.grpc(other.name)) as channel:
                    await AdminStub(channel).PlacePartition(pb.PlacePartitionRequest(leader=other.name))
                leader._reconciler.options = ReconcilerOptions(poll_seconds=0.05, steady_seconds=0)
                change = asyncio.create_task(until(lambda: other.processors[0].is_leading))
            await until(lambda: invoker._hold.is_on or not processor.is_leading)

            later = await client.send(tip)
            await until(lambda: is_held(invoker, later) or "tip" in bank.effects)
            assert await client.call(mail) == "sent"
            assert (bank.effects, processor.is_leading) == (["charge"], True)

            bank.answers.set()
            await change
            bank.has_printed.set()
            await later.result()
            with pytest.raises(TerminalError):
                await sent.result()
    assert sorted(bank.effects) == ["charge", "refund", "tip"]


async def test_the_wait_ends_with_the_stored_result_the_grace_or_a_bad_disk(tmp_path, monkeypatch):
    async with charging(tmp_path) as (_, leader, _, _, _):
        processor, invoker = leader.processors[0], leader.core.invokers[0]
        patient = HandOvers(leader.core, 3_600)
        assert not patient.prepare(0)
        assert HandOvers(leader.core, 0).prepare(0)
        with monkeypatch.context() as patch:
            patch.setattr(leader.log.space, "level", SpaceLevel.FULL)
            assert patient.prepare(0)
        with monkeypatch.context() as patch:
            patch.setattr(type(leader.log.disks.judge), "is_bad", True)
            assert patient.prepare(0)

        seen, submit = [], processor.submit

        def submit_and_look(*arguments):
            asyncio.get_running_loop().call_soon(lambda: seen.append((invoker.has_open_requests(), patient.prepare(0))))
            submit(*arguments)

        monkeypatch.setattr(processor, "submit", submit_and_look)
        bank.answers.set()
        await until(lambda: patient.prepare(0))
        assert (False, False) in seen  # The attempt was over, and its result not stored yet.


async def test_a_hold_lets_only_an_allowed_start_through_until_it_lapses(tmp_path, monkeypatch):
    async with LocalNodes(tmp_path, 1) as cluster:
        cluster.start()
        (node,) = await cluster.ready()
        invoker = node.core.invokers[0]
        async with bank.registered(node), Client(cluster.grpc(node.name), timeout=SECONDS_MAX) as client:
            bank.requests = 0
            bank.admits.clear()
            parked, allowed = await client.send(limited), await client.send(once)
            await until(lambda: bank.requests == 2)
            assert HandOvers(node.core, 3_600).prepare(0)  # A single node has no successor.

            counts_as_open, go_on = {}, Continuations._continue

            def look_and_go_on(self, attempt):
                counts_as_open.setdefault(attempt.invocation.target.handler, request_hold.has_open_request(attempt))
                go_on(self, attempt)

            monkeypatch.setattr(Continuations, "_continue", look_and_go_on)
            invoker.hold_requests()
            bank.admits.set()
            unsent = await client.send(tip)
            await until(lambda: is_held(invoker, parked) and is_held(invoker, unsent) and bank.effects)
            bank.answers.set()
            await until(lambda: not invoker.has_open_requests())
            assert (bank.effects, counts_as_open) == (["once"], {"once": True, "limited": False})

            monkeypatch.setattr(request_hold, "LAPSE_SECONDS", 0)
            invoker.hold_requests()
            for each in (parked, allowed, unsent):
                await each.result()
    assert sorted(bank.effects) == ["limited", "once", "tip"]


async def test_a_stop_takes_its_wait_out_of_the_grace(tmp_path, monkeypatch):
    async with LocalNodes(tmp_path, 1, {"node.stop_grace": "100ms"}) as cluster:
        cluster.start()
        (node,) = await cluster.ready()
        graces, drain = [], node._listeners.drain
        monkeypatch.setattr(node._hand_overs, "prepare", lambda partition: False)  # As if it led in ever new terms.
        monkeypatch.setattr(node._listeners, "drain", lambda seconds: graces.append(seconds) or drain(seconds))
    assert graces[0] < 0.021
