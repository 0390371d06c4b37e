"""The sessions of the web UI, which are signed cookies, so that every node accepts them without a lookup.

::

    ID:STARTED:ACTIVE:REFERENCE:SIGNATURE

The cookie holds no token. It refers to an `Access`, whose present rights apply, and its signature covers the hash of a
token from the file, so replacing that token ends its sessions. Activity replaces the cookie.

Nodes share a key and the list of the sessions that have signed out, and keep both in a file, so that signing in needs
no quorum. A node that has never had that key signs with one of its own, which other nodes don't accept.
"""

from __future__ import annotations

import hmac
import secrets
import time
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.config.config import SecurityConfig
from holdfast_cluster.core.security.tokens import Access, Tokens

SIGNED_OUT_MAX = 1_000
"""Nodes exchange the whole list. Beyond this, sessions drop out of it; see `Sessions._trim`."""


class Session(msgspec.Struct, frozen=True):
    id: str
    started_s: int
    active_s: int
    access: Access


class SharedState(msgspec.Struct, frozen=True):
    key: bytes = b""
    signed_out: dict[str, tuple[int, str]] = {}
    """By a session's id: when it would expire at the latest, and its user's name."""


class Sessions:
    def __init__(self, tokens: Tokens, config: SecurityConfig, clock: Callable[[], float] = time.time) -> None:
        self.tokens = tokens
        self.idle_seconds = config.session_idle_ms // 1000
        self.lifetime_seconds = config.session_lifetime_ms // 1000
        self.shared = SharedState()
        """Replaced by `merge` only."""
        self._own_key = secrets.token_bytes(32)
        self._clock = clock

    def start(self, access: Access) -> str:
        """Return the cookie of a new session."""
        now = int(self._clock())
        return self._cookie(Session(secrets.token_urlsafe(12), started_s=now, active_s=now, access=access))

    def renew(self, session: Session) -> str:
        """Return the cookie of a session whose user has just been active."""
        return self._cookie(replace(session, active_s=int(self._clock())))

    def end(self, session: Session) -> None:
        self.merge(
            SharedState(signed_out={session.id: (session.started_s + self.lifetime_seconds, session.access.name)})
        )

    def find(self, cookie: str) -> Session | None:
        """Return the session of a cookie, or None if it is forged or has ended."""
        signed, _, signature = cookie.rpartition(":")
        if not cookie.isascii() or signed.count(":") != 3:
            return None
        session_id, started, active, reference = signed.split(":")
        access = self.tokens.resolve(reference)
        if access is None or not any(
            hmac.compare_digest(signature, _sign(key, signed, access)) for key in self._keys()
        ):
            return None
        session = Session(session_id, int(started), int(active), access)
        expires_s = min(session.started_s + self.lifetime_seconds, session.active_s + self.idle_seconds)
        has_ended = self._clock() >= expires_s or session_id in self.shared.signed_out or access.entry.has_expired
        return None if has_ended else session

    def merge(self, other: SharedState) -> None:
        """Add what another node, or this node's file, knows."""
        signed_out = self._trim(self.shared.signed_out | other.signed_out)
        self.shared = SharedState(other.key or self.shared.key, signed_out)

    def _trim(self, signed_out: dict[str, tuple[int, str]]) -> dict[str, tuple[int, str]]:
        """Drop expired sessions, and then the oldest of whoever has the most, so one user can't revive another's."""
        now, by_user = self._clock(), dict[str, list[str]]()
        for session_id, (expires_s, name) in sorted(signed_out.items(), key=lambda item: item[::-1], reverse=True):
            if expires_s > now:
                by_user.setdefault(name, []).append(session_id)
        ranked = sorted(pair for newest_first in by_user.values() for pair in enumerate(newest_first))
        return {session_id: signed_out[session_id] for _, session_id in ranked[:SIGNED_OUT_MAX]}

    def _keys(self) -> list[bytes]:
        return [self.shared.key, self._own_key] if self.shared.key else [self._own_key]

    def _cookie(self, session: Session) -> str:
        signed = f"{session.id}:{session.started_s}:{session.active_s}:{session.access.reference}"
        return f"{signed}:{_sign(self._keys()[0], signed, session.access)}"


def _sign(key: bytes, signed: str, access: Access) -> str:
    return hmac.digest(key, f"session {signed} {access.entry.sha256}".encode(), "sha256").hex()
