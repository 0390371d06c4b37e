"""Who may do what: roles, what they permit, and what a token looks like.

::

    hf_prometheus_Jx0aC…          the token, known to its holder only
       └─ name ──┘ └ secret       its entry in the file: [prometheus] role = "read-only", sha256 = "…" of all of it

A token has 256 random bits, so a plain hash tells nothing about it. Its name finds the entry; so only hashes are
compared, one for each request and in constant time, and log lines can say who it was.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import shutil
import stat
import time
from collections import Counter
from collections.abc import Mapping
from datetime import UTC, datetime
from enum import Enum
from hmac import compare_digest
from pathlib import Path
from secrets import token_urlsafe

import msgspec

from holdfast_cluster.config.loading import parse_toml
from holdfast_cluster.security.permissions import ROLES, Permission
from holdfast_proto.text import Unreadable, read

TOKEN = re.compile(r"hf_([a-z0-9][a-z0-9-]{0,40})_([A-Za-z0-9_-]{20,200})")
NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,40}")
SHA256 = re.compile(r"[0-9a-f]{64}")


class BadEntry(ValueError):
    """Names the entry, and what is wrong with it."""


class Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    role: str
    sha256: str
    expires: datetime | None = None
    """With a time zone."""


def check_entries(entries: Mapping[str, Entry]) -> None:
    """Raises BadEntry."""
    for name, entry in entries.items():
        if not NAME.fullmatch(name):
            raise BadEntry(f"[{name}]: a name has 1 to 41 of a-z, 0-9 and -, and does not begin with -")
        if entry.role not in ROLES:
            raise BadEntry(f"[{name}] role = {entry.role!r}: there are {', '.join(ROLES)}")
        if not SHA256.fullmatch(entry.sha256):
            raise BadEntry(f"[{name}] sha256: must have 64 hexadecimal digits, in lower case")


def digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def find(entries: Mapping[str, Entry], authorization: str) -> Entry | None:
    """For the value of an Authorization header."""
    scheme, _, token = authorization.partition(" ")
    match = TOKEN.fullmatch(token.strip()) if scheme.lower() == "bearer" else None
    entry = entries.get(match[1]) if match is not None else None
    return entry if entry is not None and compare_digest(digest(token.strip()), entry.sha256) else None


# ---------------------------------------------------------------- the file


logger = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
"""The file is looked at this often, when there are requests."""


LINE_SECONDS = 10.0
"""Between two log lines about refused requests."""


class TokensError(OSError):
    """The file can't be used. The message is for people."""


class Refusal(Enum):
    """Status of HTTP, and why."""

    UNKNOWN = (401, "a known token is needed: Authorization: Bearer hf_...")
    EXPIRED = (401, "this token has expired: ask for a new one")
    FORBIDDEN = (403, "the role of this token does not allow that")


class Tokens:
    def __init__(self, path: str) -> None:
        """Raises TokensError."""
        self.refused = Counter[Refusal]()
        self._path = path
        self._stamp = self._look()
        self._entries = self._read()
        self._problem = ""
        self._next_look = time.monotonic() + LOOK_SECONDS
        self._next_line = 0.0
        self._untold = 0

    def role(self, authorization: str) -> str | None:
        """Of who has this token; None: it is unknown."""
        entry = find(self._current(), authorization)
        return None if entry is None else entry.role

    def refusal(self, authorization: str | None, needed: Permission) -> Refusal | None:
        """None: go on."""
        refusal = self.wrong_with(authorization, needed)
        if refusal is not None:
            self.refused[refusal] += 1
            self._tell(refusal, authorization)
        return refusal

    def wrong_with(self, authorization: str | None, needed: Permission) -> Refusal | None:
        """The same, for who asks `refusal` next."""
        entry = find(self._current(), authorization) if authorization else None
        if entry is None:
            return Refusal.UNKNOWN
        if entry.expires is not None and entry.expires <= datetime.now(UTC):
            return Refusal.EXPIRED
        return None if needed in ROLES[entry.role] else Refusal.FORBIDDEN

    def _tell(self, refusal: Refusal, authorization: str | None) -> None:
        """At a limited rate, whatever comes. Of a token only its name is shown."""
        self._untold += 1
        now = time.monotonic()
        if now < self._next_line:
            return
        named = TOKEN.search(authorization or "")
        who = f"with a token of {named[1]!r}" if named else "without a token"
        more = f"; {self._untold - 1} more were refused since the last such line" if self._untold > 1 else ""
        logger.warning("a request %s was refused: %s%s", who, refusal.value[1], more)
        self._untold, self._next_line = 0, now + LINE_SECONDS

    def _current(self) -> dict[str, Entry]:
        now = time.monotonic()
        if now >= self._next_look:
            self._next_look = now + LOOK_SECONDS
            self._refresh()
        return self._entries

    def _refresh(self) -> None:
        try:
            stamp = self._look()
            if stamp != self._stamp:
                self._entries, self._stamp = self._read(), stamp
                logger.info("%d tokens were read again from %s", len(self._entries), self._path)
            self._problem = ""
        except TokensError as error:
            if self._problem != str(error):
                self._problem = str(error)
                logger.error("%s; of the tokens from before those count that the file still has", error)
            self._entries = self._still_there()

    def _still_there(self) -> dict[str, Entry]:
        """To take a token back must work also when there is a mistake in the file that is left."""
        try:
            content = Path(self._path).read_bytes().replace(b"\0", b"").lower()  # UTF-16, too
        except OSError:
            return self._entries  # perhaps it is being replaced
        return {name: entry for name, entry in self._entries.items() if entry.sha256.encode() in content}

    def _look(self) -> tuple[int, int, int]:
        try:
            status = os.stat(self._path)
        except OSError as error:
            raise TokensError(f"security.tokens: {self._path} can't be read: {error.strerror}") from error
        if status.st_mode & stat.S_IWOTH:
            what = "every user of this machine may write it, and so make tokens"
            raise TokensError(f"security.tokens: {self._path}: {what}; chmod o-w {self._path}")
        return status.st_ino, status.st_mtime_ns, status.st_size

    def _read(self) -> dict[str, Entry]:
        return read_entries(self._path)


def read_entries(path: str) -> dict[str, Entry]:
    """Raises TokensError."""
    try:
        found = parse_toml(read(path))
        for name, table in found.items():
            _complete(name, table)
        entries = msgspec.convert(found, dict[str, Entry])
        check_entries(entries)
    except OSError as error:
        raise TokensError(f"security.tokens: {path} can't be read: {error.strerror}") from error
    except (Unreadable, msgspec.ValidationError, BadEntry) as error:
        raise TokensError(f"security.tokens: {path}: {error}") from error
    return entries


def _complete(name: str, table: object) -> None:
    """As people type an entry. Raises BadEntry."""
    if not isinstance(table, dict):
        raise BadEntry(f"{name} stands outside of an entry, which begins with its name, as in [prometheus]")
    for needed in ("role", "sha256"):
        if not isinstance(table.get(needed), str):
            raise BadEntry(f"[{name}] has no {needed}; `holdfast token` writes whole entries")
        table[needed] = table[needed].strip().lower()
    expires = table.get("expires")
    if expires is None:
        return
    try:
        moment = datetime.fromisoformat(str(expires))
    except ValueError:
        raise BadEntry(f"[{name}] expires = {str(expires)[:40]!r}: a date, as in 2027-01-31") from None
    table["expires"] = moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)


def make_token(name: str) -> str:
    return f"hf_{name}_{token_urlsafe(32)}"


def add_entry(path: str, name: str, entry: str) -> None:
    """To the end of the file, which is made if there is none. Nodes see all of it or nothing. Raises TokensError."""
    before = ""
    if os.path.exists(path):
        if name in read_entries(path):
            raise TokensError(f"{path} has a token {name!r} already: remove its entry first, or take another name")
        before = read(path)
    separator = "\n" if before else ""
    new = f"{path}.new"
    try:
        with open(new, "x", opener=_private) as file:
            file.write(before.rstrip("\n") + "\n" * bool(before) + separator + entry)
            file.flush()
            os.fsync(file.fileno())
        if before:
            shutil.copymode(path, new)
        os.replace(new, path)
    except OSError as error:
        raise TokensError(f"{error.filename or path} can't be written: {error.strerror}") from error


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
