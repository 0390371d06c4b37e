"""Error messages for a node that fails to start, each naming the setting to change."""

from __future__ import annotations

import errno
import os
import socket

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.security.tokens import TokensError
from holdfast_log.runtime.tls import TlsError
from holdfast_partition_processor.endpoints.http.request_identity import IdentityError
from holdfast_proto.notation.text import format_address

_LISTENERS = {
    "http": "HTTP ingress",
    "grpc": "gRPC listener",
    "admin": "admin listener",
    "fabric": "listener for other nodes",
}


class CannotListen(OSError):
    """One of the node's listeners can't bind its address."""


def cannot_listen(listener: str, host: str, port: int, error: OSError) -> CannotListen:
    what, setting, place = _LISTENERS[listener], f"listen.{listener}_port", format_address(host, port)
    if isinstance(error, socket.gaierror) or isinstance(error.__cause__, socket.gaierror):
        return CannotListen(f"the {what} can't listen on {place}: listen.host {host!r} is no address of this machine")
    reason = os.strerror(error.errno).lower() if error.errno else str(error)
    taken = error.errno == errno.EADDRINUSE
    advice = "another process has that port, --port-base N moves all ports" if taken else "see listen.host"
    return CannotListen(f"the {what} can't listen on {place} ({setting}): {reason}; {advice}")


def describe_start_failure(error: Exception, config: Config) -> str:
    """Return the message for an exception from `Node.start`."""
    if not isinstance(error, OSError) or isinstance(error, CannotListen | TlsError | TokensError | IdentityError):
        return str(error)
    directory = config.node.data_dir
    if isinstance(error, FileExistsError | NotADirectoryError):
        return f"the data directory {directory} (node.data_dir) is a file, or has a file in its path"
    path = f": {error.filename}" if error.filename and error.filename != directory else ""
    reason = (error.strerror or str(error)).lower()
    return f"the data directory {directory} (node.data_dir) can't be used{path}: {reason}"
