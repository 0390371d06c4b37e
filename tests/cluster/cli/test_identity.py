"""`holdfast identity`: the key that signs requests to HTTP endpoints."""

from __future__ import annotations

import base64
import json
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from holdfast_cluster.cli.node.identity import identity
from holdfast_partition_processor.endpoints.http.request_identity import (
    TOKEN_REUSE_SECONDS,
    IdentityError,
    RequestIdentity,
    base58,
    make_key,
    public_key,
)


def test_a_key_is_created_once_and_its_public_key_is_printed(tmp_path: Path) -> None:
    path = tmp_path / "identity.pem"
    created = CliRunner().invoke(identity, [str(path)], catch_exceptions=False)
    assert created.output.startswith("publickeyv1_")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert CliRunner().invoke(identity, [str(path)], catch_exceptions=False).output == created.output
    path.write_text("no key")
    assert "holds no private key" in CliRunner().invoke(identity, [str(path)]).output


def test_base58_uses_the_bitcoin_alphabet() -> None:
    assert base58(b"Hello World!") == "2NEpo7TZRRrLZSi2U"
    assert base58(bytes.fromhex("0000287fb4cd")) == "11233QC4"


def decoded(part: bytes) -> dict[str, object]:
    found = json.loads(base64.urlsafe_b64decode(part + b"=" * (-len(part) % 4)))
    assert isinstance(found, dict)
    return found


def test_requests_are_signed_for_their_path_and_key_and_the_key_file_is_reloaded(tmp_path: Path) -> None:
    path, now = tmp_path / "identity.pem", [1_000_000.0]
    path.write_bytes(make_key())
    signing = RequestIdentity(str(path), lambda: now[0])
    scheme, (name, token) = signing.fields("/invoke/Counter/add", "k")
    assert scheme == (b"x-restate-signature-scheme", b"v1")
    assert name == b"x-restate-jwt-v1"
    head, claims, signature = token.split(b".")
    assert decoded(head) == {"typ": "JWT", "alg": "EdDSA", "kid": public_key(path.read_bytes(), "")}
    assert decoded(claims) == {
        "aud": "/invoke/Counter/add", "sub": "k", "iat": 1_000_000, "nbf": 999_940, "exp": 1_000_060,
    }  # fmt: skip
    public: Ed25519PublicKey = signing._key.public_key()
    public.verify(base64.urlsafe_b64decode(signature + b"=="), head + b"." + claims)
    assert signing.fields("/invoke/Counter/add", "k")[1][1] == token, "signatures are cached"
    now[0] += TOKEN_REUSE_SECONDS
    assert signing.fields("/invoke/Counter/add", "k")[1][1] != token, "and renewed before they expire"
    path.write_bytes(make_key())
    now[0] += 2
    signing.fields("/discover")
    assert signing.public_key == public_key(path.read_bytes(), "")
    path.write_text("half of a k")
    now[0] += 2
    assert signing.fields("/discover"), "the previous key stays in use"


def test_keys_of_another_kind_are_refused(tmp_path: Path) -> None:
    from cryptography.hazmat.primitives import serialization as s
    from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key

    path = tmp_path / "ec.pem"
    key = generate_private_key(SECP256R1())
    path.write_bytes(key.private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.NoEncryption()))
    with pytest.raises(IdentityError, match="not an Ed25519 key"):
        RequestIdentity(str(path))
    locked = Ed25519PrivateKey.generate()
    path.write_bytes(locked.private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.BestAvailableEncryption(b"x")))
    with pytest.raises(IdentityError, match="without a password"):
        RequestIdentity(str(path))
    with pytest.raises(IdentityError, match="can't be read"):
        RequestIdentity(str(tmp_path / "none"))
