"""How a client makes sure that it talks to the right cluster, and proves that it may."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import grpc
import grpc.aio

from holdfast._client.forked_channel import HTTPS_PORT, forked_channel
from holdfast._client.forks import grpc_works_here
from holdfast_proto import text

SYSTEM = "system"


@dataclass(frozen=True, slots=True)
class Credentials:
    """Clients that are given none read them from the environment: HOLDFAST_CA, and HOLDFAST_TOKEN or
    HOLDFAST_TOKEN_FILE."""

    ca: str | None = None
    """PEM file with the CAs that sign the nodes' certificates, or "system" for the system's trust store. None: no
    TLS."""
    token: str | None = field(default=None, repr=False)
    """From `holdfast token`."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] | None = None) -> Credentials:
        """Raises OSError when the token's file can't be read."""
        given = os.environ if environment is None else environment
        token, file = given.get("HOLDFAST_TOKEN"), given.get("HOLDFAST_TOKEN_FILE")
        if not token and file:
            token = text.read_secret(text.file_path(file))
        return cls(given.get("HOLDFAST_CA") or None, text.secret(token) if token else None)


class AuthorizedChannel:
    """A channel whose stubs send the token along. gRPC's own way needs TLS, which a proxy may have taken off."""

    def __init__(self, channel: grpc.aio.Channel, token: str) -> None:
        self._channel = channel
        self._metadata = (("authorization", f"Bearer {token}"),)

    def unary_unary(self, *names: Any, **options: Any) -> Any:
        return partial(self._channel.unary_unary(*names, **options), metadata=self._metadata)

    def unary_stream(self, *names: Any, **options: Any) -> Any:
        return partial(self._channel.unary_stream(*names, **options), metadata=self._metadata)

    def stream_stream(self, *names: Any, **options: Any) -> Any:
        return partial(self._channel.stream_stream(*names, **options), metadata=self._metadata)


def open_channel(address: str, options: Sequence[tuple[str, int]], credentials: Credentials) -> grpc.aio.Channel:
    """Raises OSError when the authorities can't be read, ValueError for what is no address."""
    return prepared_channel(address, options, credentials)()


def prepared_channel(
    address: str, options: Sequence[tuple[str, int]], credentials: Credentials
) -> Callable[[], grpc.aio.Channel]:
    """What opens a channel, to be called where an event loop runs. Raises as `open_channel` does."""
    if not isinstance(address, str):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"the address of a node is a text, as '127.0.0.1:8081', not {address!r}")
    try:
        target, secure = text.grpc_target(address, HTTPS_PORT)
    except text.Unreadable as error:
        raise ValueError(f"address {address!r} {error}") from None
    ca = credentials.ca or (SYSTEM if secure else None)
    if ca is None and target.endswith(f":{HTTPS_PORT}") and f":{HTTPS_PORT}" not in address:
        words = f"address {address!r} has no port, so {HTTPS_PORT} is tried, without TLS; a node's gRPC port is 8081"
        warnings.warn(words, stacklevel=1)
    roots = None if ca in (None, SYSTEM) else text.read(text.file_path(ca))

    def opened() -> grpc.aio.Channel:
        if not grpc_works_here():
            return cast("grpc.aio.Channel", forked_channel(target, options, roots, secure=ca is not None))
        if ca is None:
            return grpc.aio.insecure_channel(target, options=options)
        trusted = grpc.ssl_channel_credentials(None if roots is None else roots.encode())
        return grpc.aio.secure_channel(target, trusted, options=options)

    return opened


def authorized(channel: grpc.aio.Channel, credentials: Credentials) -> grpc.aio.Channel:
    """What stubs are made of: they ask for nothing that an `AuthorizedChannel` does not have."""
    if credentials.token is None:
        return channel
    return cast("grpc.aio.Channel", AuthorizedChannel(channel, credentials.token))
