"""The option ``pass_headers``: headers of an invocation that go with all its calls, and with theirs.

A call names them in `PASSED_HEADER`. That makes its callee pass them on, and lets a replay leave them out of its
comparison, so the option can change while invocations run.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import cast

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.passed_headers import PASSED_HEADER, PRIORITY_HEADER

NAMES_MAX = 32
_NAME = re.compile(r"[a-z0-9!#$%&'+.^_`|~-]+")
_REFUSED = {
    **dict.fromkeys(("traceparent", "tracestate"), "the trace is passed on anyway"),
    **dict.fromkeys(
        ("connection", "content-length", "content-type", "host", "idempotency-key", "idempotency-expires"),
        "it describes one request",
    ),
}
_OWN_PREFIXES = ("x-holdfast-", "holdfast-", "x-restate-")


def checked_names(given: object) -> tuple[str, ...]:
    """Return the names in the option's value, in lower case. Raises ValueError."""
    if not isinstance(given, list | tuple) or not all(isinstance(each, str) for each in cast("list[object]", given)):
        raise ValueError(f"pass_headers must be a list of names, such as ['x-tenant'], got {given!r}")
    names = tuple(dict.fromkeys(name.strip().lower() for name in cast("list[str]", given)))
    if len(names) > NAMES_MAX:
        raise ValueError(f"pass_headers has {len(names)} names, the limit is {NAMES_MAX}")
    for name in names:
        if not _NAME.fullmatch(name):
            raise ValueError(f"pass_headers: {name!r} is not the name of one header")
        is_reserved = name.startswith(_OWN_PREFIXES) and name != PRIORITY_HEADER
        if reason := "it has a meaning to nodes" if is_reserved else _REFUSED.get(name):
            raise ValueError(f"pass_headers can't include {name!r}: {reason}")
    return names


def named_in(headers: Iterable[pb.Header]) -> list[str]:
    """Return the names of the headers that a call passes on."""
    for header in headers:
        if header.key == PASSED_HEADER:
            return header.value.split(",")
    return []


def passed_on(chosen: Sequence[str], received: Sequence[pb.Header], priority: str | None) -> dict[str, str]:
    """Return the headers for the calls of an invocation: those ``chosen`` by its handler or by a caller.

    ``priority`` is passed unless the invocation has received one.
    """
    names = {*chosen, *named_in(received)}
    if not names:
        return {}
    found = {header.key.lower(): header.value for header in received if header.key.lower() in names}
    if priority is not None:
        found.setdefault(PRIORITY_HEADER, priority)
    return {**found, PASSED_HEADER: ",".join(sorted(names))}
