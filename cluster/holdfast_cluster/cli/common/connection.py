"""The gRPC connection of one command, and what its errors mean for people and scripts."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.cli.common.failure import (
    FAILED,
    INVOCATION_ID_METADATA,
    NOT_FOUND,
    UNAVAILABLE,
    USAGE,
    CommandFailed,
)
from holdfast_cluster.cli.common.options import CA, TOKEN_FILE
from holdfast_proto.text import Unreadable, file_path, grpc_target, read, read_secret, secret

if TYPE_CHECKING:
    import grpc

    from holdfast_proto import admin_pb2
    from holdfast_proto.admin_pb2_grpc import AdminStub
    from holdfast_proto.ingress_pb2_grpc import IngressStub
    from holdfast_proto.log_pb2_grpc import LogStub


ANSWER_SECONDS_MAX = 30.0
"""For everything but calls, which may take as long as their handler does."""
MESSAGE_BYTES_MAX = 80 * 1024 * 1024
"""Twice the largest value and more: what a node sends is shown."""

Metadata = tuple[tuple[str, str], ...]
"""Of a gRPC request."""


class Connection:
    """``admin``, ``ingress`` and ``log`` are the node's services."""

    def __init__(self, address: str, channel: Any) -> None:
        from holdfast_proto.admin_pb2_grpc import AdminStub
        from holdfast_proto.ingress_pb2_grpc import IngressStub
        from holdfast_proto.log_pb2_grpc import LogStub

        self.address = address
        self.channel = channel
        self.admin: AdminStub = AdminStub(channel)
        self.ingress: IngressStub = IngressStub(channel)
        self.log: LogStub = LogStub(channel)

    def ask(self, method: Any, request: Any, metadata: Metadata = ()) -> Any:
        """The answer of one rpc. Raises CommandFailed."""
        import grpc

        try:
            return method(request, timeout=ANSWER_SECONDS_MAX, metadata=metadata)
        except grpc.RpcError as error:
            raise failure_of(error, self.address) from error

    def cluster_status(self) -> admin_pb2.ClusterStatus:
        """Raises CommandFailed."""
        from holdfast_proto import admin_pb2

        status: admin_pb2.ClusterStatus = self.ask(self.admin.GetClusterStatus, admin_pb2.GetClusterStatusRequest())
        return status

    def query(self, statement: str) -> tuple[Sequence[str], list[list[Any]]]:
        """Run a SQL statement and return its columns and rows. Missing partitions are reported on stderr."""
        from holdfast_proto import admin_pb2

        response = self.ask(self.admin.Query, admin_pb2.QueryRequest(statement=statement))
        for item in response.missing:
            click.echo(f"without the rows of partition {item.partition}: {item.reason}", err=True)
        return response.columns, json.loads(response.rows)


@contextmanager
def connect(address: str) -> Iterator[Connection]:
    """Nothing is sent yet. Raises CommandFailed for what is not an address."""
    import grpc

    options = [
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.enable_http_proxy", 0),
        ("grpc.enable_retries", 0),
        # Who waits without a deadline finds out within half a minute that the node is gone without a word.
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.ping_timeout_ms", 10_000),
        ("grpc.http2.max_pings_without_data", 0),
    ]
    try:
        target, secure = grpc_target(address)
    except Unreadable as error:
        raise CommandFailed(f"address {address!r} {error}", USAGE) from None
    ca, token = _credentials()
    if secure and ca is None:
        ca = b""
    if ca is None:
        channel = grpc.insecure_channel(target, options=options)
    else:
        channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(ca or None), options=options)
    with channel:
        yield Connection(address, channel if token is None else AuthorizedChannel(channel, token))


def _credentials() -> tuple[bytes | None, str | None]:
    """Authorities for TLS, empty for those of the system, None: no TLS; and the token. Raises CommandFailed."""
    given = click.get_current_context().meta
    ca, token_file, token = given.get(CA), given.get(TOKEN_FILE), os.environ.get("HOLDFAST_TOKEN")
    try:
        roots = None if ca is None else b"" if ca == "system" else read(file_path(ca)).encode()
        if token_file:
            return roots, read_secret(file_path(token_file))
        return roots, secret(token) if token else None
    except OSError as error:
        raise CommandFailed(f"{error.filename} can't be read: {error.strerror}", USAGE) from error
    except Unreadable as error:
        raise CommandFailed(f"{token_file or 'HOLDFAST_TOKEN'} {error}", USAGE) from None


def failure_of(error: Any, address: str) -> CommandFailed:
    """A `grpc.RpcError` in the words and with the exit code of the command line."""
    return refusal(error.code(), error.details() or "", address, names_invocation=has_invocation_id(error))


def refusal(code: Any, details: str, address: str, *, names_invocation: bool = False) -> CommandFailed:
    """``names_invocation``: the node itself gave up waiting, and says for which one."""
    import grpc

    match code:
        case grpc.StatusCode.NOT_FOUND:
            return CommandFailed(details, NOT_FOUND)
        case grpc.StatusCode.INVALID_ARGUMENT:
            return CommandFailed(details, USAGE)
        case grpc.StatusCode.UNAUTHENTICATED:
            return CommandFailed(f"{address}: {details}; see --token-file", FAILED)
        case grpc.StatusCode.UNAVAILABLE if _not_tls(details):
            what = "does it use TLS, and is its certificate for that name, and from these authorities (--ca)?"
            return CommandFailed(f"no TLS connection with {address}: {what} {details}", UNAVAILABLE)
        case grpc.StatusCode.UNAVAILABLE if _no_connection(details):
            # Who is sent plain text and wants TLS hangs up without a word.
            tls = "" if "refused" in details else "; if it uses TLS, say --ca"
            return CommandFailed(
                f"no node answers at {address}; start one with `holdfast dev` or `holdfast server`, or name it with "
                f"--address or HOLDFAST_ADDRESS (the node's gRPC port){tls}",
                UNAVAILABLE,
            )
        case grpc.StatusCode.UNIMPLEMENTED:
            return CommandFailed(
                f"{address} is not a Holdfast node's gRPC port, or its release is older: {details}", UNAVAILABLE
            )
        case grpc.StatusCode.DEADLINE_EXCEEDED if names_invocation:
            return CommandFailed(details, UNAVAILABLE)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return CommandFailed(f"{address} did not answer in time; what was asked may still happen", UNAVAILABLE)
        case grpc.StatusCode.UNAVAILABLE:
            return CommandFailed(f"{address} can't do it at the moment, try again: {details}", UNAVAILABLE)
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return CommandFailed(f"{address} has no room for it at the moment: {details}", UNAVAILABLE)
        case _:
            return CommandFailed(details or str(code), FAILED)


_NOT_TLS = ("handshake", "Ssl", "SSL", "Peer name", "certificate")


def _not_tls(details: str) -> bool:
    return any(sign in details for sign in _NOT_TLS)


_NO_CONNECTION = ("failed to connect", "Connection refused", "DNS resolution", "errors resolving", "Socket closed")


def _no_connection(details: str) -> bool:
    """gRPC's own words; those of a node are sentences about partitions."""
    return any(sign in details for sign in _NO_CONNECTION)


def has_invocation_id(error: Any) -> bool:
    """The node itself gave up waiting, and says for which invocation."""
    return any(name == INVOCATION_ID_METADATA for name, _ in error.trailing_metadata() or ())


class AuthorizedChannel:
    """What stubs are made of: sends a token along with every request. gRPC's own way needs TLS, which a proxy may have
    taken off."""

    def __init__(self, channel: grpc.Channel, token: str) -> None:
        self._channel = channel
        self._metadata = (("authorization", f"Bearer {token}"),)

    def unary_unary(self, *names: Any, **options: Any) -> _Method:
        return _Method(self._channel.unary_unary(*names, **options), self._metadata)

    def unary_stream(self, *names: Any, **options: Any) -> _Method:
        return _Method(self._channel.unary_stream(*names, **options), self._metadata)

    def stream_stream(self, *names: Any, **options: Any) -> _Method:
        return _Method(self._channel.stream_stream(*names, **options), self._metadata)


class _Method:
    def __init__(self, method: Any, metadata: tuple[tuple[str, str], ...]) -> None:
        self._method = method
        self._metadata = metadata

    def __call__(self, request: Any, **options: Any) -> Any:
        metadata = (*self._metadata, *options.pop("metadata", ()))
        return self._method(request, metadata=metadata, **options)

    def future(self, request: Any, **options: Any) -> Any:
        return self._method.future(request, metadata=self._metadata, **options)
