"""Tests the tasks extension on the wire: a task's states, its owner, and the checks of the HTTP transport."""

import asyncio
import json
import ssl
from datetime import datetime
from uuid import uuid4

import httpx
import pytest
import trustme

from benchmarks.harness.processes import ROOT
from holdfast.codec import MARK, decode
from holdfast_cluster.programs.mcp.http import BODY_BYTES_MAX
from holdfast_proto.features.questions import OPEN_ATTRIBUTE
from tests.system.mcp_gateway.app import codec
from tests.system.mcp_gateway.gateways import APP, HOLDFAST, HttpGateway, RawClient, invocation_of, tagged
from tests.waiting import SECONDS_MAX

pytestmark = pytest.mark.slow
INVALID_PARAMS, HEADER_MISMATCH, MISSING_CAPABILITY = -32602, -32020, -32021
HOUR_MS = 3_600_000


def accept(question_id, **content):
    return {question_id: {"action": "accept", "content": content}}


async def test_a_task_is_asked_answered_and_retained(deployed):
    ada = deployed.raw()
    created = await ada.result("tools/call", name="shop-deliver", arguments={"tag": "t"})
    assert (created["status"], created["ttlMs"]) == ("working", None)
    task_id = created["taskId"]
    asking = await ada.reached(task_id, "input_required")
    assert asking["ttlMs"] is None
    ((question_id, request),) = asking["inputRequests"].items()
    assert (request["method"], request["params"]["message"]) == ("elicitation/create", "How?")

    error = await ada.error("tasks/update", taskId=task_id, inputResponses=accept(question_id, speed="warp"))
    assert error["code"] == INVALID_PARAMS
    assert "speed" in error["message"]
    await ada.result("tasks/update", taskId=task_id, inputResponses=accept("unknown", speed="slow"))
    assert (await ada.get(task_id))["inputRequests"] == asking["inputRequests"]

    responses = accept(question_id, speed="fast", extras='[{"item": "bag"}]')
    await ada.result("tasks/update", taskId=task_id, inputResponses=responses)
    assert (await ada.get(task_id))["status"] == "working"
    await ada.result("tasks/update", taskId=task_id, inputResponses=accept(question_id, speed="slow"))
    async with deployed.client() as cluster:
        await cluster.signal(invocation_of(task_id), "end", "done")
    ended = await ada.reached(task_id, "completed")
    expected = "Delivery(speed='fast', floor=None, extras=[Line(item='bag', count=1)]) done"
    assert ended["result"]["structuredContent"] == {"result": expected}
    duration = datetime.fromisoformat(ended["lastUpdatedAt"]) - datetime.fromisoformat(ended["createdAt"])
    assert ended["ttlMs"] == 2 * HOUR_MS + round(duration.total_seconds() * 1000)
    await ada.result("tasks/cancel", taskId=task_id)
    assert (await ada.get(task_id))["status"] == "completed"


@pytest.mark.discards_work
async def test_a_question_disappears_when_it_times_out_or_is_abandoned_at_a_checkpoint(deployed):
    ada, tag = deployed.raw(), uuid4().hex
    async with deployed.client() as cluster:
        task_id = await ada.start("shop-deliver", tag=tag, seconds=0.2)
        await tagged(cluster, tag)
        await cluster.signal(invocation_of(task_id), "end", "late")
        assert (await ada.reached(task_id, "completed"))["result"]["content"][0]["text"] == "408 late"

        task_id = await ada.start("shop-forget", input=True)
        await ada.reached(task_id, "input_required")
        await cluster.signal(invocation_of(task_id), "go", "")
        await tagged(cluster, invocation_of(task_id))
        assert (await ada.get(task_id))["status"] == "working"


async def test_a_task_does_not_show_the_question_of_a_callee(deployed):
    ada, tag = deployed.raw(), uuid4().hex
    task_id = await ada.start("shop-delegate", tag=tag)
    async with deployed.client() as cluster, asyncio.timeout(SECONDS_MAX):
        callee = await tagged(cluster, tag)
        while OPEN_ATTRIBUTE not in (await cluster.status(callee)).attributes:  # noqa: ASYNC110 - polled
            await asyncio.sleep(0.02)
        task = await ada.get(task_id)
        assert (task["status"], task.get("inputRequests")) == ("working", None)
        await cluster.kill(invocation_of(task_id))


async def test_a_failure_is_a_completed_task_with_a_tool_error(deployed):
    ada = deployed.raw()
    result = (await ada.reached(await ada.start("shop-fail"), "completed"))["result"]
    assert (result["isError"], result["content"][0]["text"]) == (True, "not enough money (error 402)")


@pytest.mark.discards_work
async def test_a_task_id_reaches_only_its_own_invocation_for_its_own_caller(deployed):
    ada, bob = deployed.raw("ada"), deployed.raw("bob")
    task_id, bobs = await ada.start("shop-deliver", tag="t"), await bob.start("shop-deliver", tag="t")
    (question_id,) = (await ada.reached(task_id, "input_required"))["inputRequests"]
    secret = task_id.partition(".")[2]
    ended = await ada.start("shop-greet", input="Ada")
    await ada.reached(ended, "completed")
    restarted = json.dumps(deployed.node.json("invocations", "restart", invocation_of(ended)))
    (copy,) = {word for word in restarted.split('"') if word.startswith("inv_")} - {invocation_of(ended)}
    async with deployed.client() as cluster:
        other = await cluster.send_by_name("shop", "opted_out")
        errors = []
        for caller, wanted in [
            (bob, task_id),
            (ada, invocation_of(task_id)),
            (ada, f"{invocation_of(bobs)}.{secret}"),
            (ada, f"{other.id}.{secret}"),
            (ada, other.id),
            (ada, f"{copy}.{ended.partition('.')[2]}"),
            (ada, "nonsense"),
        ]:
            errors.append(await caller.error("tasks/get", taskId=wanted))
            errors.append(await caller.error("tasks/cancel", taskId=wanted))
            responses = accept(question_id, speed="fast")
            errors.append(await caller.error("tasks/update", taskId=wanted, inputResponses=responses))
            errors.append(await caller.error("tools/call", name="shop-deliver", requestState=f"{wanted}:0"))
        assert errors[0]["code"] == INVALID_PARAMS
        assert all(error == errors[0] for error in errors)
        await bob.result("tasks/update", taskId=bobs, inputResponses=accept(question_id, speed="fast"))
        assert (await ada.get(task_id))["status"] == "input_required"
        await cluster.signal(other.id, "end", "untouched")
        assert await other.result() == "untouched"


async def test_a_used_workflow_key_does_not_reveal_the_earlier_run(deployed):
    arguments = {"key": uuid4().hex, "input": {"key": "k", "title": "private"}}
    ada = deployed.raw()
    ended = await ada.reached(await ada.start("publish-run", **arguments), "completed")
    assert 3 * HOUR_MS <= ended["ttlMs"] < 4 * HOUR_MS
    result = await deployed.raw("bob").result("tools/call", name="publish-run", arguments=arguments)
    assert result["isError"]
    assert "has already run" in result["content"][0]["text"]


async def test_a_token_that_is_limited_to_services_gets_only_their_tools(deployed):
    limited = deployed.raw("counting")
    assert [tool["name"] for tool in (await limited.result("tools/list"))["tools"]] == ["counter-increase"]
    assert "there is no tool" in (await limited.error("tools/call", name="shop-nothing"))["message"]
    await limited.reached(await limited.start("counter-increase", key=uuid4().hex), "completed")


async def test_the_http_transport_refuses_bad_requests(deployed):
    ada, url = deployed.raw(), deployed.gateway.url
    anonymous = await RawClient(url).post("tools/list")
    assert (anonymous.status_code, anonymous.headers["www-authenticate"]) == (401, "Bearer")
    assert (await RawClient(url, deployed.tokens["ada"] + "x").post("tools/list")).status_code == 401
    assert (await deployed.raw("viewer").post("tools/list")).status_code == 403
    assert (await ada.post("tools/list", {"host": "other.example"})).status_code == 421
    assert (await ada.post("tools/list", {"origin": "https://other.example"})).status_code == 403
    assert (await ada.post("tools/list", {"origin": "https://chat.example"})).status_code == 200
    assert (await ada.post("tools/list", {"mcp-protocol-version": "1999-01-01"})).status_code == 400
    assert (
        await ada.post("tools/call", name="shop-greet", arguments={"input": "x" * BODY_BYTES_MAX})
    ).status_code == 413
    task_id = await ada.start("shop-nothing")
    for header in ("mcp-name", "mcp-method"):
        response = await ada.post("tasks/get", {header: "other"}, taskId=task_id)
        assert (response.status_code, response.json()["error"]["code"]) == (400, HEADER_MISMATCH)
    without_tasks = RawClient(url, deployed.tokens["ada"], has_tasks=False)
    assert (await without_tasks.error("tasks/get", taskId=task_id))["code"] == MISSING_CAPABILITY


async def test_a_session_belongs_to_the_token_that_opened_it(deployed):
    def headers(name):
        return {"authorization": f"Bearer {deployed.tokens[name]}", "accept": "application/json, text/event-stream"}

    params = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
    async with httpx.AsyncClient(timeout=SECONDS_MAX, trust_env=False) as http:
        opening = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": params}
        opened = await http.post(deployed.gateway.url, json=opening, headers=headers("ada"))
        session = {"mcp-session-id": opened.headers["mcp-session-id"]}
        for name, status in (("bob", 404), ("ada", 200)):
            ping = {"jsonrpc": "2.0", "id": 2, "method": "ping"}
            assert (
                await http.post(deployed.gateway.url, json=ping, headers=headers(name) | session)
            ).status_code == status


async def test_a_caller_gets_no_tool_that_the_gateways_own_token_lacks(deployed, tmp_path):
    (tmp_path / "own.token").write_text(deployed.tokens["counting-gateway"])
    options = "--tokens", str(deployed.node.directory / "tokens.toml"), "--token-file", str(tmp_path / "own.token")
    with HttpGateway(tmp_path, deployed.node.grpc, *options) as gateway:
        ada = RawClient(gateway.url, deployed.tokens["ada"])
        assert [tool["name"] for tool in (await ada.result("tools/list"))["tools"]] == ["counter-increase"]
        assert "there is no tool" in (await ada.error("tools/call", name="shop-nothing"))["message"]


async def test_a_second_gateway_with_tls_and_a_codec(deployed, tmp_path):
    directory, authority = deployed.node.directory, trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "both.pem")
    options = ["--tokens", str(directory / "tokens.toml"), "--token-file", str(directory / "gateway.token")]
    options += ["--certificate", str(tmp_path / "both.pem"), "--key", str(tmp_path / "both.pem")]
    with HttpGateway(tmp_path, deployed.node.grpc, *options, "--codec", f"{APP}:codec") as gateway:
        ada = RawClient(gateway.url.replace("http", "https"), deployed.tokens["ada"])
        elsewhere = await deployed.raw().start("shop-greet", input="Ada")
        assert (await ada.reached(elsewhere, "completed"))["result"]["content"][0]["text"] == "Hello Ada"

        task_id = await ada.start("shop-refund", input=str(tmp_path / "ledger"))
        (question_id,) = (await ada.reached(task_id, "input_required"))["inputRequests"]
        await ada.result("tasks/update", taskId=task_id, inputResponses=accept(question_id, answer=True))
        assert (await ada.reached(task_id, "completed"))["result"]["content"][0]["text"] == "refunded"
        async with deployed.client(codec=None) as cluster:
            stored = cluster.invocation(invocation_of(task_id), bytes)
            assert all(
                value.startswith(MARK) for value in [await stored.result(), *[i async for i in stored.stream(bytes)]]
            )
        assert "without --codec" in (await deployed.raw().error("tasks/get", taskId=task_id))["message"]

        renewed = trustme.CA()
        renewed.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "new.pem")
        (tmp_path / "new.pem").replace(tmp_path / "both.pem")
        trusted = ssl.create_default_context(cadata=renewed.cert_pem.bytes().decode())
        async with httpx.AsyncClient(verify=trusted, timeout=SECONDS_MAX, trust_env=False) as http:
            assert (await http.get(ada.url.replace("/mcp", "/health"))).status_code == 200


async def test_stdout_carries_only_the_protocol_and_the_end_of_stdin_cancels_nothing(deployed, tmp_path):
    (tmp_path / "noisy.py").write_text(
        f"from {APP} import Compressed\nprint('imported')\n"
        "class Noisy(Compressed):\n    def encode(self, data):\n        print('encoding')\n"
        "        return super().encode(data)\ncodec = Noisy()\n"
    )
    process = await asyncio.create_subprocess_exec(
        *(HOLDFAST, "mcp", "--address", deployed.node.address, "--codec", "noisy:codec", "--log-level", "debug"),
        *("--token-file", str(deployed.node.directory / "gateway.token")),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL,
        cwd=tmp_path, env={"PYTHONPATH": str(ROOT)},
    )  # fmt: skip
    try:
        meta = {"io.modelcontextprotocol/protocolVersion": "2026-07-28", "progressToken": 1}
        meta["io.modelcontextprotocol/clientCapabilities"] = {}
        params = {"name": "shop-wait", "arguments": {"input": "t"}, "_meta": meta}
        request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
        process.stdin.write(json.dumps(request).encode() + b"\n")
        while not (invocation_id := json.loads(await process.stdout.readline())["params"]["message"]).startswith(
            "inv_"
        ):
            pass
        process.stdin.close()
        assert all(json.loads(line)["jsonrpc"] == "2.0" for line in (await process.stdout.read()).splitlines())
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    async with deployed.client() as cluster:
        await cluster.signal(invocation_id, "end", "continued")
    async with deployed.client(codec=None) as cluster:
        assert decode(codec, await cluster.attach(invocation_id, bytes)) == b'"continued"'
