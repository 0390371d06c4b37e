"""Parses the setting ``ingress.allowed_origins``."""

from __future__ import annotations

import re

from holdfast_proto.notation.text import PORT_MAX, Unreadable

ANY, NONE = "*", "none"
_ORIGIN = re.compile(
    r"(?P<scheme>[a-z][a-z0-9+.-]*)://(?P<host>[a-z0-9_.-]+|\[[0-9a-f:.]+\])(?::(?P<port>[0-9]{1,5}))?/?"
)
_DEFAULT_PORTS = {"http": 80, "https": 443}


def normalize_origins(text: str) -> str:
    """Return a list of origins as browsers spell them, separated by commas. Raises Unreadable."""
    parts: list[str] = [part for part in re.split(r"[\s,;]+", text.lower()) if part]
    if parts in ([ANY], [NONE]):
        return parts[0]
    return ",".join(map(_normalize, parts)) or NONE


def parse_origins(normalized: str) -> list[str] | None:
    """Return the allowed origins, or None if all are allowed."""
    if normalized == ANY:
        return None
    return [] if normalized in ("", NONE) else normalized.split(",")


def _normalize(origin: str) -> str:
    match = _ORIGIN.fullmatch(origin)
    if match is None or int(match["port"] or 0) > PORT_MAX:
        expected = "expected a scheme and a host, as in https://shop.example.com, without a path or a wildcard"
        raise Unreadable(f"{origin[:80]!r} is not an origin: {expected}; or only * for all, or only none")
    is_default = match["port"] is None or int(match["port"]) == _DEFAULT_PORTS.get(match["scheme"])
    return f"{match['scheme']}://{match['host']}" + ("" if is_default else f":{int(match['port'])}")
