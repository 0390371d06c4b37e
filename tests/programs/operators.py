"""The actions of operators and clients that a program needs but a handler cannot perform itself."""

from __future__ import annotations

import os
from typing import Any, Protocol

import grpc

from holdfast import Client, ItemStream, Rewind
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.any_release import framing

ASK_SECONDS = 10.0
KILLED_BEFORE = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.FAILED_PRECONDITION)
"""The statuses that a retried kill gets when the response to its first try was lost."""


class Operator(Protocol):
    async def kill(self, id: str) -> None: ...

    async def restart(self, id: str, share: float) -> str:
        """Restart an invocation from ``share`` of its journal, and return the new invocation's id."""
        ...

    async def signal(self, id: str, name: str, value: int, idempotency_key: str) -> None: ...

    async def read(self, id: str) -> list[Any]:
        """Return all of the invocation's items that were not rewound."""
        ...


async def read_all(stream: ItemStream[Any], items: list[Any] | None = None) -> list[Any]:
    """Collect the valid items, in ``items`` if the caller wants them even when the invocation fails."""
    items = [] if items is None else items
    async for item in stream:
        if isinstance(item, Rewind):
            assert item.keep < len(items), "a rewind removes at least one item"
            del items[item.keep :]
        else:
            items.append(item)
    return items


class RemoteOperator:
    def __init__(self, address: str) -> None:
        self._admin = admin_pb2_grpc.AdminStub(grpc.aio.insecure_channel(address))
        self._client = Client(address)

    async def kill(self, id: str) -> None:
        try:
            await self._admin.KillInvocation(admin_pb2.InvocationRequest(id=id), timeout=ASK_SECONDS)
        except grpc.aio.AioRpcError as error:
            if error.code() not in KILLED_BEFORE:
                raise

    async def restart(self, id: str, share: float) -> str:
        detail = await self._admin.GetInvocation(admin_pb2.GetInvocationRequest(id=id), timeout=ASK_SECONDS)
        output = next(entry.index for entry in detail.journal if entry.type == framing.MessageType.OUTPUT)
        request = admin_pb2.RestartInvocationRequest(id=id, keep_through=int(share * output))
        restarted = await self._admin.RestartInvocation(request, timeout=ASK_SECONDS)
        return restarted.invocation_id

    async def signal(self, id: str, name: str, value: int, idempotency_key: str) -> None:
        await self._client.signal(id, name, value, idempotency_key=idempotency_key)

    async def read(self, id: str) -> list[Any]:
        return await read_all(self._client.invocation(id).stream())


def operator() -> Operator:
    return RemoteOperator(os.environ["ADMIN"])
