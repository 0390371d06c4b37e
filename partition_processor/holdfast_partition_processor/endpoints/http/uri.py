"""Addresses of endpoints over HTTP: URIs, and ARNs of functions at AWS Lambda."""

from __future__ import annotations

import re
from urllib.parse import quote, urlsplit

import msgspec

from holdfast_partition_processor.endpoints.address import PORT_MAX, MalformedAddress, check_length

DEFAULT_PORTS = {"http": 80, "https": 443}
_ARN = re.compile(r"arn:aws[a-z-]*:lambda:([a-z0-9-]+):([0-9]{12}):function:([a-zA-Z0-9-_]+)(?::([a-zA-Z0-9$_-]+))?")


class Uri(msgspec.Struct, frozen=True):
    """A parsed endpoint URI. ``authority`` is sent as the host; ``prefix``, "" or "/some/path", precedes each path."""

    scheme: str
    host: str
    port: int
    authority: str
    prefix: str

    @property
    def secure(self) -> bool:
        return self.scheme == "https"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}{self.prefix}"


def is_arn(address: str) -> bool:
    return address[:4].lower() == "arn:"


def is_http(address: str) -> bool:
    """Return whether the address is that of an HTTP or Lambda endpoint, rather than a gRPC one."""
    return is_arn(address) or address[:8].lower().startswith(("http://", "https://"))


def as_uri(address: str) -> str:
    """Format an address as Restate does: an HTTP URI always has a path, at least "/"."""
    return f"{address}/" if is_http(address) and address.count("/") == 2 else address


def parse_uri(address: str) -> Uri:
    """Parse an HTTP or HTTPS endpoint address. Raises MalformedAddress."""
    shown = repr(address[:200])
    check_length(address, "URI")
    if re.search(r"[\s\x00-\x1f\x7f]", address):
        raise MalformedAddress(f"the URI {shown} has white space in it")
    try:
        parts = urlsplit(address)
        host, port = parts.hostname, parts.port
    except ValueError as error:
        raise MalformedAddress(f"the URI {shown} can't be read: {error}") from error
    if not host:
        raise MalformedAddress(f"the URI {shown} names no host")
    if "@" in parts.netloc:
        raise MalformedAddress("the URI has a user or password in it: send them in a header instead")
    if parts.query or parts.fragment:
        raise MalformedAddress(f"the URI {shown} has a query or fragment: an endpoint is scheme, host, port and path")
    if port is not None and not 1 <= port <= PORT_MAX:
        raise MalformedAddress(f"the URI {shown} has port {port}, allowed are 1 to {PORT_MAX}")
    try:
        host = host.encode("idna").decode() if not host.isascii() else host
    except UnicodeError as error:
        raise MalformedAddress(f"the URI {shown} has no valid host name: {error}") from error
    scheme = parts.scheme.lower()
    named = f"[{host}]" if ":" in host else host
    used = port or DEFAULT_PORTS[scheme]
    authority = named if used == DEFAULT_PORTS[scheme] else f"{named}:{used}"
    prefix = quote(parts.path, safe="%/:@!$&'()*+,;=~")
    return Uri(scheme, host, used, authority, prefix.rstrip("/"))


class FunctionArn(msgspec.Struct, frozen=True):
    region: str
    text: str


def parse_arn(address: str) -> FunctionArn:
    """Parse the ARN of a Lambda function, which must include a version. Raises MalformedAddress."""
    check_length(address, "ARN")
    match = _ARN.fullmatch(address)
    if match is None:
        form = "arn:aws:lambda:REGION:ACCOUNT:function:NAME:VERSION"
        raise MalformedAddress(f"{address[:200]!r} is not the ARN of a Lambda function; it looks like {form}")
    if match[4] is None:
        raise MalformedAddress(
            f"{address} names no version: end it with one (:1), with an alias, or with :$LATEST while developing. "
            "An invocation must continue with the code that it started with"
        )
    return FunctionArn(match[1], address)


def normal_http_address(address: str) -> str:
    """Return the canonical form of a URI or ARN. Raises MalformedAddress."""
    return parse_arn(address).text if is_arn(address) else str(parse_uri(address))
