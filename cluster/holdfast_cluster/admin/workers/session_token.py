"""The token of a worker's open session, which the worker replaces before it expires or is revoked."""

from __future__ import annotations

from collections.abc import Callable

from google.protobuf.message import DecodeError

from holdfast_cluster.core.security.tokens import Tokens
from holdfast_proto import endpoint_pb2 as ep

OFFER_BYTES_MAX = 64 * 1024
"""More than gRPC accepts as the metadata of a call."""
_OFFER_START = ep.SessionFlush(authorization=" ").SerializeToString()[:1]


class SessionToken:
    def __init__(self, tokens: Tokens | None, first: str | None, check: Callable[[str | None], str | None]) -> None:
        """``check`` returns why an authorization may not hold this session, or None if it may."""
        self._tokens = tokens
        self._check = check
        self._accepted = first
        self._offered: str | None = None  # It stays until it is valid, as this node's tokens file may change later.

    def take_offer(self, message: bytes) -> bool:
        """Return whether a worker's message is a new token, and so not meant for its session."""
        if not message.startswith(_OFFER_START) or len(message) > OFFER_BYTES_MAX:
            return False
        try:
            self._offered = ep.SessionFlush.FromString(message).authorization
        except DecodeError:  # The session refuses it, like any malformed message.
            return False
        return True

    async def problem(self) -> str | None:
        """Return why the session must end, or None while one of the two tokens is valid."""
        problem = self._check(self._accepted)
        if self._offered is None or self._tokens is None:
            return problem
        if problem is not None:
            await self._tokens.complete(self._offered)  # Its provider may have a new key.
        if self._check(self._offered) is not None:
            return problem
        self._accepted, self._offered = self._offered, None
        return None
