"""Turns a provider's token into the access that the grants of the sign-on file give it."""

from __future__ import annotations

import asyncio
import logging
import time
from base64 import urlsafe_b64decode
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.routing.subscribers import Subscribers
from holdfast_cluster.core.security.sign_on.keys import ProviderKeys
from holdfast_cluster.core.security.sign_on.oauth import (
    CodeFlow,
    ProviderApi,
    ProviderUnavailable,
    SignOnFailed,
    base64url,
)
from holdfast_cluster.core.security.sign_on.settings import SETTING, SignOnSettings, claim, read_settings
from holdfast_cluster.core.security.tokens import (
    PROVIDER_TOKEN_CHARACTERS_MAX,
    RELOAD_INTERVAL_SECONDS,
    Access,
    Entry,
    Refusal,
    TokensError,
    file_stamp,
)
from holdfast_proto.text import Unreadable, read_secret

logger = logging.getLogger(__name__)

T = TypeVar("T")

KEYS_FILE = "sign-on-keys.json"
NAME_CHARACTERS_MAX = 255
"""The longest subject that OpenID Connect allows."""
VERIFIED_MAX = 1_024
"""Tokens whose signatures need no second check. The oldest is dropped first."""
SIGN_INS_MAX = 16
"""Concurrent requests to the provider for browsers. Anyone can start them, so they have threads of their own."""
_EXPIRES_S_MAX = 2**33
_REFERENCE_PREFIX = "oidc."
"""No name in the token file has a dot."""


class _Identity(msgspec.Struct, frozen=True, array_like=True):
    """What remains of a verified token. Encoded, it is the reference of its `Access`."""

    name: str
    condition_ids: tuple[str, ...]
    expires_s: Annotated[int, msgspec.Meta(ge=0, le=_EXPIRES_S_MAX)]


class Provider:
    """Implements `tokens.SignOn`. It has no keys until `start`."""

    def __init__(self, path: str, audience: str | None = None) -> None:
        """``audience`` replaces that of the file. Raises TokensError."""
        self.changed: Subscribers[[]] = Subscribers()
        self._path = path
        self._stamp = file_stamp(SETTING, path)
        self.settings = settings = read_settings(path)
        self._audiences = settings.audiences if audience is None else [audience]
        if not self._audiences:
            raise TokensError(f"{SETTING}: {path}: set audience or client_id")
        try:
            self._api = ProviderApi(settings.issuer, settings.ca and self._beside(settings.ca))
            if audience is None:
                self._client_secret()
        except OSError as error:
            raise TokensError(f"{SETTING}: {path}: ca can't be loaded: {error}") from error
        except SignOnFailed as error:
            raise TokensError(f"{SETTING}: {path}: {error}") from error
        self._verified: dict[str, Access | Refusal] = {}
        self._keys = ProviderKeys(self._api, self._verified.clear)
        self._threads = ThreadPoolExecutor(SIGN_INS_MAX, thread_name_prefix="sign-on")
        self._free_threads = asyncio.Semaphore(SIGN_INS_MAX)
        self._problem = ""
        self._next_reload = 0.0

    async def start(self, data_dir: Path | None) -> None:
        await self._keys.start(None if data_dir is None else data_dir / KEYS_FILE)

    def close(self) -> None:
        self._keys.close()

    async def refresh_keys(self) -> bool:
        return await self._keys.refresh()

    def grants(self) -> dict[str, Entry]:
        self._reload()
        issuer, numbered = self.settings.issuer, enumerate(self.settings.grants, 1)
        return {f"grant {number} for {grant.claims} at {issuer}": grant.entry() for number, grant in numbered}

    def challenge(self) -> bytes:
        return msgspec.json.encode(self.settings.cli_client)

    # ------------------------------------------------------------ tokens

    def verify(self, token: str) -> Access | Refusal:
        self._reload()
        if (known := self._verified.get(token)) is not None:
            return known
        if len(token) > PROVIDER_TOKEN_CHARACTERS_MAX:
            return Refusal.TOO_LONG
        claims = self._keys.verify(token, self._audiences)
        if isinstance(claims, Refusal):
            return claims
        if len(self._verified) >= VERIFIED_MAX:
            del self._verified[next(iter(self._verified))]
        access = self._verified[token] = self._access_of(claims, int(claims["exp"]))
        return access

    def resolve(self, reference: str) -> Access | None:
        self._reload()
        try:
            encoded = urlsafe_b64decode(reference.removeprefix(_REFERENCE_PREFIX) + "==")
            return self._access(msgspec.json.decode(encoded, type=_Identity))
        except (ValueError, msgspec.DecodeError, RecursionError):
            return None

    def _access_of(self, claims: Mapping[str, Any], expires_s: int) -> Access | Refusal:
        settings = self.settings
        # The prefixes keep these two kinds of names apart from each other, and from those in the token file.
        prefix, name = "oidc:", claim(claims, settings.name_claim)
        if name is None:
            prefix, name = "oidc-sub:", claims["sub"]
        if not (isinstance(name, str) and name.isprintable() and 0 < len(name) <= NAME_CHARACTERS_MAX):
            return Refusal.INVALID
        if "cnf" in claims or "events" in claims:  # It is bound to a key, or announces a logout: no bearer token.
            return Refusal.INVALID
        matched = {grant.condition_id(settings.issuer) for grant in settings.grants if grant.matches(claims)}
        identity = _Identity(prefix + name, tuple(sorted(matched)), min(expires_s, _EXPIRES_S_MAX))
        return self._access(identity) or Refusal.NO_GRANT

    def _access(self, identity: _Identity) -> Access | None:
        expires = datetime.fromtimestamp(identity.expires_s, UTC)
        entries = [
            grant.entry(expires)
            for grant in self.settings.grants
            if grant.condition_id(self.settings.issuer) in identity.condition_ids
        ]
        reference = _REFERENCE_PREFIX + base64url(msgspec.json.encode(identity))
        return Access.of(identity.name, reference, entries) if entries else None

    # ------------------------------------------------------------ the web UI's code flow

    async def start_sign_in(self, flow: CodeFlow) -> str:
        """Return the URL to which the browser goes. Raises SignOnFailed."""
        return flow.url(await self._in_thread(self._api.discover))

    async def finish_sign_in(self, flow: CodeFlow, query: str, expires_s: int) -> Access:
        """Return the access of the user who came back with ``query``, until ``expires_s``. Raises SignOnFailed."""
        api, grant = self._api, flow.grant(query)
        issued = await self._in_thread(lambda: api.redeem(api.discover(), flow.client, grant, self._client_secret()))
        if (await self._claims(issued.id_token, [flow.client.client_id])).get("nonce") != flow.nonce:
            raise SignOnFailed("the provider's ID token belongs to another sign-in; try again")
        claims = await self._claims(flow.client.bearer(issued), self._audiences)
        self._reload()
        access = self._access_of(claims, expires_s)
        if isinstance(access, Refusal):
            raise SignOnFailed(f"{access.value[1]} (the token has the claims {', '.join(sorted(claims))[:300]})")
        return access

    async def _claims(self, token: str, audiences: Sequence[str]) -> dict[str, Any]:
        claims = self._keys.verify(token, audiences)
        if claims is Refusal.UNKNOWN_KEY and await self._keys.refresh():
            claims = self._keys.verify(token, audiences)
        if isinstance(claims, Refusal):
            raise SignOnFailed(f"the provider's token is refused: {claims.value[1]}")
        return claims

    async def _in_thread(self, request: Callable[[], T]) -> T:
        if self._free_threads.locked():
            raise ProviderUnavailable("too many sign-ins are waiting for the provider; try again")
        async with self._free_threads:
            return await asyncio.get_running_loop().run_in_executor(self._threads, request)

    # ------------------------------------------------------------ files

    def _client_secret(self) -> str:
        name = self.settings.client_secret_file
        try:
            return "" if name is None else read_secret(self._beside(name))
        except (OSError, Unreadable) as error:
            raise SignOnFailed("client_secret_file must be a readable file with one word") from error

    def _beside(self, name: str) -> str:
        return str(Path(self._path).parent / name)

    def _reload(self) -> None:
        """Apply changed grants. Requests trigger this, as they do for the token file."""
        if (now := time.monotonic()) < self._next_reload:
            return
        self._next_reload = now + RELOAD_INTERVAL_SECONDS
        try:
            if (stamp := file_stamp(SETTING, self._path)) != self._stamp:
                self._apply(read_settings(self._path))
                self._stamp = stamp
                self.changed.notify()
            self._problem = ""
        except TokensError as error:
            if self._problem != str(error):
                self._problem = str(error)
                logger.error("%s; the earlier grants remain in force", error)

    def _apply(self, changed: SignOnSettings) -> None:
        if changed.issuer != self.settings.issuer:  # Its grants are not meant for the users of the present provider.
            raise TokensError(f"{SETTING}: {self._path}: another issuer needs a restart")
        self.settings = replace(self.settings, grants=changed.grants)
        self._verified.clear()
        logger.info("%d grants were read again from %s", len(changed.grants), self._path)
        if changed != self.settings:
            logger.warning("%s: changes outside of the grants apply after a restart", self._path)
