"""Where an endpoint is, which processes its address stands for, and how one of them is connected to."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from ipaddress import ip_address

import msgspec

from holdfast_log.runtime import tls
from holdfast_proto import http2
from holdfast_proto.grpc_wire import SETTINGS
from holdfast_proto.http2 import Http2Protocol

KEEPALIVE_MS = 20_000
"""A connection whose other side is silently gone is found after this and `KEEPALIVE_TIMEOUT_MS`. An endpoint must allow
pings this often (gRPC's server option grpc.http2.min_ping_interval_without_data_ms)."""
SLOW_KEEPALIVE_MS = 330_000
"""For an endpoint that does not: gRPC's servers allow one ping in five minutes when nobody told them otherwise."""
KEEPALIVE_TIMEOUT_MS = 10_000

SECURE = "grpcs://"
_HOST_PORT = re.compile(r"(\[[0-9a-fA-F:.%]+\]|[^\s:/@?#\[\]]+):([0-9]{1,5})")
PORT_MAX = 65_535
ADDRESS_CHARACTERS_MAX = 2_048


class MalformedAddress(ValueError):
    """The text is not an address of an endpoint."""


def check_length(address: str, kind: str = "address") -> None:
    """Raise MalformedAddress for an overlong address. Call it before parsing, which would block the event loop."""
    if len(address) > ADDRESS_CHARACTERS_MAX:
        raise MalformedAddress(f"the {kind} has {len(address)} characters, the limit is {ADDRESS_CHARACTERS_MAX}")


def normal_address(address: str) -> str:
    """One spelling per endpoint, in which it is stored and compared: "host:port", "grpcs://host:port" for TLS, or
    "unix:/path". Raises MalformedAddress."""
    check_length(address)
    scheme = next((each for each in ("grpc://", SECURE) if address.startswith(each)), "")
    bare = address.removeprefix(scheme).rstrip("/") if scheme else address
    if not scheme and bare.startswith("unix:") and len(bare) > len("unix:"):
        return bare
    match = _HOST_PORT.fullmatch(bare)
    if match is None or not 1 <= int(match[2]) <= PORT_MAX:
        forms = "host:port, grpc://host:port, grpcs://host:port (TLS) or unix:/path with a port of 1 to 65535"
        raise MalformedAddress(f"endpoint address {address[:200]!r} is not of the form {forms}")
    return SECURE + bare if scheme == SECURE else bare


def _target(address: str) -> tuple[str, bool]:
    """What gRPC dials, and whether it speaks TLS. Raises MalformedAddress."""
    normal = normal_address(address)
    return normal.removeprefix(SECURE), normal.startswith(SECURE)


class ProcessAddress(msgspec.Struct, frozen=True):
    """One process of an endpoint: what to dial, and what to call it."""

    target: str
    authority: str  # empty: as dialled
    name: str  # for people
    secure: bool = False

    @property
    def server_authority(self) -> str:
        """What a proxy in between, and a certificate, know it by."""
        return self.authority or ("localhost" if self.target.startswith("unix:") else self.target)


def parse_address(address: str) -> ProcessAddress:
    """Whichever process answers. Raises MalformedAddress."""
    target, secure = _target(address)
    return ProcessAddress(target, "", address, secure)


def literal_address(address: str) -> ProcessAddress | None:
    """The place that ``address`` stands for by itself: a socket's path, or the number of an address. None for a host
    name, which may mean several. Raises MalformedAddress."""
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
    """Of an address for which `literal_address` knows none."""
    host, _, port = _target(address)[0].rpartition(":")
    return host, int(port)


def resolved_address(address: str, number: str) -> ProcessAddress:
    """The process at one of the numbers that the host name of ``address`` stands for."""
    authority, secure = _target(address)
    port = authority.rpartition(":")[2]
    target = f"[{number}]:{port}" if ":" in number else f"{number}:{port}"
    return ProcessAddress(target, authority, f"{address} ({number})", secure)


AddressFamilies = list[tuple[str, ...]]
"""The addresses of a host by family, the preferred one first; no family is empty. A process that is reached over both
IPv4 and IPv6 is in both, so only one family is used at a time."""
Resolve = Callable[[str, int], Awaitable[AddressFamilies]]


async def resolve(host: str, port: int) -> AddressFamilies:
    """Raises OSError."""
    # In a thread: the event loop's own way differs between loops, and goes past what a test may put in its place.
    found = await asyncio.to_thread(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
    families = (socket.AF_INET, socket.AF_INET6)
    numbers = [tuple(sorted({str(row[4][0]) for row in found if row[0] is family})) for family in families]
    return [family for family in numbers if family]


def describe_os_error(error: OSError) -> str:
    """Why a process could not be connected to, for people."""
    if isinstance(error, ssl.SSLError):
        return tls.why(error)
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)


MakeTls = Callable[[], ssl.SSLContext]
"""Asked with each connection, because certificates are renewed."""


async def connect(
    process_address: ProcessAddress, make_tls: MakeTls, keepalive_ms: int = KEEPALIVE_MS
) -> Http2Protocol:
    """Directly, whatever the environment says of proxies. Raises OSError. Set a time limit around it."""
    host, _, port = process_address.target.rpartition(":")
    return await http2.connect(
        host.strip("[]"),
        int(port) if port.isdigit() else 0,
        unix=process_address.target.removeprefix("unix:") if process_address.target.startswith("unix:") else "",
        tls=make_tls() if process_address.secure else None,
        server_name=process_address.server_authority.rpartition(":")[0].strip("[]"),
        settings=SETTINGS,
        keepalive_s=keepalive_ms / 1000,
        keepalive_timeout_s=KEEPALIVE_TIMEOUT_MS / 1000,
    )
