"""Real nodes in this process count what fails, and announce it once among them, with or without a quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Client, Context, Endpoint, Service, TerminalError
from holdfast_cluster.admin.troubles import watch
from holdfast_cluster.admin.troubles.collection import TROUBLES_OF_NODE
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.coordination.metadata import NodeState
from holdfast_cluster.core.metrics import catalog as metrics
from holdfast_cluster.core.troubles import announcer
from holdfast_cluster.node.node import Node
from holdfast_proto import admin_pb2 as pb
from tests.cluster.ingress.raw_http import ask
from tests.cluster.real_node import run_cli
from tests.cluster.security.certificates import DAY, Authority
from tests.waiting import until
from tests.webhook_receiver import Receiver, receiving

pytestmark = pytest.mark.slow

orders = Service("orders")


@orders.handler
async def place(ctx: Context, code: int) -> None:
    if code:
        raise TerminalError("the provider refuses card 4242", code=code)


@orders.handler
async def wait(ctx: Context) -> None:
    await ctx.sleep(3_600)


@orders.handler(debounce="1h", per="all")
async def index(ctx: Context) -> None:
    return


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    monkeypatch.setattr(watch, "ROUND_SECONDS", 0.2)
    with receiving() as started:
        yield started


def settings(directory: Path, count: int, receiver: Receiver) -> list[dict[str, Any]]:
    first = free_ports(PORTS_PER_NODE * count)
    common = {"node.partitions": 2, "log.segment_size": "1MiB", "alerts.webhook_url": receiver.url}
    if count > 1:
        common["cluster.nodes"] = ",".join(f"n{n}=127.0.0.1:{first + PORTS_PER_NODE * n + 3}" for n in range(count))
    return [
        common
        | {"node.name": f"n{n}", "node.data_dir": f"{directory}/{n}", "listen.port_base": first + PORTS_PER_NODE * n}
        for n in range(count)
    ]


def readings(node: Node, metric: metrics.Metric) -> dict[tuple[str, ...], Any]:
    return {each.labels: each.value for each in node.status.readings() if each.metric is metric}


async def fail_orders(client: Client, count: int, code: int = 500) -> None:
    for number in range(count):
        with suppress(TerminalError):
            await client.call(place, code, idempotency_key=f"{code}-{number}")


async def test_terminal_errors_are_a_trouble_but_cancellations_are_not(
    tmp_path: Path, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(announcer, "END_AFTER_MS", 500)
    node = await Node.start(load(None, {}, settings(tmp_path, 1, receiver)[0]))
    address = f"127.0.0.1:{node.grpc.port}"

    async def status(*command: str) -> Any:
        return await asyncio.to_thread(run_cli, *command, "status", "--json", "--address", address)

    try:
        async with Endpoint([orders]).running("127.0.0.1:0") as port, Client(address) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            for number in range(24):
                await client.send(index)
                waiting = await client.send(wait)
                await ask(node.admin.port, "PATCH", f"/invocations/{waiting.id}/{'kill' if number % 2 else 'cancel'}")
            await until(lambda: sum(node.core.history.totals().values()) == 47)
            assert (await status()).json["troubles"] == []

            await fail_orders(client, 10, code=409)  # A cancellation has the same code.
            shown = await status()
            assert [(each["kind"], each["severity"]) for each in shown.json["troubles"]] == [("mostly_failing", "note")]
            assert (shown.code, (await status("cluster")).code) == (0, 0)

            await fail_orders(client, 10)
            shown = await status()
            [trouble] = shown.json["troubles"]
            assert (trouble["kind"], trouble["subject"], trouble["severity"]) == (
                "mostly_failing",
                "orders/place",
                "error",
            )
            assert (shown.code, (await status("cluster")).code) == (1, 1)
            attempts = readings(node, metrics.HANDLER_ATTEMPTS)
            assert (attempts["orders", "place", "succeeded"], attempts["orders", "place", "terminal_error"]) == (0, 20)
            for probe in ("/health", "/ready", "/ready?for=routing"):
                assert (await ask(node.admin.port, "GET", probe)).status == 200
            await until(lambda: receiver.lines("ERROR mostly_failing"))
            assert readings(node, metrics.TROUBLE_SINCE).keys() == {("mostly_failing", "error", "orders/place")}

            await fail_orders(client, 20, code=0)
            await until(lambda: receiver.lines("RESOLVED mostly_failing"))
            assert ((await status()).code, readings(node, metrics.TROUBLE_SINCE)) == (0, {})
    finally:
        await node.stop()
    assert (len(receiver.messages), "4242" in str(receiver.messages)) == (2, False)


@pytest.mark.slow(20)
async def test_one_node_announces_for_all_and_the_last_one_needs_no_quorum(tmp_path: Path, receiver: Receiver) -> None:
    nodes = list(await asyncio.gather(*[Node.start(load(None, {}, each)) for each in settings(tmp_path, 3, receiver)]))
    last = nodes[-1]
    try:
        async with Endpoint([orders]).running("127.0.0.1:0") as port, Client(f"127.0.0.1:{last.grpc.port}") as client:
            await asyncio.to_thread(
                run_cli, "deployments", "register", f"127.0.0.1:{port}", "--address", f"127.0.0.1:{last.grpc.port}"
            )
            await fail_orders(client, 30)
            await until(lambda: receiver.lines("ERROR mostly_failing"))
            await until(lambda: all(readings(node, metrics.TROUBLE_SINCE) for node in nodes))

            last.base.troubles.add(lambda: [pb.Trouble(kind=pb.Trouble.CERTIFICATE_EXPIRING, reason="soon")])
            await until(lambda: receiver.lines("WARNING certificate_expiring"))
            assert nodes[0].core.others is not None
            of_known_kinds = await nodes[0].core.others.call(last.name, TROUBLES_OF_NODE, bytes([pb.Trouble.DISK_HUNG]))
            assert not of_known_kinds.troubles

            # While the two stop, either may announce for a moment, so all three need the record.
            copies = [node.base.directory / announcer.FILE_NAME for node in nodes]
            await until(lambda: all(copy.exists() and "certificate_expiring" in copy.read_text() for copy in copies))
            await asyncio.gather(nodes.pop(0).stop(), nodes.pop(0).stop())
            await until(lambda: receiver.lines("ERROR no_leader"))
    finally:
        await asyncio.gather(*[node.stop() for node in nodes])
    assert len(receiver.lines(".* (mostly_failing|certificate_expiring)")) == 2, receiver.messages


@pytest.mark.slow(20)
@pytest.mark.parametrize("was_member", [False, True])
@pytest.mark.sampled(2)
async def test_a_node_that_the_members_turn_away_does_not_watch(tmp_path, receiver, monkeypatch, was_member) -> None:
    authority, all_settings = Authority(tmp_path), settings(tmp_path, 3, receiver)
    for each in all_settings:
        files = authority.files(each["node.name"], ends_in=90 * DAY)
        each["security.node_certificate"], each["security.node_key"] = files.certificate, files.key
        each["security.node_ca"] = files.ca
        if not was_member:
            each["cluster.join" if each is all_settings[2] else "cluster.nodes"] = each.pop("cluster.nodes").rpartition(
                ","
            )[0]
    configs = [load(None, {}, each) for each in all_settings]
    nodes = list(await asyncio.gather(*map(Node.start, configs[: 2 + was_member])))
    async with AsyncExitStack() as stack:
        stack.push_async_callback(lambda: asyncio.gather(*[node.stop() for node in nodes]))
        await until(lambda: all(node.metadata.view.founded for node in nodes))
        if was_member:
            await nodes.pop().stop()
            await nodes[0].metadata.set_state("n2", NodeState.REMOVED)
        await until(lambda: all(node.metadata.refusal("n2") for node in nodes))

        stood_by, stand_by = set(), announcer.Announcer.stand_by
        monkeypatch.setattr(announcer.Announcer, "stand_by", lambda self: (stood_by.add(self._file), stand_by(self)))
        starting = asyncio.create_task(Node.start(configs[2]))
        stack.push_async_callback(asyncio.wait, [starting])
        stack.callback(starting.cancel)
        await until(lambda: tmp_path / "2" / announcer.FILE_NAME in stood_by)
