"""Groups steps whose names hold ids. ``charge 17`` and ``charge 18`` belong to the *family* ``charge …``."""

from __future__ import annotations

import re

ANY_ENDING = "…"
_FIRST_WORD = re.compile(r"(?:.*[:\]] )?[^\W\d]++(?:[^\w/…](?=.)|(?=\d))")
"""It follows the calls and codes with which `failed_step` begins a name."""


def family_of(step: str | None) -> str | None:
    """A name of one word is a family by itself."""
    start = None if step is None else _FIRST_WORD.match(step)
    return step if start is None else start[0] + ANY_ENDING


def within_limit(step: str | None, *, known: int, limit: int) -> str | None:
    """Return the name under which a table with ``known`` entries counts a new step, so that the table stays small."""
    return step if known < limit else family_of(step) if known < 2 * limit else None
