"""Scopes: namespaces for the keys of virtual objects, workflows and calls.

The same key in two scopes names two objects. A scoped key is stored with its scope as one string, so everything that
depends on keys (ids, partitions, locks, state) separates scopes without knowing about them::

    \\x1f acme \\x1f ada        the key ada in the scope acme
    ada                       the key ada without a scope

A call in a scope may also name a *limit key*, such as ``api/user42``. It puts the call under the narrower concurrency
and rate limits ``@acme/api`` and ``@acme/api/user42``, besides the scope's own, ``@acme``.
"""

from __future__ import annotations

import re

from holdfast_proto.names.keys import MARK as MARK
from holdfast_proto.names.keys import split as split
from holdfast_proto.names.keys import within as within

_NAME = re.compile(r"[a-zA-Z0-9_.-]{1,36}")


class BadScope(ValueError):
    """A scope or limit key is invalid. The message names the problem and the allowed form."""


def check(scope: str, limit_key: str) -> None:
    """Validate a scope and a limit key, or raise BadScope."""
    if not scope:
        if limit_key:
            raise BadScope("a limit key needs a scope: /restate/scope/SCOPE/call/service/handler")
        return
    for what, text in (("scope", scope), *(("limit key", part) for part in limit_key.split("/") if limit_key)):
        if not _NAME.fullmatch(text):
            raise BadScope(f"the {what} {text[:80]!r} must have 1 to 36 letters, digits, dots, dashes and underscores")
    if limit_key.count("/") > 1:
        raise BadScope(f"the limit key {limit_key[:80]!r} has more than two parts")
