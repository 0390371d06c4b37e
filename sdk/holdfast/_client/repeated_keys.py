"""Lets a request with an idempotency key match an earlier one whose dicts had another order.

A node compares the bodies, but it can't sort ciphertext, and may have kept only a digest. So the client serialises the
value a second time with sorted dicts, as clients of earlier releases always did, and sends the digest of that too.

Nodes of earlier releases ignore the digest. After a 422, the request is therefore sent in the forms that they may have
recorded. The key is in use by then, so that starts nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from holdfast._client.connection import OTHER_BODY, CodedConnection, Connection
from holdfast._values.order import sorting_dicts
from holdfast.ingress_errors import IngressError
from holdfast_proto.values.bodies import digest_of

T = TypeVar("T")


async def in_any_order(
    connection: Connection, body: bytes, serialize: Callable[[], bytes], submit: Callable[[bytes, bytes], Awaitable[T]]
) -> T:
    """Submit a request that has an idempotency key. ``serialize`` has returned ``body``, and ``submit`` takes a body
    and its ``sorted_digest``. Raises IngressError.
    """
    sorted_body = body
    if b"{" in body:
        with sorting_dicts():
            sorted_body = serialize()
    if sorted_body != body:
        digest = digest_of(connection.encoded(sorted_body) if isinstance(connection, CodedConnection) else sorted_body)
        for form in ((body, digest), (sorted_body, b"")):
            try:
                return await submit(*form)
            except IngressError as error:
                if error.code != OTHER_BODY:
                    raise
    return await submit(body, b"")
