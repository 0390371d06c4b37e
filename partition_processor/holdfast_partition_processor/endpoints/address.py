"""Parses the address of a gRPC endpoint, resolves it to processes, and connects to one of them."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address

import msgspec

from holdfast_log.runtime import tls
from holdfast_proto import http2
from holdfast_proto.http2 import Http2Protocol
from holdfast_proto.network import resolver
from holdfast_proto.sessions.grpc_wire import SETTINGS

KEEPALIVE_MS = 20_000
"""The ping interval. A dead peer is detected after this plus `KEEPALIVE_TIMEOUT_MS`. An endpoint must allow pings this
often (gRPC's server option grpc.http2.min_ping_interval_without_data_ms).
"""
SLOW_KEEPALIVE_MS = 330_000
"""The ping interval for an endpoint that does not. By default, gRPC servers allow one ping in five minutes."""
KEEPALIVE_TIMEOUT_MS = 10_000

SECURE = "grpcs://"
_HOST_PORT = re.compile(r"(\[[0-9a-fA-F:.%]+\]|[^\s:/@?#\[\]]+):([0-9]{1,5})")
PORT_MAX = 65_535
ADDRESS_CHARACTERS_MAX = 2_048


class MalformedAddress(ValueError):
    """A string is not a valid endpoint address."""


def check_length(address: str, kind: str = "address") -> None:
    """Raise MalformedAddress for an overlong address. Call it before parsing, which would block the event loop."""
    if len(address) > ADDRESS_CHARACTERS_MAX:
        raise MalformedAddress(f"the {kind} has {len(address)} characters, the limit is {ADDRESS_CHARACTERS_MAX}")


def normal_address(address: str) -> str:
    """Return the canonical form in which an address is stored and compared. Raises MalformedAddress.

    The forms are "host:port", "grpcs://host:port" for TLS, and "unix:/path".
    """
    check_length(address)
    scheme = next((each for each in ("grpc://", SECURE) if address.startswith(each)), "")
    bare = address.removeprefix(scheme).rstrip("/") if scheme else address
    if not scheme and bare.startswith("unix:") and len(bare) > len("unix:"):
        return bare
    match = _HOST_PORT.fullmatch(bare)
    if match is None or not 1 <= int(match[2]) <= PORT_MAX:
        forms = "host:port, grpc://host:port, grpcs://host:port (TLS) or unix:/path with a port of 1 to 65535"
        urls = "the URL of an ASGI app or another HTTP endpoint starts with http:// or https://"
        raise MalformedAddress(f"endpoint address {address[:200]!r} is not of the form {forms}; {urls}")
    return SECURE + bare if scheme == SECURE else bare


def _target(address: str) -> tuple[str, bool]:
    """Return the target to dial, and whether it uses TLS. Raises MalformedAddress."""
    normal = normal_address(address)
    return normal.removeprefix(SECURE), normal.startswith(SECURE)


class ProcessAddress(msgspec.Struct, frozen=True):
    """The address of one process of an endpoint."""

    target: str
    authority: str  # the host name and port, if `target` was resolved from them
    name: str  # for messages
    secure: bool = False

    @property
    def server_authority(self) -> str:
        """The authority by which proxies and certificates identify the endpoint."""
        return self.authority or ("localhost" if self.target.startswith("unix:") else self.target)


def parse_address(address: str) -> ProcessAddress:
    """Parse an address without resolving it, so that any of its processes may respond. Raises MalformedAddress."""
    target, secure = _target(address)
    return ProcessAddress(target, authority="", name=address, secure=secure)


def literal_address(address: str) -> ProcessAddress | None:
    """Parse a socket path or IP address. Return None for a host name, which may resolve to several processes.

    Raises MalformedAddress.
    """
    process_address = parse_address(address)
    if process_address.target.startswith("unix:"):
        return process_address
    host, _, _ = process_address.target.rpartition(":")
    try:
        ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return process_address


def host_and_port(address: str) -> tuple[str, int]:
    """Split an address that has a host name."""
    host, _, port = _target(address)[0].rpartition(":")
    return host, int(port)


def resolved_address(address: str, number: str) -> ProcessAddress:
    """Return the address of the process at ``number``, one of the IP addresses that ``address`` resolves to."""
    authority, secure = _target(address)
    port = authority.rpartition(":")[2]
    target = f"[{number}]:{port}" if ":" in number else f"{number}:{port}"
    return ProcessAddress(target, authority, f"{address} ({number})", secure)


AddressFamilies = list[tuple[str, ...]]
"""A host's IP addresses by family, the preferred family first; none is empty. A dual-stack process appears in both, so
only one family is used at a time.
"""
Resolve = Callable[[str, int], Awaitable[AddressFamilies]]


async def resolve(host: str, port: int) -> AddressFamilies:
    """Look up a host name. Raises OSError."""
    found = sorted({each for each, _ in await resolver.resolve(host, port)})
    numbers = [tuple(each for each in found if (":" in each) == is_ipv6) for is_ipv6 in (False, True)]
    return [family for family in numbers if family]


def describe_os_error(error: OSError) -> str:
    """Return a readable reason for a failed connection."""
    if isinstance(error, ssl.SSLError):
        return tls.why(error)
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)


MakeTls = Callable[[], ssl.SSLContext]
"""Returns the TLS context. It is called for each connection, because certificates are renewed."""


async def connect(
    process_address: ProcessAddress,
    make_tls: MakeTls,
    keepalive_ms: int = KEEPALIVE_MS,
    addresses: Sequence[tuple[str, int]] = (),
) -> Http2Protocol:
    """Connect directly, ignoring proxy variables. The caller must set a timeout. Raises OSError."""
    host, _, port = process_address.target.rpartition(":")
    return await http2.connect(
        host.strip("[]"),
        int(port) if port.isdigit() else 0,
        addresses=addresses,
        unix=process_address.target.removeprefix("unix:") if process_address.target.startswith("unix:") else "",
        tls=make_tls() if process_address.secure else None,
        server_name=process_address.server_authority.rpartition(":")[0].strip("[]"),
        settings=SETTINGS,
        keepalive_s=keepalive_ms / 1000,
        keepalive_timeout_s=KEEPALIVE_TIMEOUT_MS / 1000,
    )
