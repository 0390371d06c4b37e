"""The tokens that `holdfast login` has stored, in one private file for each address, and their renewal."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from holdfast_cluster.cli.common.failure import FAILED, UNAVAILABLE, CommandFailed
from holdfast_cluster.core.security.private_files import write_private
from holdfast_cluster.core.security.rewriting import open_private
from holdfast_cluster.core.security.sign_on.oauth import (
    Client,
    Issued,
    ProviderApi,
    ProviderUnavailable,
    SignOnFailed,
    unverified_claims,
)
from holdfast_proto.system.platforms import lock_file

RENEWAL_MARGIN_SECONDS = 30
"""A token is renewed this long before it expires, because the node's clock may be ahead."""


class Login(msgspec.Struct, frozen=True):
    client: Client
    token: str
    expires_s: float
    refresh_token: str | None

    @staticmethod
    def of(client: Client, issued: Issued, earlier_refresh_token: str | None = None) -> Login:
        """Raises SignOnFailed. The signature is not checked here, because only nodes rely on the token."""
        token = client.bearer(issued)
        if not isinstance(expires_s := unverified_claims(token).get("exp"), int | float):
            raise SignOnFailed("the provider's token has no expiry")
        return Login(client, token, expires_s, issued.refresh_token or earlier_refresh_token)

    @property
    def is_fresh(self) -> bool:
        return time.time() < self.expires_s - RENEWAL_MARGIN_SECONDS

    def renewed(self) -> Login:
        """Raises SignOnFailed."""
        if self.refresh_token is None:
            raise SignOnFailed("the provider issued no refresh token; it may need the scope offline_access")
        api, grant = (
            ProviderApi(self.client.issuer),
            {"grant_type": "refresh_token", "refresh_token": self.refresh_token},
        )
        return Login.of(self.client, api.redeem(api.discover(), self.client, grant), self.refresh_token)


class LoginFile:
    """All methods raise CommandFailed."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def token(self) -> str:
        """Return a token that has not expired."""
        if (login := self._read()).is_fresh:
            return login.token
        with self._locked():  # A provider revokes the whole login if it sees one refresh token twice.
            if (login := self._read()).is_fresh:
                return login.token
            try:
                login = login.renewed()
            except SignOnFailed as error:
                if time.time() < login.expires_s:
                    return login.token
                if isinstance(error, ProviderUnavailable):
                    raise CommandFailed(f"the login can't be renewed now: {error}", UNAVAILABLE) from None
                raise CommandFailed(f"the login has expired ({error}); run `holdfast login`", FAILED) from None
            write_private(self._path, login)
            return login.token

    def store(self, login: Login) -> None:
        with self._locked():
            write_private(self._path, login)

    def remove(self) -> Login:
        with self._locked():
            try:
                return self._read()
            finally:
                self._path.unlink(missing_ok=True)

    def _read(self) -> Login:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=Login)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise CommandFailed(f"there is no usable login in {self._path}; run `holdfast login`", FAILED) from error

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(self._path.with_suffix(".lock"), "w", opener=open_private) as lock:
                lock_file(lock.fileno(), waits=True)
                yield
        except OSError as error:
            raise CommandFailed(f"{self._path} can't be written: {error.strerror}", FAILED) from error
