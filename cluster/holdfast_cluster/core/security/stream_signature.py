"""Signs and verifies the URL with which a browser reads one invocation's stream without a token. This module is pure.

::

    /holdfast/stream/inv_…?expires=1767225600&by=shop&signature=…

The signature is an HMAC, under the cluster's key, of the invocation's id, the expiry, and the name and hash of the
token that requested the URL. So revoking or replacing that token revokes its URLs. The hash alone would not do as the
key, because the file of tokens is not secret.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64encode
from urllib.parse import parse_qsl

import msgspec

from holdfast_cluster.core.security.tokens import Entry

SIGNATURE_PARAMETER = b"signature="


class Signature(msgspec.Struct, frozen=True):
    """The query parameters of a signed URL."""

    expires_s: int
    """Seconds since 1970."""
    token_name: str
    """For a provider's token, the reference of its `Access`."""
    digest: str

    @staticmethod
    def create(key: bytes, invocation_id: bytes, expires_s: int, token_name: str, entry: Entry) -> Signature:
        signed = f"stream {invocation_id.hex()} {expires_s} {token_name} {entry.sha256}".encode()
        digest = urlsafe_b64encode(hmac.digest(key, signed, "sha256")).rstrip(b"=").decode()
        return Signature(expires_s, token_name, digest)

    @staticmethod
    def parse(query: bytes) -> Signature | None:
        """Return None if a parameter is missing or malformed."""
        given = dict(parse_qsl(query.decode("latin-1")))
        expires, name, digest = given.get("expires", ""), given.get("by", ""), given.get("signature", "")
        if not (expires.isascii() and expires.isdigit() and len(expires) < 19 and name and digest and digest.isascii()):
            return None
        return Signature(int(expires), name, digest)

    def query(self) -> str:
        return f"expires={self.expires_s}&by={self.token_name}&signature={self.digest}"

    def is_authentic(self, key: bytes, invocation_id: bytes, entry: Entry) -> bool:
        expected = Signature.create(key, invocation_id, self.expires_s, self.token_name, entry)
        return hmac.compare_digest(expected.digest, self.digest)
