"""Starts ``holdfast mcp`` as a process, and sends it the requests of the tasks extension without a client library."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path

import httpx

from benchmarks.harness.processes import Process, free_ports
from holdfast import Client
from tests.waiting import SECONDS_MAX, eventually

HOLDFAST = str(Path(sys.executable).with_name("holdfast"))
APP = "tests.system.mcp_gateway.app"
TASKS = "io.modelcontextprotocol/tasks"
VERSION = "2026-07-28"


class HttpGateway:
    def __init__(self, directory: Path, node_port: int, *options: str, sign_on: Path | None = None) -> None:
        self.port = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}/mcp"
        command = [HOLDFAST, "mcp", "--http", str(self.port), "--address", f"127.0.0.1:{node_port}", *options]
        command += [] if sign_on is None else ["--sign-on", str(sign_on), "--url", self.url]
        self.process = Process("gateway", command, directory / f"gateway-{self.port}.log")

    def __enter__(self) -> HttpGateway:
        try:
            self.start()
        except BaseException:
            self.process.kill()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        log = self.process.log.read_text()
        assert "Traceback" not in log, log

    def start(self) -> None:
        def starts() -> int:
            return self.process.log.read_text().count("serving MCP") if self.process.log.exists() else 0

        before = starts()
        self.process.start()
        eventually(lambda: starts() > before, "the gateway listens", process=self.process)


@dataclass
class RawClient:
    """Sends single requests of revision 2026-07-28, so that a test sees the JSON as it is on the wire."""

    url: str
    token: str | None = None
    has_tasks: bool = True

    async def post(self, method: str, headers: dict[str, str] | None = None, **params: object) -> httpx.Response:
        meta = {
            "io.modelcontextprotocol/protocolVersion": VERSION,
            "io.modelcontextprotocol/clientCapabilities": {"extensions": {TASKS: {}} if self.has_tasks else {}},
        }
        sent = {"accept": "application/json, text/event-stream", "mcp-protocol-version": VERSION, "mcp-method": method}
        if name := params.get("name", params.get("taskId")):
            sent["mcp-name"] = str(name)
        if self.token is not None:
            sent["authorization"] = f"Bearer {self.token}"
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": {**params, "_meta": meta}}
        async with httpx.AsyncClient(timeout=SECONDS_MAX, verify=False, trust_env=False) as client:
            return await client.post(self.url, json=body, headers=sent | (headers or {}))

    async def result(self, method: str, **params: object) -> dict:
        response = (await self.post(method, **params)).json()
        assert "result" in response, response
        return response["result"]

    async def error(self, method: str, **params: object) -> dict:
        response = (await self.post(method, **params)).json()
        assert "error" in response, response
        return response["error"]

    async def start(self, tool: str, /, **arguments: object) -> str:
        task = await self.result("tools/call", name=tool, arguments=arguments)
        assert task["resultType"] == "task", task
        return task["taskId"]

    async def get(self, task_id: str) -> dict:
        return await self.result("tasks/get", taskId=task_id)

    async def reached(self, task_id: str, status: str) -> dict:
        async with asyncio.timeout(SECONDS_MAX):
            while (task := await self.get(task_id))["status"] != status:  # noqa: ASYNC110 - tasks are polled
                await asyncio.sleep(0.05)
        return task


def invocation_of(task_id: str) -> str:
    return task_id.partition(".")[0]


async def tagged(cluster: Client, tag: str) -> str:
    """Wait until a handler has set the attribute ``tag``, and return its invocation's id."""
    async with asyncio.timeout(SECONDS_MAX):
        while not (found := await cluster.find(tag=tag)):  # noqa: ASYNC110 - attributes are polled
            await asyncio.sleep(0.05)
    return found[0].id
