"""Makes the TLS context of every connection that Holdfast opens with Python's ssl module.

`ssl.create_default_context` changes between Python releases. Since 3.13 it refuses authorities without a keyUsage
extension, which grpcio accepts, so a worker would refuse a node that the commands and the clients reach.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NamedTuple

from holdfast_proto.system.followed_files import FollowedFiles, Log


def client_context(ca_file: str | None = None, *, ca_pem: str | None = None, or_system: bool = True) -> ssl.SSLContext:
    """Return a context that verifies a server's name and its certificate's chain. Raises OSError.

    It trusts the given authorities, which may be intermediate ones. Without any, it trusts the system's if
    ``or_system`` is true, and otherwise none.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if ca_file or ca_pem:
        context.load_verify_locations(ca_file or None, cadata=ca_pem or None)
    elif or_system:
        context.load_default_certs()
    return context


class Authorities(NamedTuple):
    context: ssl.SSLContext
    pem: bytes
    """Empty for the system's authorities."""


def follow_authorities(ca_file: str | None, logger: Log) -> FollowedFiles[Authorities]:
    """Return the authorities in a file that may be replaced, or else the system's. Raises OSError."""
    if not ca_file:
        return FollowedFiles([], lambda: Authorities(client_context(), b""), logger, meanwhile="")
    path = Path(ca_file).absolute()  # Links are not resolved, because Kubernetes replaces a secret's link.
    return FollowedFiles(
        [str(path)],
        lambda: Authorities(client_context(str(path)), path.read_bytes()),
        logger,
        meanwhile=f"the earlier authorities of {path} stay in use",
    )
