"""Kills the gateway, the app and the node during tool calls, and counts what the handler has done."""

import asyncio

import fastmcp
import pytest
from fastmcp_tasks import call_tool_task
from mcp import Client
from mcp_types import ElicitResult

import holdfast
from holdfast.codec import PLAINTEXT
from tests.system.harness.site import Site
from tests.system.mcp_gateway.gateways import APP, HttpGateway, RawClient, invocation_of, tagged
from tests.waiting import SECONDS_MAX

pytestmark = pytest.mark.slow(20)


async def test_tasks_survive_the_loss_of_gateway_app_and_node(running: Site, tmp_path):
    app, ledger = running.start_endpoint(APP), tmp_path / "ledger"
    with HttpGateway(tmp_path, running.port + 1) as gateway:
        raw = RawClient(gateway.url)

        async def approve(message, response_type, params, context):
            return {"answer": True}

        async with fastmcp.Client(gateway.url, elicitation_handler=approve) as client:
            task = await call_tool_task(client, "shop-refund", {"input": str(ledger)})
            before = await task.wait(state="input_required", timeout=SECONDS_MAX)
            answered = await raw.start("shop-deliver", tag="answered")
            (question_id,) = (await raw.reached(answered, "input_required"))["inputRequests"]
            expiring = await raw.start("shop-deliver", tag="expiring", seconds=2)
            async with holdfast.Client(f"127.0.0.1:{running.port + 1}", codec=PLAINTEXT) as cluster:
                await tagged(cluster, "expiring")

            for process in (gateway.process, app, running.node):
                process.kill()
            running.node.start()
            await asyncio.to_thread(gateway.start)
            await asyncio.to_thread(running.wait_until_healthy)

            # The app is still down, so each state follows from what the node has stored.
            after = await task.status()
            assert (after.status, after.input_requests) == ("input_required", before.input_requests)
            large = {"speed": "slow", "extras": f'[{{"item": "{"x" * 100_000}"}}]'}
            responses = {question_id: {"action": "accept", "content": large}}
            await raw.result("tasks/update", taskId=answered, inputResponses=responses)
            assert (await raw.get(answered))["status"] == "working"
            await raw.reached(expiring, "working")

            app.start()
            assert (await task.result()).structured_content == {"result": "refunded"}
        assert ledger.read_text().split() == ["checked", "paid"]
        async with holdfast.Client(f"127.0.0.1:{running.port + 1}", codec=PLAINTEXT) as cluster:
            await cluster.signal(invocation_of(answered), "end", "done")
        assert "speed='slow'" in (await raw.reached(answered, "completed"))["result"]["content"][0]["text"]


@pytest.mark.long
async def test_a_blocking_call_survives_a_restart_of_the_node_and_runs_once(running: Site, tmp_path):
    running.start_endpoint(APP)
    ledger, questions, reports = tmp_path / "ledger", [], []

    async def answer_after_a_kill(context, params):
        questions.append(params.message)
        running.node.kill()
        running.node.start()
        return ElicitResult(action="accept", content={"answer": True})

    async def on_progress(progress, total, message):
        reports.append(message)

    with HttpGateway(tmp_path, running.port + 1) as gateway:
        async with Client(gateway.url, mode="legacy", elicitation_callback=answer_after_a_kill) as client:
            result = await client.call_tool("shop-refund", {"input": str(ledger)}, progress_callback=on_progress)
        assert result.content[0].text == "refunded"
        assert (questions, reports.count("checked")) == (["Refund?"], 1)
        assert ledger.read_text().split() == ["checked", "paid"]

        # A gateway that is stopped leaves the invocations of its open calls running.
        waiting = RawClient(gateway.url, has_tasks=False).post("tools/call", name="shop-wait", arguments={"input": "t"})
        call = asyncio.create_task(waiting)
        async with holdfast.Client(f"127.0.0.1:{running.port + 1}", codec=PLAINTEXT) as cluster:
            invocation_id = await tagged(cluster, "t")
            async with Client(gateway.url, mode="legacy"):  # Its event stream must not hold up the gateway.
                await asyncio.to_thread(gateway.process.stop)
            assert f"the call continues as {invocation_id}" in (await call).text
            await cluster.signal(invocation_id, "end", "continued")
            assert await cluster.attach(invocation_id) == "continued"
