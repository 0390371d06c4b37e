"""Recognises earlier releases of Holdfast's SDK, by the name in its manifest."""

from __future__ import annotations

from holdfast_partition_processor.catalog.own_sdk import release_of
from holdfast_proto.notation.text import one_line
from holdfast_proto.version import PEER_VERSION_MIN, describe_old_release

SHOWN_CHARACTERS_MAX = 80
_RELEASE_MIN = tuple(map(int, PEER_VERSION_MIN.split(".")))


def is_old_sdk(sdk: str) -> bool:
    """Return whether a `DiscoverResponse.sdk` names a release that nodes refuse. No other SDK is ever too old."""
    found = release_of(sdk)
    return found is not None and found < _RELEASE_MIN


def is_previous_sdk(sdk: str) -> bool:
    """Return whether a `DiscoverResponse.sdk` names the oldest release that is welcome, or a patch of it."""
    found = release_of(sdk)
    return found is not None and found[:2] == _RELEASE_MIN[:2]


def old_sdk_refusal(who: str, sdk: str) -> str | None:
    """Return the message that refuses a worker or app with this SDK, or None if it is welcome."""
    return describe_old_release(f"{who} ({one_line(sdk, SHOWN_CHARACTERS_MAX)})") if is_old_sdk(sdk) else None
