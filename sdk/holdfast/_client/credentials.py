"""The credentials with which clients and workers connect to a cluster.

They consist of a certificate authority (CA), which verifies the nodes over TLS, and an access token.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field

from holdfast_proto.names.namespaces import NAMESPACE_HEADER, NAMESPACE_VARIABLE, display_name, parse_namespace
from holdfast_proto.network.token_file import TokenFile
from holdfast_proto.notation import text

SYSTEM = "system"


@dataclass(frozen=True, slots=True)
class Credentials:
    """The CA and token of a client. By default, clients read them from the environment: HOLDFAST_CA, and HOLDFAST_TOKEN
    or HOLDFAST_TOKEN_FILE. The files are read again when they change.
    """

    ca: str | None = None
    """A PEM file with the CAs that sign the nodes' certificates, or "system" for the system's trust store. None
    disables TLS.
    """
    token: str | None = field(default=None, repr=False)
    """An access token created by `holdfast token`."""
    _file: TokenFile | None = field(default=None, init=False, repr=False, compare=False)
    _namespace: str | None = field(default=None, init=False, repr=False)

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] | None = None) -> Credentials:
        """Read the credentials from the environment. Raises OSError if the token file can't be read."""
        given = os.environ if environment is None else environment
        ca = given.get("HOLDFAST_CA") or None
        token, path = given.get("HOLDFAST_TOKEN"), given.get("HOLDFAST_TOKEN_FILE")
        namespace = _namespace_in(given)
        if token or not path:
            return in_namespace(cls(ca, text.secret(token) if token else None), namespace)
        file = TokenFile(text.file_path(path))
        credentials = cls(ca, file.token())
        object.__setattr__(credentials, "_file", file)
        return in_namespace(credentials, namespace)

    def current_token(self) -> str | None:
        """Return the token for a new request. It differs from ``token`` once the token's file has been replaced."""
        return self.token if self._file is None else self._file.token()


def _namespace_in(environment: Mapping[str, str]) -> str | None:
    """An empty variable is not taken for absent: a template that lacks its value must not reach the default one."""
    return environment.get(NAMESPACE_VARIABLE)


def in_namespace(credentials: Credentials, name: str | None) -> Credentials:
    """Return credentials whose requests name this namespace, unless it is None. Raises BadNamespace."""
    if name is None:
        return credentials
    named = copy(credentials)
    object.__setattr__(named, "_namespace", parse_namespace(name))
    return named


def named_namespace(credentials: Credentials) -> str | None:
    """Return the namespace that requests name, or None if the token decides."""
    return credentials._namespace  # pyright: ignore[reportPrivateUsage]


def with_defaults(credentials: Credentials | None, namespace: str | None = None) -> Credentials:
    """Take from the environment what a user has not given. Raises OSError, Unreadable and BadNamespace."""
    credentials = in_namespace(credentials or Credentials.from_environment(), namespace)
    return in_namespace(credentials, _namespace_in(os.environ)) if named_namespace(credentials) is None else credentials


def metadata_of(credentials: Credentials) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata for a new request."""
    token, namespace = credentials.current_token(), named_namespace(credentials)
    authorization = () if token is None else (("authorization", f"Bearer {token}"),)
    return authorization if namespace is None else (*authorization, (NAMESPACE_HEADER, display_name(namespace)))
