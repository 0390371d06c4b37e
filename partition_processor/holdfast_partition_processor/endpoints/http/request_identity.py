"""Signs requests to HTTP endpoints, so that they can verify that a request comes from this cluster.

Each request carries a JSON Web Token that names the path and the object's key. It is signed with an Ed25519 key and
valid for a minute. Endpoints are configured with the public key, `publickeyv1_...`, and reject other requests.
"""

from __future__ import annotations

import json
import logging
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable
from typing import TYPE_CHECKING

from holdfast_proto.features.http_binding import BASE58_ALPHABET, PUBLIC_KEY_PREFIX, TOKEN_HEADER
from holdfast_proto.system.followed_files import FollowedFiles
from holdfast_proto.tls import read_pem

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

logger = logging.getLogger(__name__)

SCHEME = (b"x-restate-signature-scheme", b"v1")
VALID_SECONDS = 60
TOKEN_REUSE_SECONDS = 30
"""How long a token is reused for the same path and key. Signing costs as much as the rest of a request."""
CACHED_TOKENS_MAX = 10_000
POLL_INTERVAL_SECONDS = 1.0
"""How often the key file is checked for changes, while there are requests."""


class IdentityError(OSError):
    """The key can't be used. The message names the file and the reason."""


def make_key() -> bytes:
    """Generate a private key in PEM format."""
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    return Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def public_key(pem: bytes, path: str) -> str:
    """Return the public key in the format that endpoints are configured with. Raises IdentityError."""
    return _name(_read(pem, path))


class RequestIdentity:
    """Signs requests with the key in the PEM file at ``path``, which is reloaded when it changes."""

    def __init__(self, path: str, clock: Callable[[], float] = time.time) -> None:
        """Load the key. Raises IdentityError."""
        self._path = path
        self._clock = clock
        self._file = FollowedFiles([path], self._load, logger, meanwhile="the previous key stays in use")
        self._checked_at = clock()
        self._use(self._file.current())
        self._tokens: dict[tuple[str, str], tuple[float, bytes]] = {}

    def fields(self, path: str, key: str = "") -> tuple[tuple[bytes, bytes], ...]:
        """Return the signature headers for a request. ``path`` excludes the URI's prefix."""
        now = self._clock()
        if not 0 <= now - self._checked_at < POLL_INTERVAL_SECONDS:
            self._checked_at = now
            self._reload_if_changed()
        known = self._tokens.get((path, key))
        if known is None or not 0 <= now - known[0] < TOKEN_REUSE_SECONDS:
            if len(self._tokens) >= CACHED_TOKENS_MAX:
                self._tokens.clear()
            known = self._tokens[path, key] = now, self._sign(path, key, int(now))
        return SCHEME, (TOKEN_HEADER, known[1])

    def reload_problem(self) -> str:
        """Check the file for changes, and return why it can't be used, or nothing."""
        self._reload_if_changed()
        return self._file.problem

    def _reload_if_changed(self) -> None:
        if (key := self._file.current()) is not self._key:
            self._use(key)
            self._tokens.clear()
            logger.info("requests are now signed as %s", self.public_key)

    def _load(self) -> Ed25519PrivateKey:
        try:
            pem = read_pem(self._path, "private key")
        except OSError as error:
            raise IdentityError(f"identity key {error}") from error
        return _read(pem, self._path)

    def _use(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key = _name(key)
        self._head = _base64({"typ": "JWT", "alg": "EdDSA", "kid": self.public_key})

    def _sign(self, path: str, key: str, now: int) -> bytes:
        claims: dict[str, str | int] = {"aud": path, "exp": now + VALID_SECONDS, "iat": now, "nbf": now - VALID_SECONDS}
        if key:
            claims["sub"] = key
        signed = self._head + b"." + _base64(claims)
        return signed + b"." + urlsafe_b64encode(self._key.sign(signed)).rstrip(b"=")


def _read(pem: bytes, path: str) -> Ed25519PrivateKey:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    try:
        key = serialization.load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise IdentityError(f"identity key {path} holds no private key without a password (PEM, PKCS#8)") from error
    if not isinstance(key, Ed25519PrivateKey):
        raise IdentityError(f"identity key {path} is not an Ed25519 key; `holdfast identity` creates one")
    return key


def _name(key: Ed25519PrivateKey) -> str:
    return PUBLIC_KEY_PREFIX + base58(key.public_key().public_bytes_raw())


def base58(data: bytes) -> str:
    """Encode with Bitcoin's Base58 alphabet. Each leading zero byte becomes "1"."""
    number, text = int.from_bytes(data, "big"), ""
    while number:
        number, digit = divmod(number, 58)
        text = BASE58_ALPHABET[digit] + text
    return "1" * (len(data) - len(data.lstrip(b"\0"))) + text


def _base64(value: dict[str, str | int] | dict[str, str]) -> bytes:
    return urlsafe_b64encode(json.dumps(value, separators=(",", ":")).encode()).rstrip(b"=")
