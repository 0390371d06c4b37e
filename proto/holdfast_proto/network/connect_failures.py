"""Says why a connection to a node has failed, in the same words for every client.

grpcio gives all these failures the code UNAVAILABLE, and names the cause only in a text. So the causes are recognized
by the phrases of gRPC core, OpenSSL and the system. They only choose words: a text that is not recognized is shown as
it is, and no retry or exception's class depends on them.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Mapping
from typing import NamedTuple

from holdfast_proto.notation.text import one_line

NAMED_ADDRESSES_MAX = 5
"""The addresses that a message names for one cause."""
CAUSE_CHARACTERS_MAX = 300
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
"""A method without effects, whose call shows whether and why a channel fails."""
EXPLAINED = "failed to connect: "
"""Begins the details of a call that has failed on our own channel. Its causes follow."""
_NOT_SENT = re.compile("failed to connect|DNS resolution|errors resolving")


class Cause(NamedTuple):
    what: str
    advice: str = ""

    def __str__(self) -> str:
        return f"{self.what} ({self.advice})" if self.advice else self.what


SILENT = Cause("it does not respond")
UNKNOWN_NAME = Cause("the host name can't be resolved")
_CAUSES = {
    "DNS resolution|errors resolving": UNKNOWN_NAME,
    "Hostname Verification|Peer name|(Hostname|address) mismatch": Cause(
        "its TLS certificate is not for this host name", "connect to a name that it lists"
    ),
    "certificate has expired": Cause("its TLS certificate has expired", "renew it, or check this machine's clock"),
    "certificate is not yet valid": Cause("its TLS certificate is not yet valid", "check this machine's clock"),
    "CERTIFICATE_VERIFY_FAILED": Cause("its TLS certificate is not trusted", "set {ca} to the CA that signed it"),
    "CERTIFICATE_REQUIRED": Cause("it requires a TLS client certificate", "clients send none, so use the gRPC port"),
    "WRONG_VERSION_NUMBER": Cause("it does not use TLS", "connect without {ca} and grpcs://"),
    "create security handshaker|not contain a certificate": Cause("the CA file has no certificate", "check {ca}"),
    r"http1\.x server|Failed parsing HTTP/2": Cause("it does not speak gRPC", "use the node's gRPC port"),
    "missing selected ALPN|invalid ALPN": Cause(
        "it offers HTTPS but not gRPC", "use the node's gRPC port; a proxy must offer h2 by ALPN"
    ),
    "Connection refused": Cause("Connection refused"),
    "No such file or directory": Cause("No such file or directory"),
    "timed out|Timeout occurred|Deadline Exceeded|Endpoint closing": SILENT,  # The last is a handshake's timeout.
}
"""The first match counts."""
_CLOSED = re.compile("closed|reset by peer|broken pipe|end of tcp stream|handshake read failed|EOF|^$", re.IGNORECASE)
"""A server closes without an error if it expects TLS and gets none, and some do if they miss a client certificate."""


def was_not_sent(details: str) -> bool:
    """Return whether the details of a gRPC error say that the request never left this process."""
    return _NOT_SENT.search(details) is not None


def cause_of(failure: str | OSError, *, has_tls: bool, ca: str = "HOLDFAST_CA") -> Cause:
    """Explain an OSError, or the details of a gRPC error. ``ca`` is the way in which the user names the authority."""
    text = _text_of(failure) if isinstance(failure, OSError) else failure
    if text.startswith(EXPLAINED):
        return Cause(text.removeprefix(EXPLAINED))
    for pattern, cause in _CAUSES.items():
        if re.search(pattern, text):
            return Cause(cause.what, cause.advice.format(ca=ca))
    if not _CLOSED.search(text):
        return Cause(one_line(text.rpartition("last error: ")[2], CAUSE_CHARACTERS_MAX))
    if has_tls:
        return Cause("it closed the connection", "check that this port uses TLS, and needs no client certificate")
    return Cause("it closed the connection", f"if it uses TLS, {'pass' if ca.startswith('-') else 'set'} {ca}")


def _text_of(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ssl.SSLError) or not error.errno:
        return str(error)
    if isinstance(error, socket.gaierror):
        return "DNS resolution"
    return os.strerror(error.errno)  # asyncio's own text omits the cause.


def describe_causes(causes: Mapping[str, Cause]) -> str:
    """Name each cause once, after the addresses that have it. A lone address is left to the rest of the message."""
    if len(causes) == 1:
        return str(*causes.values())
    addresses: dict[Cause, list[str]] = {}
    for address, cause in sorted(causes.items()):
        addresses.setdefault(cause, []).append(address)
    return "; ".join(f"{_some_of(names)}: {cause}" for cause, names in addresses.items())


def _some_of(names: list[str]) -> str:
    others = len(names) - NAMED_ADDRESSES_MAX
    return ", ".join(names[:NAMED_ADDRESSES_MAX]) + (f" and {others} more" if others > 0 else "")


def with_cause(details: str, *, has_tls: bool) -> str:
    """Return the details of a gRPC error, followed by their meaning if grpcio could not connect."""
    if details.startswith(EXPLAINED) or not was_not_sent(details):
        return details
    return f"{details}; {cause_of(details, has_tls=has_tls)}"
