"""Recognises Holdfast's SDK and its release, by the name in a manifest."""

from __future__ import annotations

import re

OWN_SDK = "holdfast-python/"
_RELEASE = re.compile(re.escape(OWN_SDK) + r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})")


def release_of(sdk: str) -> tuple[int, ...] | None:
    """Return the three numbers of the release that a `DiscoverResponse.sdk` names, or None for another SDK."""
    found = _RELEASE.match(sdk)
    return None if found is None else tuple(map(int, found.groups()))
