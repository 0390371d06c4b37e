"""The sign-on file, which names the providers and maps the claims of their tokens to roles."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Any

import msgspec

from holdfast_cluster.core.config.loading import parse_toml
from holdfast_cluster.core.security.permissions import ROLES
from holdfast_cluster.core.security.sign_on.oauth import OFFLINE_SCOPE, Client, SignOnFailed, check_url
from holdfast_cluster.core.security.tokens import BadEntry, Entry, TokensError, check_namespaces, check_services
from holdfast_proto.notation.text import Unreadable, read

SETTING = "security.sign_on"

_Text = Annotated[str, msgspec.Meta(min_length=1)]
_Scope = Annotated[str, msgspec.Meta(pattern=r"\A[!#-\[\]-~]+\Z")]
_ProviderName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z][a-z0-9_]{0,40}\Z")]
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


class IssuerSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The keys that say whose bearer tokens are accepted, and with which rights."""

    issuer: str
    audience: _Text | None = None
    name_claim: _Text = "sub"
    ca: _Text | None = None
    token_file: _Text | None = None
    grants: tuple[Grant, ...] = ()

    @property
    def wanted_claims(self) -> list[str]:
        """The names of the claims that the grants test."""
        return list(dict.fromkeys(name for grant in self.grants for name in grant.claims))


class SignOnSettings(IssuerSettings, frozen=True, forbid_unknown_fields=True):
    """The keys of the file, which docs/reference/permissions.md describes."""

    client_id: _Text | None = None
    client_secret_file: _Text | None = None
    cli_client_id: _Text | None = None
    cli_client_secret: _Text | None = None
    scopes: tuple[_Scope, ...] = ()
    parameters: dict[str, str] | None = None
    userinfo: bool = False
    grants_add_up: bool = False
    providers: dict[_ProviderName, IssuerSettings] = {}
    """Further providers, at which nobody signs in."""

    @property
    def issuers(self) -> dict[str, IssuerSettings]:
        """All providers by their names. That of the first is empty."""
        return {"": self, **self.providers}

    @property
    def audiences(self) -> list[str]:
        return [self.audience] if self.audience else [each for each in (self.client_id, self.cli_client_id) if each]

    @property
    def ui_client(self) -> Client | None:
        """A session is not renewed at the provider, so this client asks for no refresh token."""
        return self._client(self.client_id, tuple(each for each in self.scopes if each != OFFLINE_SCOPE))

    @property
    def cli_client(self) -> Client | None:
        client_id = self.cli_client_id or (None if self.client_secret_file else self.client_id)
        return self._client(client_id, self.scopes, self.cli_client_secret or "")

    def _client(self, client_id: str | None, scopes: tuple[str, ...], public_secret: str = "") -> Client | None:
        if client_id is None:
            return None
        implied = {"resource": self.audience} if self.audience and ":" in self.audience else {}
        return Client(
            issuer=self.issuer,
            client_id=client_id,
            audience=self.audience,
            scopes=scopes,
            parameters=implied if self.parameters is None else self.parameters,
            has_implied_resource=self.parameters is None and bool(implied),
            public_secret=public_secret,
            needs_userinfo=self.userinfo,
        )


def claim(claims: Mapping[str, Any], name: str) -> object:
    """Return a claim, or None. Dots lead into nested objects, whose own names may have dots, as kubernetes.io does."""
    if name == "email" and claims.get("email_verified") not in (True, "true"):
        return None  # Many providers let users enter any address.
    return _nested(claims, name)


def _nested(claims: Mapping[str, Any], name: str) -> object:
    if name in claims:
        return claims[name]
    for dot in (place for place, character in enumerate(name) if character == "."):
        inner = claims.get(name[:dot])
        if isinstance(inner, dict) and (found := _nested(inner, name[dot + 1 :])) is not None:
            return found
    return None


def _has(claims: Mapping[str, Any], name: str, wanted: str | bool) -> bool:
    found = claim(claims, name)
    if isinstance(found, str) and name in _SPACE_SEPARATED:
        found = found.split()
    return wanted in found if isinstance(found, list) else found == wanted


def read_settings(path: str) -> SignOnSettings:
    """Raises TokensError."""
    try:
        settings = msgspec.convert(parse_toml(read(path)), SignOnSettings)
        _check(settings)
    except OSError as error:
        raise TokensError(f"{SETTING}: {path} can't be read: {error.strerror}") from error
    except (Unreadable, msgspec.ValidationError, BadEntry, SignOnFailed) as error:
        raise TokensError(f"{SETTING}: {path}: {error}") from error
    return settings


def _check(settings: SignOnSettings) -> None:
    """Raises BadEntry, SignOnFailed."""
    if settings.client_secret_file and not settings.client_id:
        raise BadEntry("client_secret_file needs client_id")
    if settings.cli_client_secret and settings.cli_client_id in (None, settings.client_id):
        raise BadEntry("nodes tell cli_client_secret to everyone, so it needs a cli_client_id other than client_id")
    if settings.userinfo and not settings.grants_add_up:
        # A user who withholds the access token would escape an early grant that is meant to restrict them.
        raise BadEntry("userinfo needs grants_add_up = true")
    if len({each.issuer for each in settings.issuers.values()}) < len(settings.issuers):
        raise BadEntry("two providers have the same issuer")
    for name, each in settings.issuers.items():
        check_url(each.issuer)
        if name and each.audience is None:
            raise BadEntry(f"providers.{name} needs an audience")
        for number, grant in enumerate(each.grants, 1):
            _check_grant(f"grant {number} of providers.{name}" if name else f"grant {number}", grant)


def _check_grant(description: str, grant: Grant) -> None:
    try:
        if grant.role not in ROLES:
            raise BadEntry(f"role = {grant.role!r}: expected one of {', '.join(ROLES)}")
        check_services(grant.role, grant.services)
        check_namespaces(grant.namespaces)
    except BadEntry as error:
        raise BadEntry(f"{description}: {error}") from None
