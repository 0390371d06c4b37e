"""gRPC channels that use a client's credentials to verify the cluster and to authenticate."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import grpc
import grpc.aio

from holdfast._client.credentials import SYSTEM, Credentials, metadata_of, named_namespace
from holdfast._client.forked_channel import HTTPS_PORT, forked_channel
from holdfast._client.forks import can_use_grpcio
from holdfast_proto import text
from holdfast_proto.namespaces import method_path


class AuthorizedChannel:
    """Adds the token and the namespace to every call. gRPC's call credentials need TLS, which a proxy may handle."""

    def __init__(self, channel: grpc.aio.Channel, credentials: Credentials) -> None:
        self._channel = channel
        self._credentials = credentials
        self._namespace = named_namespace(credentials)

    def unary_unary(self, path: str, **options: Any) -> Any:
        return partial(self._call, self._channel.unary_unary(method_path(path, self._namespace), **options))

    def unary_stream(self, path: str, **options: Any) -> Any:
        return partial(self._call, self._channel.unary_stream(method_path(path, self._namespace), **options))

    def stream_stream(self, path: str, **options: Any) -> Any:
        return partial(self._call, self._channel.stream_stream(method_path(path, self._namespace), **options))

    def _call(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        return method(*args, metadata=metadata_of(self._credentials), **options)


def open_channel(address: str, options: Sequence[tuple[str, int]], credentials: Credentials) -> grpc.aio.Channel:
    """Open a channel. Raises OSError if the CA file can't be read, and ValueError for a malformed address."""
    return prepared_channel(address, options, credentials)()


def prepared_channel(
    address: str, options: Sequence[tuple[str, int]], credentials: Credentials
) -> Callable[[], grpc.aio.Channel]:
    """Validate the arguments as `open_channel` does, and return a function that opens the channel in an event loop."""
    if not isinstance(address, str):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"address must be a string such as '127.0.0.1:8081', got {address!r}")
    try:
        target, secure = text.grpc_target(address, HTTPS_PORT)
    except text.Unreadable as error:
        raise ValueError(f"address {address!r} {error}") from None
    ca = credentials.ca or (SYSTEM if secure else None)
    if ca is None and target.endswith(f":{HTTPS_PORT}") and f":{HTTPS_PORT}" not in address:
        message = f"address {address!r} has no port, so {HTTPS_PORT} is tried, without TLS; a node's gRPC port is 8081"
        warnings.warn(message, stacklevel=1)
    roots = None if ca in (None, SYSTEM) else text.read(text.file_path(ca))

    def opened() -> grpc.aio.Channel:
        # grpcio takes a whole list of addresses for one host name, which no certificate has.
        if not can_use_grpcio() or (ca is not None and target.startswith(("ipv4:", "ipv6:")) and "," in target):
            return cast("grpc.aio.Channel", forked_channel(target, options, roots, secure=ca is not None))
        if ca is None:
            return grpc.aio.insecure_channel(target, options=options)
        trusted = grpc.ssl_channel_credentials(None if roots is None else roots.encode())
        return grpc.aio.secure_channel(target, trusted, options=options)

    return opened


def authorized(channel: grpc.aio.Channel, credentials: Credentials) -> grpc.aio.Channel:
    """Return a channel for stubs that sends the token, if any. `AuthorizedChannel` has all methods that stubs use."""
    if not metadata_of(credentials):
        return channel
    return cast("grpc.aio.Channel", AuthorizedChannel(channel, credentials))
