"""A node's TLS certificates for listening and dialling, reloaded when their files change."""

from __future__ import annotations

import logging
import re
import ssl
import time
from base64 import b64decode
from datetime import UTC, datetime
from functools import cached_property, lru_cache
from typing import NamedTuple

import msgspec

from holdfast_proto.system.followed_files import FollowedFiles
from holdfast_proto.tls import client_context, load_authorities, load_identity

logger = logging.getLogger(__name__)


EXPIRES_SOON_SECONDS = 7 * 86_400.0


class TlsError(OSError):
    """A certificate file is unusable, or the peer is not the expected one. The message is suitable for users."""


class TlsFiles(msgspec.Struct, frozen=True):
    """Paths of PEM files.

    ``ca`` is the authority that must have signed the peer's certificate. If it is empty, clients need no certificate,
    and servers are verified against the system's authorities. A process that only dials may have no certificate of its
    own.
    """

    certificate: str = ""
    key: str = ""
    ca: str = ""


class TlsMaterial(msgspec.Struct, frozen=True, dict=True):
    """The contents of the TLS files, and the SSL contexts built from them."""

    certificate: bytes
    key: bytes
    ca: bytes
    expires_at: float
    """Expiry of the certificate in seconds since the epoch; 0 if there is none."""
    server: ssl.SSLContext
    dials: ssl.SSLContext

    @cached_property
    def client(self) -> ssl.SSLContext:
        """The context for dialling. The system's authorities are loaded lazily, as that is slow and rarely needed."""
        if not self.ca:
            self.dials.load_default_certs()
        return self.dials


class Tls:
    """One TLS identity. Any thread may read `material`."""

    def __init__(self, files: TlsFiles, *, protocols: tuple[str, ...] = ()) -> None:
        """Load the files. ``protocols`` are offered to clients through ALPN. Raises TlsError."""
        self.files = files
        self._protocols = protocols
        meanwhile = "the previous certificate stays in use"
        self._followed = FollowedFiles(self._paths(), self._read, logger, meanwhile=meanwhile)

    @property
    def material(self) -> TlsMaterial:
        """The material for the next connection, reloaded if the files have changed.

        If the new files are unusable, perhaps because only one of two was replaced so far, the error is logged and the
        previous material stays in use.
        """
        return self._followed.current()

    def reload_problem(self) -> str:
        """Check the files for changes, and return why they can't be used, or nothing."""
        self._followed.current()
        return self._followed.problem

    def _paths(self) -> list[str]:
        return [path for path in (self.files.certificate, self.files.key, self.files.ca) if path]

    def _read(self) -> TlsMaterial:
        files = self.files
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.minimum_version = ssl.TLSVersion.TLSv1_2
        client = client_context(or_system=False)
        client.check_hostname = False  # the node's name is checked instead, see `connections.dial`
        if self._protocols:
            server.set_alpn_protocols(list(self._protocols))
        certificate = key = ca = b""
        try:
            for context in (server, client):
                if files.certificate:
                    certificate, key = load_identity(context, files.certificate, files.key)
                if files.ca:
                    ca = load_authorities(context, files.ca)
        except OSError as error:
            raise TlsError(str(error)) from error
        if files.ca:
            server.verify_mode = ssl.CERT_REQUIRED
        try:
            expires = expires_at(certificate) if certificate else 0.0
        except ValueError as error:  # OpenSSL also accepts some obsolete formats
            raise TlsError(f"{files.certificate}: {error}") from error
        if certificate and expires < time.time() + EXPIRES_SOON_SECONDS:
            when = datetime.fromtimestamp(expires, UTC).isoformat(" ", "minutes")
            logger.warning(
                "certificate %s expires at %s; no one can connect to this node after that", files.certificate, when
            )
        return TlsMaterial(certificate, key=key, ca=ca, expires_at=expires, server=server, dials=client)


_NOT_TLS = (
    "HTTP_REQUEST",
    "WRONG_VERSION_NUMBER",
    "PACKET_LENGTH_TOO_LONG",
    "RECORD_LAYER_FAILURE",
    "HTTPS_PROXY_REQUEST",
)


def why(error: BaseException) -> str:
    """Return a readable reason for a failed connection or handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = error.reason or ""
        if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return "it presented no certificate"
        if reason in _NOT_TLS:
            return "it does not speak TLS"
        if "ALERT" in reason:
            return f"it refuses our certificate or protocol: {reason.partition('ALERT_')[2].replace('_', ' ').lower()}"
        return f"TLS failed: {reason or error}"
    # ConnectionAbortedError means a timeout
    if isinstance(error, ConnectionError) and not isinstance(error, ConnectionAbortedError):
        return "it disconnected during the TLS handshake"
    return str(error)


_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----(.+?)-----END CERTIFICATE-----", re.DOTALL)
_VERSION, _UTC_TIME = 0xA0, 0x17


class _Certificate(NamedTuple):
    issuer: bytes
    subject: bytes
    expires_at: float


def expires_at(pem: bytes) -> float:
    """Return the expiry of the first certificate in ``pem``, in seconds since the epoch. Raises ValueError."""
    match = _PEM.search(pem)
    if match is None:
        raise ValueError("there is no certificate")
    return _parse(match[1]).expires_at


@lru_cache(maxsize=8)
def authority_expires_at(chain: bytes, authorities: bytes) -> float:
    """Return the earliest expiry among the issuers above the first certificate of ``chain``, or 0 if none is known.

    The files may also hold unrelated authorities, which don't count, and a renewed one beside its predecessor.
    """
    found = _parse_all(chain + authorities)
    by_subject = {each.subject: each for each in sorted(found[1:], key=lambda each: each.expires_at)}
    path = found[:1]
    while path and path[-1].issuer in by_subject:
        path.append(by_subject.pop(path[-1].issuer))
    return min((each.expires_at for each in path[1:] if each != path[0]), default=0.0)


@lru_cache(maxsize=8)
def last_expires_at(authorities: bytes) -> float:
    """Return the time from which none of these authorities is valid, or 0 if there are none."""
    return max((each.expires_at for each in _parse_all(authorities)), default=0.0)


def _parse_all(pem: bytes) -> list[_Certificate]:
    found = []
    for text in _PEM.findall(pem):
        try:
            found.append(_parse(text))
        except ValueError as error:  # OpenSSL also accepts some obsolete formats
            logger.warning("the expiry of a certificate authority can't be read, and is not watched: %s", error)
    return found


def _parse(encoded: bytes) -> _Certificate:
    """Read what Python's ssl module does not expose for a process's own certificate. Raises ValueError.

    ::

        Certificate ─▶ tbsCertificate ─▶ [version], serial number, algorithm, issuer, validity, subject, …   (RFC 5280)
                                                                                       └─▶ notBefore, notAfter
    """
    try:
        [(_, certificate)] = _parts(b64decode(encoded))
        fields = _parts(_parts(certificate)[0][1])
        first = 3 if fields[0][0] == _VERSION else 2
        issuer, validity, subject = (fields[first + offset][1] for offset in range(3))
        tag, text = _parts(validity)[1]
        # RFC 5280: two digits of the year until 2049, then four; always UTC.
        years = "%y" if tag == _UTC_TIME else "%Y"
        end = datetime.strptime(text.decode(), f"{years}%m%d%H%M%SZ").replace(tzinfo=UTC)
        return _Certificate(issuer, subject, end.timestamp())
    except IndexError as error:
        raise ValueError("the certificate is truncated") from error


def _parts(data: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and content of each consecutive DER element in ``data``."""
    parts, at = [], 0
    while at < len(data):
        tag, length = data[at], data[at + 1]
        at += 2
        if length & 0x80:  # long form: the low bits are the size of the length field
            size = length & 0x7F
            length = int.from_bytes(data[at : at + size], "big")
            at += size
        if at + length > len(data):
            raise ValueError("the certificate is truncated")
        parts.append((tag, data[at : at + length]))
        at += length
    return parts
