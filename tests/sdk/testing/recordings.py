"""Records a handler's journal on an engine, for tests that replay it offline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from holdfast import Codec, Context, Service
from holdfast.testing import Engine
from holdfast_cluster.admin.invocations.view import invocation_detail
from holdfast_partition_processor.model import tables as t
from holdfast_proto import admin_pb2

Code = Callable[[Context], Coroutine[Any, Any, str]]
ran: list[str] = []
"""Steps may note their runs here. `recording` empties it, so that it shows what a replay has run."""


def app(code: Code) -> Service:
    service = Service("app")
    service.handler(name="code")(code)
    return service


def recording(code: Code, ends: bool = True, codec: Codec | None = None) -> admin_pb2.InvocationDetail:
    """Run ``code`` and return its recording, as the admin API would."""

    async def record() -> admin_pb2.InvocationDetail:
        async with Engine([app(code)], codec=codec) as engine:
            run = await engine.send_by_name("app", "code")
            await (run.result() if ends else engine.settle())
            storage = engine._driver.node.storage
            [(_, row)] = storage.scan(t.INVOCATIONS, b"")
            return invocation_detail(storage, 0, row, admin_pb2.GetInvocationRequest(whole=True))

    detail = asyncio.run(record())
    ran.clear()
    return detail
