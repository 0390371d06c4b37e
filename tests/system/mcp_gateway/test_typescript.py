"""Calls tools with the official TypeScript client, on which most desktop clients are built.

The gateway's wait is short, so any call may be answered with a handle on a busy machine.
"""

import asyncio
import re
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from holdfast import Client
from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared
from tests.system.mcp_gateway.gateways import HOLDFAST, HttpGateway, RawClient, invocation_of, tagged
from tests.system.mcp_gateway.results_app import VALUES
from tests.system.mcp_gateway.typescript import Thrown, handle_in, typescript_client
from tests.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow


@dataclass
class Gateways:
    node: RealNode
    hasty: HttpGateway
    usual: HttpGateway

    def client(self, transport="http", **options):
        if transport == "http":
            return typescript_client(url=self.hasty.url, **options)
        arguments = ["mcp", "--address", self.node.address, "--wait", "500ms"]
        return typescript_client(stdio={"command": HOLDFAST, "args": arguments}, **options)

    async def end(self, invocation_id):
        async with Client(self.node.address) as cluster:
            await cluster.signal(invocation_id, "end", "shipped")


@pytest.fixture(scope="module")
def gateways():
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:  # short, for a Unix socket
        directory = Path(name)
        node = start_node(directory)
        try:
            app = node.app(directory / "app.sock", "-m tests.system.mcp_gateway.results_app")
            try:
                node.done("deployments", "register", f"unix:{directory / 'app.sock'}")
                with (
                    HttpGateway(directory, node.grpc, "--wait", "500ms", "--max-result", "20KB") as hasty,
                    HttpGateway(directory, node.grpc) as usual,
                ):
                    yield shared(Gateways(node, hasty, usual), node.address)
            finally:
                app.kill()
        finally:
            node.process.kill()


def text_of(result):
    return "\n".join(part["text"] for part in result["content"])


async def test_the_client_accepts_every_name_and_result(gateways):
    async with typescript_client(url=gateways.usual.url) as client:
        tools = {tool["name"]: tool for tool in (await client.run("list"))["tools"]}
        assert all(re.fullmatch("[a-zA-Z0-9_-]{1,64}", name) for name in tools)
        assert tools["shop-greet"]["inputSchema"]["required"] == ["name"]
        assert "annotations" not in tools["shop-greet"]
        named = [name for name in tools if name.startswith("results_v1-")]
        assert len(named) == len(VALUES)
        for name in named:
            assert tools[name]["annotations"] == {"readOnlyHint": True}
            result = await client.call(name)
            assert not result.get("isError"), (name, result)
        assert (await client.call("results.v1-pair"))["structuredContent"] == {"result": [1, "a"]}

        mistyped = await client.call("shop-mistyped")
        assert mistyped["isError"]
        assert re.search("has succeeded.*seven", text_of(mistyped))
        assert "holdfast_read" in text_of(await client.call("shop-repeat", times=500_000))


async def test_a_long_call_gets_a_handle_that_another_gateway_can_wait_for_or_cancel(gateways):
    async with gateways.client("stdio") as first:
        results = [await first.call("shop-wait", tag="long") for _ in range(2)]
    kept, cancelled = (handle_in(result)["task"] for result in results)
    assert results[0]["isError"]
    assert kept in text_of(results[0])
    async with gateways.client() as client:
        pending = await client.call("holdfast_wait", task=kept)
        assert (handle_in(pending)["status"], pending.get("isError", False)) == ("working", False)
        for tool in ("holdfast_wait", "holdfast_cancel", "holdfast_read"):
            assert "no such task" in text_of(await client.call(tool, task=kept + "x"))
        assert "has not ended" in text_of(await client.call("holdfast_read", task=kept))
        await gateways.end(invocation_of(kept))
        assert (await client.finish(pending))["structuredContent"] == {"result": "shipped"}
        assert "Nothing was cancelled" in text_of(await client.call("holdfast_cancel", task=kept))

        ended = await client.finish(await client.call("holdfast_cancel", task=cancelled))
        assert "cancelled (error 409)" in text_of(ended)


async def test_a_call_continues_when_its_client_times_out_and_answers_its_repetition(gateways):
    async with typescript_client(url=gateways.usual.url) as client, Client(gateways.node.address) as cluster:
        call = asyncio.create_task(client.call("shop-wait", tag="impatient"))
        invocation_id = await tagged(cluster, "impatient")
        await client.run("timeOut")
        with pytest.raises(Thrown, match="timed out"):
            await call
        log = gateways.usual.process.log
        await asyncio.to_thread(eventually, lambda: f"{invocation_id} continues" in log.read_text(), "a warning")
        await gateways.end(invocation_id)
        assert await cluster.attach(invocation_id, timeout=SECONDS_MAX) == "shipped"
        assert (await client.call("shop-wait", tag="impatient"))["structuredContent"] == {"result": "shipped"}


async def test_a_call_continues_when_its_connection_closes_during_its_first_step(gateways, tmp_path):
    ledger, log = tmp_path / "ledger", gateways.usual.process.log
    warnings = log.read_text().count("continues")
    raw = RawClient(gateways.usual.url, has_tasks=False)
    call = asyncio.create_task(raw.post("tools/call", name="shop-transfer", arguments={"ledger": str(ledger)}))
    await asyncio.to_thread(eventually, ledger.exists, "the debit")
    call.cancel()
    await asyncio.to_thread(eventually, lambda: log.read_text().count("continues") > warnings, "a warning")
    (tmp_path / "ledger.go").touch()
    await asyncio.to_thread(eventually, lambda: ledger.read_text().split() == ["debit", "credit"], "the credit")


async def test_a_client_without_forms_answers_with_a_tool(gateways, tmp_path):
    async with gateways.client() as client:

        async def asked(ledger):
            result = await client.finish(await client.call("shop-refund", ledger=str(ledger)), "input_required")
            assert "Refund?" in text_of(result)
            return {"task": handle_in(result)["task"], "question": handle_in(result)["questions"][0]["id"]}

        approved, declined = await asked(tmp_path / "a"), await asked(tmp_path / "b")
        for wrong, message in [
            ({"answer": "yes"}, "not of type 'boolean'"),
            ({}, "pass either"),
            ({"answer": True, "decline": True}, "pass either"),
            ({"answer": True, "question": declined["question"]}, "not open"),
        ]:
            assert message in text_of(await client.call("holdfast_answer", **approved | wrong))
        assert (
            text_of(await client.finish(await client.call("holdfast_answer", **approved, answer="true"))) == "refunded"
        )
        assert "declined" in text_of(
            await client.finish(await client.call("holdfast_answer", **declined, decline=True))
        )
    assert [(tmp_path / name).read_text().split() for name in "ab"] == [["checked", "paid"], ["checked"]]


@pytest.mark.parametrize("transport", ["http", "stdio"])
async def test_a_form_stays_open_across_requests_and_only_the_user_answers_it(gateways, transport, tmp_path):
    async with gateways.client(transport, hasForms=True) as client:
        result = await client.call("shop-refund", ledger=str(tmp_path / "ledger"))
        task = handle_in(result)["task"]
        async with asyncio.timeout(SECONDS_MAX):
            while client.events.empty():
                await client.call("holdfast_wait", task=task)
        assert (await client.event())["message"] == "Refund?"
        assert "in a form" in text_of(await client.call("holdfast_answer", task=task, question="q", answer=True))
        result = await client.call("holdfast_wait", task=task)
        await client.run("fill", {"answer": True})
        assert text_of(await client.finish(result)) == "refunded"
        assert client.events.empty()


async def test_a_large_result_is_read_in_parts(gateways):
    async with gateways.client() as client:
        result = await client.finish(await client.call("shop-repeat", times=2_000))
        assert result["isError"]
        assert "has succeeded" in text_of(result)
        task, offset, text = handle_in(result)["task"], 0, ""
        while offset is not None:
            part = await client.call("holdfast_read", task=task, offset=offset)
            text, offset = text + part["content"][0]["text"], handle_in(part).get("nextOffset")
        assert text == 'é"0123456' * 2_000
        assert (await client.call("holdfast_read", task=task, offset=len(text) + 1))["isError"]


async def test_the_tasks_of_revision_2025_11_25(gateways, tmp_path):
    async with gateways.client(hasForms=True) as client:
        streaming = asyncio.create_task(client.run("stream", "shop-refund", {"ledger": str(tmp_path / "ledger")}))
        related = {"io.modelcontextprotocol/related-task": {"taskId": (await client.event())["taskId"]}}
        assert (await client.event())["_meta"] == related
        await client.run("fill", {"answer": True})
        result = await streaming
        assert (result["structuredContent"], result["_meta"]) == ({"result": "refunded"}, related)

        with pytest.raises(Thrown, match="failed"):
            await client.run("stream", "shop-fail", {})
        failed = (await client.event())["taskId"]
        assert (await client.run("getTask", failed))["statusMessage"] == "not enough money"
        assert text_of(await client.run("taskResult", failed)) == "not enough money (error 402)"
        with pytest.raises(Thrown, match="already ended"):
            await client.run("cancelTask", failed)
        with pytest.raises(Thrown, match="no such task"):
            await client.run("taskResult", failed + "x")
        with pytest.raises(Thrown, match="invalid arguments"):
            await client.run("stream", "shop-add", {})

        streaming = asyncio.create_task(client.run("stream", "shop-wait", {"tag": "task"}))
        task = (await client.event())["taskId"]
        with pytest.raises(Thrown, match="timed out"):
            await client.run("taskResult", task, {"timeout": 1_000})
        assert (await client.run("getTask", task))["status"] == "working"
        await client.run("cancelTask", task)
        with pytest.raises(Thrown, match="was cancelled"):
            await streaming
