"""The sign-on file, which names the provider and maps the claims of its tokens to roles."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Any

import msgspec

from holdfast_cluster.core.config.loading import parse_toml
from holdfast_cluster.core.security.permissions import ROLES
from holdfast_cluster.core.security.sign_on.oauth import Client, SignOnFailed, check_url
from holdfast_cluster.core.security.tokens import BadEntry, Entry, TokensError, check_namespaces, check_services
from holdfast_proto.text import Unreadable, read

SETTING = "security.sign_on"

_Text = Annotated[str, msgspec.Meta(min_length=1)]
_Scope = Annotated[str, msgspec.Meta(pattern=r"\A[!#-\[\]-~]+\Z")]
_SPACE_SEPARATED = ("scope", "scp")


class Grant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A role for the tokens that have all of ``claims``. The other fields are those of an entry of the token file."""

    claims: Annotated[dict[str, _Text | bool], msgspec.Meta(min_length=1)]
    role: str
    namespaces: tuple[str, ...] | None = None
    services: tuple[str, ...] | None = None

    def matches(self, claims: Mapping[str, Any]) -> bool:
        return all(_has(claims, name, wanted) for name, wanted in self.claims.items())

    def entry(self, expires: datetime | None = None) -> Entry:
        return Entry(self.role, sha256="", expires=expires, services=self.services, namespaces=self.namespaces)

    def condition_id(self, issuer: str) -> str:
        """Return a short name for ``claims``. Sessions keep these, because a user's claims may not fit in a cookie."""
        return hashlib.sha256(msgspec.json.encode([issuer, self.claims], order="sorted")).hexdigest()[:16]


class SignOnSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The keys of the file, which docs/access-rules.md describes."""

    issuer: str
    audience: _Text | None = None
    client_id: _Text | None = None
    client_secret_file: _Text | None = None
    cli_client_id: _Text | None = None
    scopes: tuple[_Scope, ...] = ()
    parameters: dict[str, str] | None = None
    name_claim: _Text = "sub"
    ca: _Text | None = None
    grants: tuple[Grant, ...] = ()

    @property
    def audiences(self) -> list[str]:
        return [self.audience] if self.audience else [each for each in (self.client_id, self.cli_client_id) if each]

    @property
    def ui_client(self) -> Client | None:
        return self._client(self.client_id)

    @property
    def cli_client(self) -> Client | None:
        return self._client(self.cli_client_id or (None if self.client_secret_file else self.client_id))

    def _client(self, client_id: str | None) -> Client | None:
        parameters = self.parameters
        if parameters is None:  # RFC 8707
            parameters = {"resource": self.audience} if self.audience and ":" in self.audience else {}
        return None if client_id is None else Client(self.issuer, client_id, self.audience, self.scopes, parameters)


def claim(claims: Mapping[str, Any], name: str) -> object:
    """Return a claim, or None. Dots lead into nested objects, unless a claim has that very name."""
    if name == "email" and claims.get("email_verified") not in (True, "true"):
        return None  # Many providers let users enter any address.
    if name in claims:
        return claims[name]
    found: object = claims
    for part in name.split("."):
        found = found.get(part) if isinstance(found, dict) else None
    return found


def _has(claims: Mapping[str, Any], name: str, wanted: str | bool) -> bool:
    found = claim(claims, name)
    if isinstance(found, str) and name in _SPACE_SEPARATED:
        found = found.split()
    return wanted in found if isinstance(found, list) else found == wanted


def read_settings(path: str) -> SignOnSettings:
    """Raises TokensError."""
    try:
        settings = msgspec.convert(parse_toml(read(path)), SignOnSettings)
        check_url(settings.issuer)
        if settings.client_secret_file and not settings.client_id:
            raise BadEntry("client_secret_file needs client_id")
        for number, grant in enumerate(settings.grants, 1):
            _check_grant(number, grant)
    except OSError as error:
        raise TokensError(f"{SETTING}: {path} can't be read: {error.strerror}") from error
    except (Unreadable, msgspec.ValidationError, BadEntry, SignOnFailed) as error:
        raise TokensError(f"{SETTING}: {path}: {error}") from error
    return settings


def _check_grant(number: int, grant: Grant) -> None:
    try:
        if grant.role not in ROLES:
            raise BadEntry(f"role = {grant.role!r}: expected one of {', '.join(ROLES)}")
        check_services(grant.role, grant.services)
        check_namespaces(grant.namespaces)
    except BadEntry as error:
        raise BadEntry(f"grant {number}: {error}") from None
