"""Follows the sign-on file, passes each token to the provider that has issued it, and signs browsers in."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.routing.subscribers import Subscribers
from holdfast_cluster.core.security.denials import Denial
from holdfast_cluster.core.security.sign_on.issuer import Issuer, Rejection
from holdfast_cluster.core.security.sign_on.oauth import (
    CodeFlow,
    ProviderApi,
    ProviderUnavailable,
    SignOnFailed,
    unverified_claims,
)
from holdfast_cluster.core.security.sign_on.settings import SETTING, SignOnSettings, read_settings
from holdfast_cluster.core.security.sign_on.threads import RequestThreads
from holdfast_cluster.core.security.tokens import (
    PROVIDER_TOKEN_CHARACTERS_MAX,
    RELOAD_INTERVAL_SECONDS,
    Access,
    Entry,
    Explanation,
    Refusal,
    TokensError,
    check_writers,
)
from holdfast_proto.notation.text import Unreadable, read_secret
from holdfast_proto.system.followed_files import FollowedFiles

logger = logging.getLogger(__name__)

VERIFIED_MAX = 1_024
"""Tokens whose signatures need no second check. The oldest is dropped first."""


class UserRefused(SignOnFailed):
    """The provider has issued a token in a sign-in, but it gives no access."""

    def __init__(self, rejection: Rejection) -> None:
        super().__init__(rejection.explanation.told(rejection.refusal.value[1]))
        self.rejection = rejection

    def denial(self, what: str) -> Denial:
        return self.rejection.explanation.denial(what, self.rejection.refusal.value[1])


class Provider:
    """Implements `tokens.SignOn`. It has no keys until `start`."""

    def __init__(self, path: str, audience: str | None = None) -> None:
        """``audience`` replaces those of the file. Raises TokensError."""
        self.changed: Subscribers[[]] = Subscribers()
        self._path = path
        self._issuer_url: str | None = None
        self._file = FollowedFiles([path], self._read, logger, meanwhile="the earlier grants remain in force")
        self.settings = self._applied = self._file.current()
        self._issuer_url = self.settings.issuer
        self._verified: dict[str, Access | Rejection] = {}
        try:
            self._issuers = [self._open(name, audience) for name in self.settings.issuers]
            if audience is None:
                self._client_secret()
        except OSError as error:
            raise TokensError(f"{SETTING}: {path}: ca can't be loaded: {error}") from error
        except SignOnFailed as error:
            raise TokensError(f"{SETTING}: {path}: {error}") from error
        self._first = self._issuers[0]
        self._threads = RequestThreads("sign-on")  # Anyone can start a sign-in, so these are not shared.
        self._next_reload = 0.0

    def _open(self, name: str, audience: str | None) -> Issuer:
        """Raises OSError, SignOnFailed."""
        own = self.settings.issuers[name]
        audiences: Sequence[str] = [chosen] if (chosen := audience or own.audience) else self.settings.audiences
        if not audiences:
            raise SignOnFailed("set audience or client_id")
        token_file = None if own.token_file is None else Path(self._beside(own.token_file))
        api = ProviderApi(own.issuer, own.ca and self._beside(own.ca), token_file)
        api.own_authorization()
        return Issuer(name, self.settings, api, audiences, self._verified.clear)

    async def start(self, data_dir: Path | None) -> None:
        for each in self._issuers:
            file = f"sign-on-keys-{each.name}.json" if each.name else "sign-on-keys.json"
            await each.keys.start(None if data_dir is None else data_dir / file)

    def close(self) -> None:
        for each in self._issuers:
            each.keys.close()

    def grants(self) -> dict[str, Entry]:
        self._reload()
        remark = ", added to the others" if self.settings.grants_add_up else ""
        return {
            f"grant {number} for {grant.claims} at {each.issuer}{remark}": grant.entry()
            for each in self.settings.issuers.values()
            for number, grant in enumerate(each.grants, 1)
        }

    def challenge(self) -> bytes:
        return msgspec.json.encode(self.settings.cli_client)

    # ------------------------------------------------------------ tokens

    def verify(self, token: str) -> Access | Refusal:
        found = self._check(token)
        return found.refusal if isinstance(found, Rejection) else found

    async def verify_waiting(self, token: str) -> Access | Refusal:
        found = self._remember(token, await self._issuer_of(token).check_waiting(token))
        return found.refusal if isinstance(found, Rejection) else found

    def explain(self, token: str) -> Explanation:
        found = self._check(token)
        return found.explanation if isinstance(found, Rejection) else Explanation()

    def resolve(self, reference: str) -> Access | None:
        self._reload()
        return next((found for each in self._issuers if (found := each.resolve(reference)) is not None), None)

    def _check(self, token: str) -> Access | Rejection:
        self._reload()
        if (known := self._verified.get(token)) is not None:
            return known
        if len(token) > PROVIDER_TOKEN_CHARACTERS_MAX:
            return Rejection(Refusal.TOO_LONG)
        return self._remember(token, self._issuer_of(token).check(token))

    def _remember(self, token: str, found: Access | Rejection) -> Access | Rejection:
        """Keep the result for an authentic token. Forged ones must not push it out."""
        if isinstance(found, Access) or found.refusal is Refusal.NO_GRANT:
            if len(self._verified) >= VERIFIED_MAX:
                del self._verified[next(iter(self._verified))]
            self._verified[token] = found
        return found

    def _issuer_of(self, token: str) -> Issuer:
        """Return the provider that a token names, or else the first, which refuses it."""
        named = unverified_claims(token).get("iss") if len(self._issuers) > 1 else None
        return next((each for each in self._issuers if each.api.issuer == named), self._first)

    # ------------------------------------------------------------ the web UI's code flow

    async def start_sign_in(self, flow: CodeFlow) -> str:
        """Return the URL to which the browser goes. Raises SignOnFailed."""
        return flow.url(await self._first.keys.endpoints())

    async def finish_sign_in(self, flow: CodeFlow, query: str, expires_s: int) -> Access | None:
        """Return the access of the user who came back with ``query``, until ``expires_s``. Raises SignOnFailed.

        None means that a second attempt is needed; see `Client.needs_resource`.
        """
        issuer, client, grant = self._first, flow.client, flow.grant(query)
        endpoints = await issuer.keys.endpoints()
        issued = await self._threads.run(lambda: issuer.api.redeem(endpoints, client, grant, self._client_secret()))
        id_claims = await issuer.claims_waiting(issued.id_token, [client.client_id])
        if isinstance(id_claims, Rejection):
            raise _failure(id_claims)
        if id_claims.get("nonce") != flow.nonce:
            raise SignOnFailed("the provider's ID token belongs to another sign-in; try again")
        if client.needs_resource(issued):
            return None
        self._reload()
        if isinstance(access := await issuer.check_waiting(client.bearer(issued), expires_s), Rejection):
            raise _failure(access)
        return access

    # ------------------------------------------------------------ files

    def reload_problems(self) -> Iterator[str]:
        """Check the files for changes. Yield, for each file and for the providers' keys, why it is stale or nothing."""
        self._reload()
        yield self._file.problem
        for each in self._issuers:
            yield each.api.reload_problem()
            yield each.keys.reload_problem()
        try:
            self._client_secret()
        except SignOnFailed as error:
            yield f"{SETTING}: {self._path}: {error}"

    def authorities(self) -> dict[str, bytes]:
        """Return the content of each provider's file ``ca``, by issuer. It is empty without such a file."""
        return {each.api.issuer: each.api.authorities() for each in self._issuers}

    def _client_secret(self) -> str:
        name = self.settings.client_secret_file
        try:
            return "" if name is None else read_secret(self._beside(name))
        except OSError as error:
            raise SignOnFailed("client_secret_file must be a readable file with one word") from error
        except Unreadable as error:
            raise SignOnFailed(f"client_secret_file {error}") from error

    def _beside(self, name: str) -> str:
        return str(Path(self._path).parent / name)

    def _reload(self) -> None:
        """Apply changed grants. Requests trigger this, as they do for the token file."""
        if (now := time.monotonic()) < self._next_reload:
            return
        self._next_reload = now + RELOAD_INTERVAL_SECONDS
        if (latest := self._file.current()) is not self._applied:
            self._apply(latest)
            self.changed.notify()

    def _read(self) -> SignOnSettings:
        """Raises TokensError."""
        check_writers(SETTING, self._path)
        found = read_settings(self._path)
        if self._issuer_url not in (None, found.issuer):  # Its grants are not meant for the present provider's users.
            raise TokensError(f"{SETTING}: {self._path}: another issuer needs a restart")
        return found

    def _apply(self, changed: SignOnSettings) -> None:
        present, self._applied = self.settings, changed
        grants = {each.issuer: each.grants for each in changed.issuers.values()}
        self.settings = replace(
            present,
            grants=changed.grants,
            grants_add_up=changed.grants_add_up,
            userinfo=changed.userinfo,
            providers={
                name: replace(each, grants=grants.get(each.issuer, ())) for name, each in present.providers.items()
            },
        )
        for each in self._issuers:
            each.file = self.settings
        self._verified.clear()
        if changed != self.settings:
            logger.warning("%s: changes outside of the grants apply after a restart", self._path)


def _failure(rejection: Rejection) -> SignOnFailed:
    status, message = rejection.refusal.value
    return ProviderUnavailable(rejection.explanation.told(message)) if status == 503 else UserRefused(rejection)
