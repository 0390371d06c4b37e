"""Definitions that workers and nodes share besides worker.proto: version rules and the metadata of a session."""

from __future__ import annotations

import re

VERSION_CHARACTERS_MAX = 128
_VERSION = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+:@/-]*")
_ADDRESS_PREFIX = "worker://"

DEPLOYMENT_METADATA = "holdfast-deployment"
WORKER_METADATA = "holdfast-worker"
NODE_METADATA = "holdfast-node"
RELAY_METADATA = "holdfast-relay"

HEARTBEAT_SECONDS = 2.0
"""A worker sends an empty message if it has sent nothing for this to twice this time."""


def check_version(version: str) -> None:
    """Raise ValueError unless ``version`` is a valid version of workers."""
    if len(version) > VERSION_CHARACTERS_MAX or not _VERSION.fullmatch(version):
        raise ValueError(
            f"version {version[: VERSION_CHARACTERS_MAX + 1]!r} is invalid: use 1 to {VERSION_CHARACTERS_MAX} letters, "
            "digits and characters of ._+:@/-, starting with a letter or digit, as in shop-1.4.2"
        )


def address_of_version(version: str) -> str:
    """Return the address of the deployment that a version's workers serve. No dialled endpoint has such an address."""
    return _ADDRESS_PREFIX + version


def version_at(address: str) -> str | None:
    """Return the version in a deployment's address, or None if nodes dial that address."""
    return address.removeprefix(_ADDRESS_PREFIX) if address.startswith(_ADDRESS_PREFIX) else None
