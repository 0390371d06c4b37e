"""Drives the official TypeScript client of MCP, which `make tools` installs from npm."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.tools import tool
from tests.waiting import SECONDS_MAX

LINE_BYTES_MAX = 32 * 1024 * 1024


class Thrown(Exception):
    """The client has thrown an error."""


class TypeScriptClient:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._ids = itertools.count()
        self._pending: dict[int, asyncio.Future[dict]] = {}
        self.events: asyncio.Queue[dict] = asyncio.Queue()

    async def read(self) -> None:
        async for line in self._process.stdout:
            message = json.loads(line)
            if "event" in message:
                self.events.put_nowait(message["event"])
            else:
                self._pending.pop(message["id"]).set_result(message)

    async def run(self, command: str, *args: object) -> Any:
        number = next(self._ids)
        response = self._pending[number] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps({"id": number, "command": command, "args": args}).encode() + b"\n")
        message = await asyncio.wait_for(asyncio.shield(response), SECONDS_MAX)
        if "error" in message:
            raise Thrown(message["error"])
        return message["result"]

    async def event(self) -> dict:
        return await asyncio.wait_for(self.events.get(), SECONDS_MAX)

    async def call(self, tool: str, /, **arguments: object) -> dict:
        return await self.run("call", tool, arguments)

    async def finish(self, result: dict, until: str = "completed") -> dict:
        """Follow handles as a model would, until the call has ended or has the status ``until``."""
        async with asyncio.timeout(SECONDS_MAX):
            while (handle := handle_in(result)) and handle["status"] not in (until, "completed"):
                result = await self.call("holdfast_wait", task=handle["task"])
        return result


def handle_in(result: dict) -> dict:
    return result.get("_meta", {}).get("holdfast/handle", {})


@asynccontextmanager
async def typescript_client(**options: object) -> AsyncIterator[TypeScriptClient]:
    """Connect a client that has listed the tools, and so checks results against their schemas."""
    node = tool("node")
    script, pipe = str(Path(__file__).with_name("typescript_client.cjs")), asyncio.subprocess.PIPE
    environment = {**os.environ, "NODE_PATH": tool("mcp-client")}
    process = await asyncio.create_subprocess_exec(
        node, script, json.dumps(options), stdin=pipe, stdout=pipe, env=environment, limit=LINE_BYTES_MAX
    )
    client = TypeScriptClient(process)
    reading = asyncio.create_task(client.read())
    try:
        await client.run("list")
        yield client
    finally:
        process.stdin.close()
        try:
            await asyncio.wait_for(reading, SECONDS_MAX)
        except TimeoutError:
            process.kill()
            raise
        finally:
            await process.wait()
