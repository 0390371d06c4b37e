"""A certificate or an authority that expires soon is a warning, and one that has expired is an error."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from holdfast_cluster.core.troubles.kinds import severity_name
from holdfast_cluster.core.troubles.node_troubles import NodeTroubles
from holdfast_cluster.node.troubles.credential_troubles import find_expiring
from holdfast_log.runtime.tls import authority_expires_at, expires_at

KEY = Ed25519PrivateKey.generate()


def issued(subject: str, issuer: str, days: int) -> bytes:
    now, names = datetime.now(UTC), (x509.Name.from_rfc4514_string(f"CN={each}") for each in (issuer, subject))
    builder = x509.CertificateBuilder(*names, KEY.public_key(), 1)
    builder = builder.not_valid_before(now - timedelta(days=100)).not_valid_after(now + timedelta(days=days))
    return builder.sign(KEY, None).public_bytes(Encoding.PEM)


def tls(certificate: bytes, ca: bytes) -> SimpleNamespace:
    return SimpleNamespace(material=SimpleNamespace(certificate=certificate, ca=ca, expires_at=expires_at(certificate)))


@pytest.mark.parametrize("audience", ["clients", "nodes"])
@pytest.mark.parametrize(
    ("own_days", "authority_days", "expected"),
    [(20, 40, []), (2, 40, ["warning"]), (90, 20, ["warning"]), (-1, 20, ["error"]), (2, -1, ["error"])],
)
def test_the_earliest_expiry_decides(audience: str, own_days: int, authority_days: int, expected: list[str]) -> None:
    own, authority = issued("n1", "root", own_days), issued("root", "root", authority_days)
    if audience == "clients":
        security = SimpleNamespace(clients=tls(own, b""), nodes=None, endpoints=tls(own, authority))
    else:
        security = SimpleNamespace(clients=None, nodes=tls(own, authority), endpoints=tls(own, b""))
    troubles = NodeTroubles("n1")
    troubles.add(partial(find_expiring, security))
    assert [severity_name(each) for each in troubles.find()] == expected


def test_only_the_newest_authorities_above_a_certificate_count() -> None:
    for chance in map(Random, range(30)):
        depth = chance.randint(0, 3)
        own, *above = (issued(f"c{n}", f"c{min(n + 1, depth)}", chance.randint(1, 20_000)) for n in range(depth + 1))
        others = [own, *above, issued("unrelated", "unrelated", -1), issued(f"c{depth}", f"c{depth}", -1)]
        others.append(b"-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n")
        chance.shuffle(others)
        found = authority_expires_at(own + others[0], b"".join(others[1:]))
        assert found == min(map(expires_at, above), default=0)
