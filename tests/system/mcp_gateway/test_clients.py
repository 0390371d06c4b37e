"""Calls tools with the official MCP client and with FastMCP's, over stdio and HTTP, in both eras of the protocol."""

import asyncio
from base64 import b64decode, b64encode
from contextlib import asynccontextmanager
from uuid import uuid4

import fastmcp
import httpx2
import pytest
from fastmcp.client.transports import StdioTransport
from fastmcp_tasks import call_tool_task
from mcp import Client, MCPError, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from mcp_types import ElicitResult, ToolListChangedNotification

from benchmarks.harness.processes import ROOT
from holdfast import TerminalError
from tests.system.mcp_gateway.gateways import APP, HOLDFAST
from tests.waiting import SECONDS_MAX

pytestmark = pytest.mark.slow
ERAS = ["legacy", "2026-07-28"]
TOOLS = {
    *(f"shop-{name}" for name in ("greet", "double", "add", "reverse", "nothing", "fail")),
    *(f"shop-{name}" for name in ("pay", "settle", "refund", "deliver", "delegate", "wait", "forget")),
    "counter-increase",
    "publish-run",
}


def stdio_options(deployed):
    environment = {"HOLDFAST_ADDRESS": deployed.node.address, "HOLDFAST_TOKEN": deployed.tokens["gateway"]}
    return {"command": HOLDFAST, "args": ["mcp"], "env": environment, "cwd": str(ROOT)}


@asynccontextmanager
async def official(deployed, era, transport="http", **options):
    headers = {"authorization": f"Bearer {deployed.tokens['ada']}"}
    async with httpx2.AsyncClient(headers=headers, timeout=SECONDS_MAX, trust_env=False) as http:
        if transport == "http":
            server = streamable_http_client(deployed.gateway.url, http_client=http)
        else:
            server = StdioServerParameters(**stdio_options(deployed))
        async with Client(server, mode=era, **options) as client:
            yield client


def answering(response):
    async def answer(context, params):
        return response

    return answer


async def test_values_of_every_shape_pass_the_clients_schema_checks(deployed):
    for era in ERAS:
        async with official(deployed, era) as client:
            tools = {tool.name: tool for tool in (await client.list_tools()).tools}
            assert tools.keys() == TOOLS
            assert tools["shop-greet"].description == "Greet a customer."

            async def call(name, **arguments):
                result = await client.call_tool(name, arguments)
                assert not result.is_error, result
                return result

            greeting = await call("shop-greet", input="Åsa")
            assert (greeting.content[0].text, greeting.structured_content) == ("Hello Åsa", {"result": "Hello Åsa"})
            order = await call("shop-double", customer="c", lines=[{"item": "tea"}])
            assert order.structured_content == {"customer": "c", "lines": [{"item": "tea", "count": 2}]}
            assert (await call("shop-add", a=2)).structured_content == {"result": 3}
            assert (await call("shop-nothing")).content == []
            data = await call("shop-reverse", input=b64encode(b"\xff\x00a").decode())
            assert b64decode(data.content[0].resource.blob) == b"a\x00\xff"
            key = f"a/{uuid4()} ?"
            assert (await call("counter-increase", key=key)).structured_content == {"result": 1}
            assert (await call("counter-increase", key=key, input=5)).structured_content == {"result": 6}
            run = await call("publish-run", key=key, input={"key": "inner", "title": "t"})
            assert run.content[0].text == f"{key} inner t"


async def test_failures_and_bad_arguments_are_tool_errors(deployed):
    async with official(deployed, ERAS[1]) as client:
        for name, arguments, expected in [
            ("shop-fail", {}, "not enough money (error 402)"),
            ("shop-add", {"a": "2"}, "a: '2' is not of type 'integer'"),
            ("shop-add", {"a": 2, "c": 3}, "'c' was unexpected"),
            ("shop-reverse", {"input": "?"}, "base64"),
            ("counter-increase", {}, "'key' is a required property"),
            ("counter-increase", {"key": "k" * 100_000}, "the limit is"),
        ]:
            result = await client.call_tool(name, arguments)
            assert result.is_error
            assert expected in result.content[0].text
        for name in ("shop-secret", "shop-opted_out", "shop-not_retained", "counter-reset", "no-such", "shop", "-"):
            with pytest.raises(MCPError, match="there is no tool"):
                await client.call_tool(name, {})


@pytest.mark.parametrize("transport", ["http", "stdio"])
@pytest.mark.parametrize("era", ERAS)
async def test_a_blocking_call_reports_progress_asks_and_can_be_cancelled(deployed, era, transport, tmp_path):
    reports = asyncio.Queue()

    async def on_progress(progress, total, message):
        reports.put_nowait((progress, message))

    async def reported(is_wanted):
        while not is_wanted((report := await asyncio.wait_for(reports.get(), SECONDS_MAX))[1]):
            pass
        return report

    answer = answering(ElicitResult(action="accept", content={"answer": True}))
    async with official(deployed, era, transport, elicitation_callback=answer) as client, deployed.client() as cluster:
        ledger = tmp_path / "ledger"
        result = await client.call_tool("shop-refund", {"input": str(ledger)}, progress_callback=on_progress)
        assert result.content[0].text == "refunded"
        assert ledger.read_text().split() == ["checked", "paid"]
        assert (await reported("checked".__eq__))[0] < (await reported('{"paid":1}'.__eq__))[0]

        call = asyncio.create_task(client.call_tool("shop-wait", {"input": "t"}, progress_callback=on_progress))
        _, invocation_id = await reported(lambda message: message.startswith("inv_"))
        call.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            await cluster.attach(invocation_id, timeout=SECONDS_MAX)


@pytest.mark.parametrize("era", ERAS)
async def test_a_question_without_a_valid_answer_ends_in_a_clear_error(deployed, era, tmp_path):
    for callback, expected in [
        (None, "supports neither elicitation nor the tasks extension"),
        (answering(ElicitResult(action="decline")), "the user declined"),
        (answering(ElicitResult(action="accept", content={"answer": "yes"})), "not of type 'boolean'"),
    ]:
        async with official(deployed, era, elicitation_callback=callback) as client:
            result = await client.call_tool("shop-refund", {"input": str(tmp_path / "ledger")})
        assert result.is_error
        assert "the question 'Refund?' was not answered" in result.content[0].text
        assert expected in result.content[0].text


@pytest.mark.parametrize("transport", ["http", "stdio"])
async def test_fastmcp_drives_a_task(deployed, transport, tmp_path):
    async def approve(message, response_type, params, context):
        assert params.requested_schema["properties"] == {"answer": {"type": "boolean"}}
        return {"answer": True}

    if transport == "http":
        client = fastmcp.Client(deployed.gateway.url, auth=deployed.tokens["ada"], elicitation_handler=approve)
    else:
        options = stdio_options(deployed) | {"keep_alive": False, "log_file": tmp_path / "gateway.log"}
        client = fastmcp.Client(StdioTransport(**options), elicitation_handler=approve)
    async with client:
        assert {tool.name for tool in await client.list_tools()} == TOOLS
        result = await client.call_tool("shop-refund", {"input": str(tmp_path / "ledger")})
        assert result.structured_content == {"result": "refunded"}
        task = await call_tool_task(client, "shop-wait", {"input": "t"})
        assert (await task.status()).status == "working"
        await task.cancel()
        assert (await task.wait(timeout=SECONDS_MAX)).status == "cancelled"


async def test_clients_of_both_eras_learn_of_changed_tools(deployed):
    changed = asyncio.Event()

    async def on_message(message):
        if isinstance(message, ToolListChangedNotification):
            changed.set()

    async def names(client):
        return {tool.name for tool in (await client.list_tools()).tools}

    node = deployed.node
    socket = node.directory / "more.sock"
    async with (
        official(deployed, "legacy", message_handler=on_message) as legacy,
        official(deployed, ERAS[1]) as modern,
        modern.listen(tools_list_changed=True) as events,
    ):
        assert legacy.server_capabilities.tools.list_changed
        app = await asyncio.to_thread(node.app, socket, f"-m {APP}", MORE="1")
        try:
            added = node.json("deployments", "register", f"unix:{socket}")["deployment"]["id"]
            try:
                async with asyncio.timeout(SECONDS_MAX):
                    await changed.wait()
                    await anext(aiter(events))
                assert await names(legacy) == await names(modern) == TOOLS | {"internal-report"}
                node.done("services", "configure", "internal", "private=true")
                assert await names(modern) == TOOLS
                with pytest.raises(MCPError, match="there is no tool"):
                    await modern.call_tool("internal-report", {})
            finally:
                node.done("deployments", "remove", added, "--force", "--yes")
        finally:
            app.kill()
