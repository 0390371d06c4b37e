"""Names that break a page which treats text as markup, as a part of a URL, as SQL or as a property name."""

from __future__ import annotations

from uuid import uuid4

HOSTILE = "<img src=x onerror=hacked=1>"
"""An injection attempt. The `page` fixture fails the test if it runs."""

HOSTILE_NAMES = (
    HOSTILE,
    "'); DROP TABLE state; --",
    '"quoted" \\ `holdfast` $(id)',
    "a/b?c=d&e#f%2F+g",
    "100% _like_",
    "__proto__",
    "\u202egnp.exe 名前 🙂",
    "w" * 200,
)


def hostile(label: str) -> str:
    """Return a unique name that starts with ``label`` and combines markup, quotes and the delimiters of URLs."""
    return f"{label}-{uuid4().hex[:6]} {HOSTILE}'\"`&?#%2F+\\é"
