"""Opens a worker's connections to nodes, with TLS and a token, and explains why a connection or call has failed."""

from __future__ import annotations

import asyncio
import math
import random
import re
import ssl
from typing import NamedTuple

from holdfast._client.credentials import SYSTEM, Credentials, metadata_of, named_namespace, with_defaults
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import DefinitionError
from holdfast_proto import http2
from holdfast_proto.http2 import Http2Protocol
from holdfast_proto.names.namespaces import method_path
from holdfast_proto.network.connect_failures import Cause, cause_of
from holdfast_proto.network.resolver import resolve
from holdfast_proto.notation import text
from holdfast_proto.sessions.grpc_wire import SETTINGS, CallFailed, Code
from holdfast_proto.system.back_off import BackOff
from holdfast_proto.system.followed_files import FollowedFiles
from holdfast_proto.tls import Authorities, follow_authorities

logger = SdkLogger()

SERVICE = "/holdfast.worker.v1.Workers/"
CONNECT_SECONDS_MAX = 5.0
KEEPALIVE_SECONDS = 20.0
KEEPALIVE_TIMEOUT_SECONDS = 10.0
PAUSE_SECONDS_MIN = 0.1
JITTER_MIN, JITTER_MAX = 0.5, 1.5
_RESOLVER_SCHEME = re.compile(r"^(?:ipv4:|ipv6:|dns:(?:///)?)(?=.*:)")
"""The prefixes of gRPC's resolvers, which clients accept. A worker needs none, since it dials each address itself."""


class Address(NamedTuple):
    target: str
    """host:port, or unix:path"""
    wants_tls: bool


def _socket_path(target: str) -> str:
    """Return the path of a Unix socket, or an empty string for another address. ``unix:8081`` names a host."""
    scheme, _, path = target.partition(":")
    return path if scheme == "unix" and not path.isdecimal() else ""


def parse_addresses(given: str) -> list[Address]:
    """Parse a comma-separated list of the gRPC addresses of nodes or load balancers. Raises DefinitionError."""
    addresses: list[Address] = []
    for name in filter(None, re.split(r"[,;\s]+", text.strip_input(given))):
        try:
            target = name if _socket_path(name) else text.host_port(_RESOLVER_SCHEME.sub("", name))
            addresses.append(Address(target, name.lower().startswith(("grpcs://", "https://"))))
        except text.Unreadable as error:
            raise DefinitionError(f"can't connect to {name!r} (connect=..., HOLDFAST_CONNECT): it {error}") from None
    return addresses


class Dialer:
    def __init__(self, seeds: list[Address], credentials: Credentials | None, namespace: str | None = None) -> None:
        """Without ``credentials``, those of the environment are used. Raises DefinitionError for unreadable ones."""
        self.seeds = [seed.target for seed in seeds]
        """The addresses that the worker was given."""
        try:
            self._credentials = with_defaults(credentials, namespace)
        except (OSError, text.Unreadable) as error:
            raise DefinitionError(f"can't read the token (HOLDFAST_TOKEN, HOLDFAST_TOKEN_FILE): {error}") from None
        # If one address asks for TLS, all use it, so that the token never travels in plaintext by accident.
        self._ca = self._credentials.ca or (SYSTEM if any(seed.wants_tls for seed in seeds) else None)
        self._tls: FollowedFiles[Authorities] | None = None
        try:
            if self._ca is not None:
                self._tls = follow_authorities(None if self._ca == SYSTEM else text.file_path(self._ca), logger)
        except OSError as error:
            raise DefinitionError(f"can't read the CA file (HOLDFAST_CA): {error}") from None

    @property
    def has_tls(self) -> bool:
        return self._ca is not None

    @property
    def client_address(self) -> str:
        """The seeds, as a client takes them. Only addresses with a port can form a list."""
        sockets = [each for each in self.seeds if _socket_path(each)]
        return sockets[0] if sockets else ",".join(f"grpcs://{each}" if self.has_tls else each for each in self.seeds)

    async def connect(self, target: str, seconds_max: float = CONNECT_SECONDS_MAX) -> Http2Protocol:
        """Raises OSError, which includes TimeoutError. ``seconds_max`` starts when the name is resolved."""
        path = _socket_path(target)
        host, _, port = ("localhost:0" if path else target).rpartition(":")
        try:
            addresses = [] if path else await resolve(host.strip("[]"), int(port), redials=True, as_loop=True)
            async with asyncio.timeout(seconds_max):
                return await http2.connect(
                    host.strip("[]"),
                    int(port),
                    addresses=addresses,
                    unix=path,
                    tls=self._tls_context(),
                    settings=SETTINGS,
                    keepalive_s=KEEPALIVE_SECONDS,
                    keepalive_timeout_s=KEEPALIVE_TIMEOUT_SECONDS,
                )
        except UnicodeError:
            raise OSError(f"{host} is not a valid host name") from None

    def metadata(self) -> list[tuple[bytes, bytes]]:
        """Return the metadata that authenticates a call."""
        return [(name.encode(), value.encode()) for name, value in metadata_of(self._credentials)]

    def path_of(self, method: str) -> str:
        """Return the path of a method of the Workers service."""
        return method_path(SERVICE + method, named_namespace(self._credentials))

    def explain(self, target: str, error: OSError | CallFailed) -> str:
        """Describe a failure to reach or use ``target``, with the next step."""
        if isinstance(error, ssl.SSLCertVerificationError):
            problem = error.verify_message.rstrip(".")
            return f"the certificate of {target} is not trusted: {problem}; {self.cause_of(error).advice}"
        if isinstance(error, CallFailed):
            details = text.one_line(error.details)
            if error.code in (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED):
                return (
                    f"{target} refused the worker's token: {details}; set HOLDFAST_TOKEN to one from "
                    "`holdfast token NAME --role worker --service SERVICE`"
                )
            if error.code is Code.UNIMPLEMENTED:
                return (
                    f"{target} does not accept workers ({details}); check that HOLDFAST_CONNECT names a node's gRPC "
                    "port (8081 by default)"
                )
            if error.code in (Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION):
                return f"{target} refused the worker: {details}"
        what, advice = self.cause_of(error)
        message = f"can't connect to {target}: {what}; check that it is a running node's gRPC port"
        return f"{message}; {advice}" if advice else message

    def cause_of(self, error: OSError | CallFailed) -> Cause:
        """Say why a connection has failed, which may show only in its first call."""
        return cause_of(error.details if isinstance(error, CallFailed) else error, has_tls=self.has_tls)

    def _tls_context(self) -> ssl.SSLContext | None:
        """Return the context for a new connection, which follows changes of the CA file."""
        return None if self._tls is None else self._tls.current().context


async def wait_to_redial(back_off: BackOff, seconds_max: float = math.inf) -> None:
    """Pause with jitter, so that workers don't reconnect in step. ``seconds_max`` shortens only this pause."""
    await asyncio.sleep(min(back_off.next_pause(), seconds_max) * random.uniform(JITTER_MIN, JITTER_MAX))
