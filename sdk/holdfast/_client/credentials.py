"""The credentials with which clients and workers connect to a cluster.

They consist of a certificate authority (CA), which verifies the nodes over TLS, and an access token.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field

from holdfast_proto import text

SYSTEM = "system"


@dataclass(frozen=True, slots=True)
class Credentials:
    """The CA and token of a client. By default, clients read them from the environment: HOLDFAST_CA, and HOLDFAST_TOKEN
    or HOLDFAST_TOKEN_FILE.
    """

    ca: str | None = None
    """A PEM file with the CAs that sign the nodes' certificates, or "system" for the system's trust store. None
    disables TLS.
    """
    token: str | None = field(default=None, repr=False)
    """An access token created by `holdfast token`."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] | None = None) -> Credentials:
        """Read the credentials from the environment. Raises OSError if the token file can't be read."""
        given = os.environ if environment is None else environment
        token, file = given.get("HOLDFAST_TOKEN"), given.get("HOLDFAST_TOKEN_FILE")
        if not token and file:
            token = text.read_secret(text.file_path(file))
        return cls(given.get("HOLDFAST_CA") or None, text.secret(token) if token else None)
