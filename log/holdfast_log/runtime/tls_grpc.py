"""Adapts a node's `Tls` identity to gRPC servers and channels."""

from __future__ import annotations

from collections.abc import Mapping

import grpc

from holdfast_log.runtime.tls import Tls, TlsMaterial


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return credentials that are checked at each handshake, so changed files apply from the next connection on."""
    used = tls.material

    def changed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal used
        material = tls.material
        if material is used:
            return None
        used = material
        return _configuration(material)

    # The type stubs don't allow None, which means "unchanged".
    return grpc.dynamic_ssl_server_credentials(_configuration(used), changed, bool(used.ca))  # type: ignore[arg-type]


def _configuration(material: TlsMaterial) -> grpc.ServerCertificateConfiguration:
    pair = [(material.key, material.certificate)]
    return grpc.ssl_server_certificate_configuration(pair, material.ca or None)


def channel_credentials(tls: Tls) -> grpc.ChannelCredentials:
    material = tls.material
    return grpc.ssl_channel_credentials(material.ca or None, material.key or None, material.certificate or None)


def peer_names(auth_context: Mapping[str, object]) -> frozenset[str] | None:
    """Return the names in the peer's certificate from `ServicerContext.auth_context`, like `connections.names`."""
    found = auth_context.get("x509_subject_alternative_name")
    if not isinstance(found, list | tuple):
        return None
    return frozenset(name.decode() for name in found if isinstance(name, bytes))
