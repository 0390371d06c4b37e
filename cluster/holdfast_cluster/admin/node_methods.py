"""The declaration of a method that nodes call on each other, in addition to the rpcs of the Admin service.

A `NodeMethod` gives the caller and the implementation the same types and encodings. Nodes of two releases share a
cluster, so the name and the encodings of a released method never change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec
from google.protobuf.message import Message

from holdfast_cluster.admin.leader_requests import SECONDS_MAX, at_leader
from holdfast_cluster.core.routing.router import Router

T = TypeVar("T")
MessageT = TypeVar("MessageT", bound=Message)
RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

Handlers = dict[str, Callable[[bytes], Awaitable[bytes]]]
"""By method name, the function that takes the encoded request and returns the encoded response."""


@dataclass(frozen=True)
class Encoding(Generic[T]):
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


NOTHING = Encoding[None](lambda _: b"", lambda _: None)
BYTES = Encoding[bytes](bytes, bytes)
TEXT = Encoding[str](str.encode, bytes.decode)


def as_json(kind: type[T]) -> Encoding[T]:
    return Encoding(msgspec.json.encode, lambda data: msgspec.json.decode(data, type=kind))


def as_msgpack(kind: type[T]) -> Encoding[T]:
    return Encoding(msgspec.msgpack.encode, lambda data: msgspec.msgpack.decode(data, type=kind))


def as_protobuf(kind: type[MessageT]) -> Encoding[MessageT]:
    return Encoding(lambda message: message.SerializeToString(), kind.FromString)


@dataclass(frozen=True)
class NodeMethod(Generic[RequestT, ResponseT]):
    name: str
    request: Encoding[RequestT]
    response: Encoding[ResponseT]

    def served_by(self, implementation: Callable[[RequestT], Awaitable[ResponseT]]) -> Handlers:
        """Return the method's entry for a node's handlers. The implementation raises AdminError to refuse."""

        async def serve(request: bytes) -> bytes:
            return self.response.encode(await implementation(self.request.decode(request)))

        return {self.name: serve}

    async def at_leader(
        self,
        router: Router,
        partition: int,
        request: RequestT,
        *,
        waits_for_majority: bool = True,
        seconds_max: float = SECONDS_MAX,
    ) -> ResponseT:
        """Run the method on a partition's leader, and on the next one if that is lost. Raises AdminError."""
        encoded = self.request.encode(request)
        response = await at_leader(
            router, partition, self.name, encoded, waits_for_majority=waits_for_majority, seconds_max=seconds_max
        )
        return self.response.decode(response)
