"""Runs workers in the test's own process, against real nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

from holdfast import Context, Endpoint, Service, WorkerRefused
from tests.cluster.real_node import RealNode
from tests.waiting import eventually


def labelled(name: str, label: str, every: str = "", **options: Any) -> Service:
    """Return a service whose handlers answer with ``label``, which identifies the worker. With ``every``, it
    has a schedule.
    """
    service = Service(name, **options)

    @service.handler
    async def who(ctx: Context) -> str:
        return label

    @service.handler
    async def wait(ctx: Context) -> list[str]:
        started_on = await ctx.run(lambda: label, name="start")
        await ctx.signal("go", str)
        return [started_on, label]

    if every:
        service.schedule(who, every=every)
    return service


def listed(node: RealNode, version: str) -> list[dict[str, Any]]:
    """Return the connected workers of a version."""
    versions = node.json("workers", "list")["versions"]
    return [worker for each in versions if each["version"] == version for worker in each["workers"]]


async def soon(check: Callable[[], Any], what: str) -> Any:
    """Wait for a blocking ``check`` without stopping the workers of this event loop."""
    return await asyncio.to_thread(eventually, check, what)


async def command(node: RealNode, *arguments: str) -> str:
    return await asyncio.to_thread(node.done, *arguments)


async def call(node: RealNode, target: str, *arguments: str) -> Any:
    return json.loads(await command(node, "call", target, *arguments))


@asynccontextmanager
async def worker(node: RealNode, version: str, *services: Service, **options: Any) -> AsyncIterator[Endpoint]:
    """Run a worker, from the moment at which the cluster lists it and counts its version as served."""
    before = {each["name"] for each in await asyncio.to_thread(listed, node, version)}

    def is_serving() -> bool:
        # A short grace may end between the registration and the first session. Calls then go to another version until
        # the node has noticed the worker.
        return any(
            {connected["name"] for connected in each["workers"]} - before and not each["vacant_since_ms"]
            for each in node.json("workers", "list")["versions"]
            if each["version"] == version
        )

    endpoint = Endpoint(services, version=version, **{"connect": node.address, **options})
    async with endpoint.running():
        await soon(is_serving, f"a worker of {version}")
        yield endpoint


async def refusal(node: RealNode, version: str, *services: Service, **options: Any) -> str:
    """Start a worker that must be refused, and return the reason."""
    endpoint = Endpoint(services, version=version, **{"connect": node.address, **options})
    try:
        async with endpoint.running(), asyncio.timeout(60):
            return str(await endpoint.wait_refused())  # A slow node answers after the start.
    except WorkerRefused as refused:
        return str(refused)


async def check_reads_are_reported(endpoint: Any) -> None:
    """Send pairs of messages that need no answer. Reports that waited for heartbeats would take minutes."""
    for session in [each for each in endpoint._servicer._sessions if each.ready]:  # Others only try a route.
        reports = asyncio.Queue[int]()
        with patch.object(session, "on_messages_read", reports.put_nowait):
            async with asyncio.timeout(30):
                for _ in range(60):
                    session.announce_silence(0)
                    session.announce_silence(0)
                    await reports.get()
