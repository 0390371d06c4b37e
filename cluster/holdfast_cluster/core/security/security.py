"""Loads the certificates, tokens and keys that the [security] section of the configuration names."""

from __future__ import annotations

import logging
import os
import ssl
import stat
from typing import TYPE_CHECKING

import msgspec

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.rules import missing_security_settings
from holdfast_cluster.core.security.denials import Denial
from holdfast_cluster.core.security.tokens import Tokens, TokensError
from holdfast_log.runtime.tls import Tls, TlsFiles
from holdfast_partition_processor.endpoints.http.request_identity import RequestIdentity
from holdfast_proto.installation import missing_extra

if TYPE_CHECKING:
    from holdfast_cluster.core.security.sign_on.provider import Provider

logger = logging.getLogger(__name__)


class Security(msgspec.Struct, frozen=True):
    """A node's security material. A field that is None means that the feature is off."""

    clients: Tls | None
    nodes: Tls | None
    endpoints: Tls
    """Used for the endpoints that are registered with TLS."""
    tokens: Tokens | None
    identity: RequestIdentity | None
    """Signs the requests to HTTP endpoints."""
    provider: Provider | None
    """The sign-on provider, whose tokens ``tokens`` accepts too."""

    def endpoint_context(self) -> ssl.SSLContext:
        """Return the context for a new connection to an HTTPS endpoint, whose certificate must name its host."""
        context = self.endpoints.material.client
        context.check_hostname = True
        return context

    def deny(self, denial: Denial) -> None:
        if self.tokens is not None:
            self.tokens.deny(denial)

    @property
    def scheme(self) -> str:
        return "http" if self.clients is None else "https"


def open_provider(path: str, audience: str | None = None) -> Provider:
    """Raises TokensError."""
    try:
        from holdfast_cluster.core.security.sign_on.provider import Provider
    except ImportError as error:
        raise TokensError(str(missing_extra("sign-on", "sign-on"))) from error
    return Provider(path, audience)


def open_security(config: Config) -> Security:
    """Raises TlsError, TokensError, IdentityError."""
    given = config.security
    missing = missing_security_settings(config)
    if missing and not config.listen.on_unix_socket:  # Only its user can open the socket of an embedded node.
        what = "everyone who reaches %s has the access that %s would restrict (security.insecure is set)"
        logger.warning(what, config.listen.host, ", ".join(missing))
    clients, nodes = (
        TlsFiles(given.certificate, given.key),
        TlsFiles(given.node_certificate, given.node_key, given.node_ca),
    )
    for setting, path in (("security.key", given.key), ("security.node_key", given.node_key)):
        if path and os.path.exists(path) and os.stat(path).st_mode & stat.S_IROTH:
            logger.warning("%s: every user of this machine may read %s; chmod o-r %s", setting, path, path)
    provider = open_provider(given.sign_on) if given.sign_on else None
    return Security(
        clients=Tls(clients, protocols=("http/1.1",)) if given.certificate else None,
        nodes=Tls(nodes) if given.node_certificate else None,
        endpoints=Tls(TlsFiles(given.node_certificate, given.node_key, given.endpoint_ca)),
        tokens=Tokens(given.tokens or None, provider) if given.tokens or provider else None,
        identity=RequestIdentity(given.identity_key) if given.identity_key else None,
        provider=provider,
    )
