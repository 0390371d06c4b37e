"""The gateway's connection to a node: the SDK's ingress connection, plus the admin requests that the gateway needs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, TypeVar

from holdfast import codec as codecs
from holdfast._calls.error_texts import make_readable, readable
from holdfast._client.credentials import Credentials, in_namespace, named_namespace
from holdfast._client.ingress import NOT_FOUND, RETRY_SECONDS_MAX, IngressConnection
from holdfast.codec import Codec, CodecFailed
from holdfast.ingress_errors import IngressError, Unavailable
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as ingress
from holdfast_proto.names.namespaces import FOUND_IN_HEADER, display_name

T = TypeVar("T")

REQUEST_SECONDS_MAX = RETRY_SECONDS_MAX + 5
"""The deadline of a request, including the retries with which the connection waits for a node that restarts."""


class NodeClient(IngressConnection):
    """All methods raise IngressError if the node refuses, and Unavailable if it does not respond in time."""

    def __init__(self, address: str, credentials: Credentials, codec: Codec | None) -> None:
        super().__init__(address, credentials)
        self.codec = codec

    @property
    def named_namespace(self) -> str | None:
        """The namespace that requests name, or None if the gateway's token decides."""
        return named_namespace(self._credentials)

    def in_namespace(self, namespace: str) -> NodeClient:
        """Return another connection, whose requests name this namespace."""
        return NodeClient(self.address, in_namespace(self._credentials, display_name(namespace)), self.codec)

    async def services(self) -> list[admin.Service]:
        try:
            response: admin.ListServicesResponse = await self._read("ListServices", admin.ListServicesRequest())
        except IngressError as error:
            if error.code != NOT_FOUND:
                raise
            return []  # The gateway may start before its namespace's first deployment.
        return list(response.services)

    async def service(self, name: str) -> admin.Service:
        service: admin.Service = await self._read("GetService", admin.GetServiceRequest(name=name))
        return service

    async def invocation(self, request: admin.GetInvocationRequest) -> admin.InvocationDetail:
        """Return an invocation of the gateway's namespace, although the node finds those of others too."""

        async def ask(message: admin.GetInvocationRequest, **options: Any) -> admin.InvocationDetail:
            call = self._admin.GetInvocation(message, **options)
            detail = await call
            if FOUND_IN_HEADER in dict(iter(await call.trailing_metadata())):
                raise IngressError(f"there is no invocation {message.id}", NOT_FOUND)
            return detail

        found: admin.InvocationDetail = await self._unary(lambda _: ask, request, safe_to_repeat=True)
        return found

    async def stream_page(self, invocation_id: str, offset: int) -> admin.StreamPage:
        page: admin.StreamPage = await self._read("GetStream", admin.GetStreamRequest(id=invocation_id, offset=offset))
        return page

    def encode(self, value: bytes) -> bytes:
        """Encode a payload with the codec, if there is one. Raises CodecFailed."""
        return value if self.codec is None else codecs.encode(self.codec, value)

    def decode(self, value: bytes) -> bytes:
        """Decode a payload if it is encoded. Raises CodecFailed."""
        if self.codec is not None:
            return codecs.decode(self.codec, value)
        if value.startswith(codecs.MARK):
            raise CodecFailed("the data is encoded, but this gateway was started without --codec")
        return value

    def readable(self, message: str) -> str:
        """Decode an error's message if it is encoded."""
        return message if self.codec is None else readable(self.codec, message)

    async def _read(self, method: str, request: Any) -> Any:
        response = await self._administer(method, request, safe_to_repeat=True)
        if self.codec is not None:
            make_readable(self.codec, response)
        return response

    async def send(self, request: ingress.SendRequest) -> ingress.SendResponse:
        return await self._in_time(super().send(request))

    async def _unary(self, *args: Any, may_wait: bool = False, **options: Any) -> Any:
        asking = super()._unary(*args, may_wait=may_wait, **options)
        return await (asking if may_wait else self._in_time(asking))

    async def _in_time(self, request: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(REQUEST_SECONDS_MAX):
                return await request
        except TimeoutError:
            raise Unavailable(f"{self.address} has not served a request within {REQUEST_SECONDS_MAX:g} s") from None
