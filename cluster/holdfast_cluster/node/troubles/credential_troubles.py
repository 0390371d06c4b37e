"""Detects the certificates, authorities and tokens of a node that expire, and the files that it can't read again."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from holdfast_cluster.core.security.security import Security
from holdfast_log.runtime.tls import EXPIRES_SOON_SECONDS, authority_expires_at, last_expires_at
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.text import one_line

AUTHORITY_EXPIRES_SOON_SECONDS = 28 * 86_400.0
"""A new authority must reach every client, which takes longer than the renewal of a certificate."""
TOKEN_IN_USE = timedelta(hours=25)
"""A token counts as in use for this long after a request, so that the warning about a nightly job's token stays."""
TOKENS_NAMED_MAX = 10
PROBLEM_CHARACTERS_MAX = 500


def find_credential_troubles(security: Security) -> Iterator[pb.Trouble]:
    yield from _failed_reloads(security)
    yield from find_expiring(security)
    yield from _expiring_authorities_of_servers(security)
    yield from _expiring_tokens(security)


def _failed_reloads(security: Security) -> Iterator[pb.Trouble]:
    readers = (security.tokens, security.clients, security.nodes, security.endpoints, security.identity)
    problems = [each.reload_problem() for each in readers if each is not None]
    if security.provider is not None:
        problems += security.provider.reload_problems()
    for problem in filter(None, problems):
        yield pb.Trouble(kind=pb.Trouble.RELOAD_FAILING, reason=one_line(problem, PROBLEM_CHARACTERS_MAX))


def _expiring_tokens(security: Security) -> Iterator[pb.Trouble]:
    """An expired token stays a warning, since its holder must not be able to make the status commands fail."""
    if security.tokens is None:
        return
    now = time.time()
    in_use = security.tokens.expiries(used_since=datetime.fromtimestamp(now, UTC) - TOKEN_IN_USE)
    expiries = sorted((at.timestamp(), name) for name, at in in_use.items())
    reasons = [_expiry(f"the token {name!r}", at, now) for at, name in expiries if at < now + EXPIRES_SOON_SECONDS]
    if len(reasons) > TOKENS_NAMED_MAX:
        reasons[TOKENS_NAMED_MAX:] = [f"and {len(reasons) - TOKENS_NAMED_MAX:,} more"]
    if reasons:
        yield pb.Trouble(kind=pb.Trouble.TOKEN_EXPIRING, reason="; ".join(reasons))


def _expiring_authorities_of_servers(security: Security) -> Iterator[pb.Trouble]:
    """The node does not know which authority of such a file is needed, so only the last to expire counts."""
    now, of_providers = time.time(), {} if security.provider is None else security.provider.authorities()
    for server, authorities in {"apps": security.endpoints.material.ca, **of_providers}.items():
        if 0 < (expires_at := last_expires_at(authorities)) < now + AUTHORITY_EXPIRES_SOON_SECONDS:
            reason = _expiry(f"the authority for {server}", expires_at, now)
            yield pb.Trouble(kind=pb.Trouble.CERTIFICATE_EXPIRING, circumstance=pb.Trouble.ORDINARY, reason=reason)


def _expiry(what: str, expires_at: float, now: float) -> str:
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_at))
    return f"{what} expired at {when}" if expires_at <= now else f"{what} is valid only until {when}"


def find_expiring(security: Security) -> Iterator[pb.Trouble]:
    """Yield the earliest expiry first, because the first report decides the severity."""
    now = time.time()
    for expires_at, notice_seconds, what in sorted(_expiries(security)):
        if 0 < expires_at < now + notice_seconds:
            yield pb.Trouble(
                kind=pb.Trouble.CERTIFICATE_EXPIRING,
                circumstance=pb.Trouble.EXPIRED if expires_at <= now else pb.Trouble.ORDINARY,
                reason=_expiry(what, expires_at, now),
            )


def _expiries(security: Security) -> Iterator[tuple[float, float, str]]:
    in_use = {"clients": security.clients, "nodes": security.nodes}
    materials = {audience: tls.material for audience, tls in in_use.items() if tls is not None}
    # No setting names the authority of the certificate for clients, but it is often one of the other two.
    known = b"\n".join([security.endpoints.material.ca, *(each.ca for each in materials.values())])
    for audience, material in materials.items():
        what = f"the certificate for {audience}"
        yield material.expires_at, EXPIRES_SOON_SECONDS, what
        of_authority = authority_expires_at(material.certificate, material.ca or known)
        yield of_authority, AUTHORITY_EXPIRES_SOON_SECONDS, f"the authority of {what}"
