"""Definitions that workers and nodes share besides worker.proto: version rules and the metadata of a session.

A *worker* is a process that runs handlers and dials the nodes, instead of being dialled.
All workers that declare the same *version* of their code serve one deployment.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, cast

from holdfast_proto.notation.text import strip_input

VERSION_CHARACTERS_MAX = 128
FULL_SHARE = 100
"""The share of new invocations, in percent, of a version that is not ramped."""
_VERSION = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+:@/-]*")
_TIMESTAMP = re.compile(rb"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d{1,9})?")
_ADDRESS_PREFIX = "worker://"
_SCHEMA_ANNOTATIONS = frozenset({"default", "description", "examples"})
_SCHEMA_SETS = frozenset({"enum", "required"})
_SCHEMAS_BY_NAME = frozenset({"properties", "$defs"})

DEPLOYMENT_METADATA = "holdfast-deployment"
WORKER_METADATA = "holdfast-worker"
NODE_METADATA = "holdfast-node"
RELAY_METADATA = "holdfast-relay"
RELAYED_METADATA = "holdfast-relayed"
WINDOW_METADATA = "holdfast-window"

JOURNAL_SHAPE_METADATA = "holdfast.journal_shape"
"""Metadata of a service. Deployments that declare the same value can replay each other's journals of that service, so
an invocation whose own deployment can't be reached moves to the latest one.
"""
PINNED_METADATA = "holdfast.pinned"
"""Metadata of a service or handler: "true" if its invocations move to another version only on an operator's request."""
LIKE_WORKERS = ("holdfast.like_workers", "true")
"""Metadata of the test engine's deployments, which have addresses, but take jobs as a version of workers does."""

JOURNAL_MISMATCH = 570
"""The error code of an attempt whose code does not fit its journal."""
NEWER_FIELD = 572
"""The error code of an attempt that got a value for another version; see ``Open`` in endpoint.proto."""
TYPES_CHARACTERS_MAX = 256 * 1024
"""The limit of ``RegisterRequest.types``."""
STREAK_MAX = 100
"""A worker's failures in a row are counted up to this number, because nodes keep the time of each."""
FAILED_MIN = 3
"""A handler keeps failing after this many invocations. Attempts don't count, so one bad input condemns no version."""
ABSENT_WORKERS_ADVICE = (
    "start a worker, and let any waiting invocations end first: after a removal by force, the workers of this version "
    "are refused when they return"
)
"""For the refusal to remove a version that is in use and has no worker."""
HEARTBEAT_SECONDS = 2.0
"""A worker sends an empty message if it has sent nothing for this to twice this time."""
RELAY_HEARTBEAT_SECONDS = 1.0
"""A node that relays a session sends the worker an empty message at this interval."""
HEAVY_CALL_SECONDS = 0.5
"""A call that occupies a worker for this long is reported in full, and not as part of an average; see ``CallTime``."""
RECONNECT_SECONDS_MAX = 3.0
"""The longest pause of a worker between two tries to reach a node."""


def check_version(version: str) -> None:
    """Raise ValueError unless ``version`` is a valid version of workers."""
    if len(version) > VERSION_CHARACTERS_MAX or not _VERSION.fullmatch(version):
        raise ValueError(
            f"version {version[: VERSION_CHARACTERS_MAX + 1]!r} is invalid: use 1 to {VERSION_CHARACTERS_MAX} letters, "
            "digits and characters of ._+:@/-, starting with a letter or digit, as in shop-1.4.2"
        )


def covers(patterns: Iterable[str], service: str) -> bool:
    """Return whether a service has one of a token's names, or of its prefixes that end in ``*``."""
    return any(service.startswith(each[:-1]) if each.endswith("*") else service == each for each in patterns)


def parse_share(given: object) -> int:
    """Return a share such as ``10`` or ``"10%"`` in percent. Raises ValueError."""
    digits = strip_input(str(given)).removesuffix("%").rstrip()
    if not re.fullmatch(r"[0-9]{1,3}", digits) or int(digits) > FULL_SHARE:
        raise ValueError(f"a share is a whole percentage from 0 to {FULL_SHARE}, as in 10 or 10%, not {given!r:.80}")
    return int(digits)


def comparable_schema(schema: str) -> str:
    """Return the part of a JSON schema that identifies a version, which is equal in all processes of the same code.

    Annotations are left out, because a default may be the time of the import or a set in random order, and docstrings
    depend on Python's version and options.
    """
    try:
        return json.dumps(_without_annotations(json.loads(schema)), sort_keys=True)
    except (ValueError, RecursionError):
        return schema


def _without_annotations(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_without_annotations(each) for each in cast("list[object]", schema)]
    if not isinstance(schema, dict):
        return schema
    bare: dict[str, Any] = {}
    for keyword, value in cast("dict[str, Any]", schema).items():
        if keyword in _SCHEMAS_BY_NAME and isinstance(value, dict):
            bare[keyword] = {name: _without_annotations(each) for name, each in cast("dict[str, Any]", value).items()}
        elif keyword in _SCHEMA_SETS and isinstance(value, list):
            bare[keyword] = sorted(map(json.dumps, cast("list[object]", value)))
        elif keyword not in _SCHEMA_ANNOTATIONS:
            bare[keyword] = _without_annotations(value)
    return bare


def comparable_input(content: bytes) -> bytes:
    """Return a schedule's input without its timestamps, which may be the time at which each process started."""
    return _TIMESTAMP.sub(b"", content)


def address_of_version(version: str) -> str:
    """Return the address of the deployment that a version's workers serve. No dialled endpoint has such an address."""
    return _ADDRESS_PREFIX + version


def version_at(address: str) -> str | None:
    """Return the version in a deployment's address, or None if nodes dial that address."""
    return address.removeprefix(_ADDRESS_PREFIX) if address.startswith(_ADDRESS_PREFIX) else None


def on_worker(name: str) -> str:
    """Return the words that follow a failure's message, or nothing if its worker is not known."""
    return f" (on worker {name})" if name else ""
