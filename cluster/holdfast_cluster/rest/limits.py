"""``/limits``: how many may run at once and begin in a time, who waits, and the rules of operators.

``PUT /limits/rules`` with a list is Restate's: its rules are for scopes and their limit keys, and know concurrency
only. The rule ``acme/*`` there is ``@acme/*`` here.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any, Literal

import msgspec

from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.routing.admin_error import InvalidRequest, NotFound, WrongShape
from holdfast_cluster.sql.query import Answer
from holdfast_partition_processor.model.flow import SCOPE, UNLIMITED_AT_ONCE

ROUTES = Routes()
_READ, _OPERATE = Permission.READ, Permission.OPERATE
SHOWN, SHOWN_MAX = 1_000, 100_000


class Rule(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    at_once: int | Literal["unlimited"] | None = None
    rate: str = ""
    burst: int = 0
    description: str = ""
    disabled: bool = False


@ROUTES.add("GET", "/limits", _READ)
async def list_limits(call: RestRequest) -> Reply:
    """All rules, and the limits that somebody runs under or waits for: where most wait first."""
    call.filters("limit")
    count = call.number("limit", SHOWN, SHOWN_MAX)
    used = await _rows(call, f"SELECT * FROM limits ORDER BY waiting DESC, running DESC, name LIMIT {count}")
    return Reply({"limits": used, "rules": await _rows(call, "SELECT * FROM limit_rules ORDER BY pattern")})


async def _rows(call: RestRequest, statement: str) -> list[dict[str, Any]]:
    def encode(answer: Answer) -> bytes:
        from holdfast_cluster.sql.answers import as_json

        return as_json(answer.result, {})

    rows: list[dict[str, Any]] = json.loads(await call.queries.run(statement, encode))["rows"]
    return rows


@ROUTES.add("PUT", "/limits/rules/{pattern}", _OPERATE)
async def set_limit(call: RestRequest) -> Reply:
    """Replace the rule. What it omits is left to the code. A slash in the pattern is written as %2F."""
    wish = call.read(Rule)
    at_once = UNLIMITED_AT_ONCE if isinstance(wish.at_once, str) else wish.at_once
    if min(at_once or 0, wish.burst) < 0 or max(at_once or 0, wish.burst) >= 1 << 32:
        raise InvalidRequest("at_once and burst are numbers from 0 on")
    rule = pb.LimitRule(pattern=call.path["pattern"], **msgspec.structs.asdict(wish) | {"at_once": at_once})
    answer: pb.SetLimitResponse = await call.do("SetLimit", pb.SetLimitRequest(rule=rule))
    return Reply(rule_document(answer.rule))


@ROUTES.add("DELETE", "/limits/rules/{pattern}", _OPERATE)
async def remove_limit(call: RestRequest) -> Reply:
    rule = pb.LimitRule(pattern=call.path["pattern"])
    await call.do("SetLimit", pb.SetLimitRequest(rule=rule, remove=True))
    return Reply(status=204)


def rule_document(rule: pb.LimitRule) -> dict[str, Any]:
    return {
        "pattern": rule.pattern,
        "at_once": rule.at_once if rule.HasField("at_once") else None,
        "rate": rule.rate or None,
        "burst": rule.burst or None,
        "description": rule.description or None,
        "disabled": rule.disabled,
        "version": rule.version,
    }


# ------------------------------------------------------------ as Restate has it


class Concurrency(msgspec.Struct):
    concurrency: int | None = None


class Precondition(msgspec.Struct):
    type: str = "none"
    version: int = 0


class RestateRule(msgspec.Struct, kw_only=True):
    pattern: str
    limits: Concurrency = msgspec.field(default_factory=Concurrency)
    description: str | None = None
    disabled: bool = False
    precondition: Precondition = msgspec.field(default_factory=Precondition)


class Removed(msgspec.Struct):
    pattern: str
    expected_version: int | None = None


_PATTERN = re.compile(r"(?:\*|[a-zA-Z0-9_.-]{1,36})(?:/(?:\*|[a-zA-Z0-9_.-]{1,36})){0,2}")
_PRECONDITIONS = ("none", "matches", "does_not_exist")


@ROUTES.add("PUT", "/limits/rules", _OPERATE)
async def set_rules(call: RestRequest) -> Reply:
    """One after the other: those before one that is refused stay."""
    done = []
    for wish in call.read(list[RestateRule]):
        if wish.precondition.type not in _PRECONDITIONS:
            raise InvalidRequest(
                f"precondition {wish.precondition.type[:40]!r}: allowed are {', '.join(_PRECONDITIONS)}"
            )
        if not _PATTERN.fullmatch(wish.pattern):
            raise WrongShape(f"pattern {wish.pattern[:80]!r}: it is a scope and up to two parts of a limit key, or *")
        at_once = wish.limits.concurrency
        if at_once is not None and not 0 <= at_once < 1 << 32:
            raise InvalidRequest("concurrency is a number from 0 on")
        rule = pb.LimitRule(
            pattern=SCOPE + wish.pattern, at_once=at_once, description=wish.description or "", disabled=wish.disabled
        )
        version = wish.precondition.version if wish.precondition.type == "matches" else 0
        expected = None if wish.precondition.type == "none" else version
        request = pb.SetLimitRequest(rule=rule, expected_version=expected)
        answer: pb.SetLimitResponse = await call.do("SetLimit", request)
        limits = {"concurrency": at_once}
        done.append({"pattern": wish.pattern, "limits": limits, "description": wish.description,
                     "disabled": wish.disabled, "version": answer.rule.version,
                     "last_modified_millis_since_epoch": answer.rule.modified_at_ms})  # fmt: skip
    return Reply(done)


@ROUTES.add("POST", "/limits/rules/bulk-delete", _OPERATE)
async def delete_rules(call: RestRequest) -> Reply:
    """Answers with those that there were."""
    done = []
    for wish in call.read(list[Removed]):
        rule = pb.LimitRule(pattern=SCOPE + wish.pattern)
        request = pb.SetLimitRequest(rule=rule, remove=True, expected_version=wish.expected_version)
        with suppress(NotFound):
            await call.do("SetLimit", request)
            done.append(wish.pattern)
    return Reply(done)
