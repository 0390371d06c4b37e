"""The filter options of the `holdfast invocations` commands, and the query that finds the matching invocations.

`list`, `check` and the commands that change invocations all select through `matching_ids`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from holdfast_cluster.admin.documents import enum_name
from holdfast_cluster.admin.invocation_filter import STATUSES, InvalidFilter, InvocationFilter, quoted
from holdfast_cluster.cli.connection import Connection
from holdfast_cluster.cli.durations import DurationType, now_ms
from holdfast_cluster.cli.failure import UNAVAILABLE, USAGE, CommandFailed
from holdfast_cluster.cli.sql import run

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

F = TypeVar("F", bound=Callable[..., Any])

PAGE = 1_000
"""Invocations that are fetched in one request."""
IDS_PER_QUERY = 50_000
"""Ids that one query returns; an answer is limited to 100,000 rows."""

_OPTIONS: dict[str, dict[str, Any]] = {
    "service": {"metavar": "NAME", "help": "Only those of this service."},
    "handler": {"metavar": "NAME", "help": "Only those of this handler."},
    "key": {"metavar": "TEXT", "help": "Only those of this key; in a scope only with --scope."},
    "scope": {"metavar": "NAME", "help": "Only those in this scope."},
    "status": {"type": click.Choice(STATUSES, case_sensitive=False), "help": "Repeatable."},
    "attribute": {"metavar": "NAME=VALUE", "help": "By attribute; repeatable."},
    "deployment": {"metavar": "ID", "help": "Only those pinned to this deployment."},
    "since": {"type": DurationType(), "help": "Only those started within this time, like 10m."},
    "until": {"type": DurationType(), "help": "Only those started longer ago than this, like 1d."},
    "where": {"metavar": "SQL", "help": "Only those matching this SQL condition on sys_invocation."},
}


def filtered(function: F) -> F:
    """Add the filter options. Each collects all of its values, so that a repeated option is not silently dropped."""
    for name, settings in reversed(_OPTIONS.items()):
        function = click.option(f"--{name}", f"filter_{name}", multiple=True, **settings)(function)
    return function


def filter_of(options: Mapping[str, Any]) -> InvocationFilter:
    """Return the filter that the options of `filtered` describe. Raises CommandFailed."""
    parameters = [
        (name, value if isinstance(value, str) else f"{round(value * 1000)}ms")
        for name in _OPTIONS
        for value in options[f"filter_{name}"]
    ]
    try:
        return InvocationFilter.parse(parameters, now_ms())
    except InvalidFilter as error:
        raise CommandFailed(str(error), USAGE) from None


def matching_ids(
    node: Connection, selection: InvocationFilter, limit: int | None = None, *, partial: bool = False
) -> Iterator[str]:
    """Yield the ids of the matching invocations, the newest first. Raises CommandFailed.

    A partition that does not answer is an error, unless ``partial`` is set: then it is reported on stderr."""
    position: list[str] = []
    found = 0
    while limit is None or found < limit:
        size = IDS_PER_QUERY if limit is None else min(IDS_PER_QUERY, limit - found)
        where = selection.where_clause(*position)
        statement = f"SELECT id, created_at FROM sys_invocation{where} ORDER BY created_at DESC, id LIMIT {size}"
        rows = run(node, statement)[1] if partial else _all_rows(node, statement)
        yield from (row[0] for row in rows)
        if len(rows) < size:
            return
        found += size
        last_id, last_time = map(quoted, rows[-1])
        position = [f"created_at <= {last_time}", f"(created_at < {last_time} OR id > {last_id})"]


def _all_rows(node: Connection, statement: str) -> list[list[Any]]:
    """Return the rows of all partitions. Raises CommandFailed if one does not answer."""
    from holdfast_proto import admin_pb2

    answer = node.ask(node.admin.Query, admin_pb2.QueryRequest(statement=statement))
    if answer.missing:
        first = answer.missing[0]
        problem = f"the invocations of partition {first.partition} can't be selected: {first.reason}"
        raise CommandFailed(f"{problem}; nothing was changed", UNAVAILABLE)
    rows: list[list[Any]] = json.loads(answer.rows)
    return rows


def newest(node: Connection, selection: InvocationFilter, limit: int) -> tuple[list[admin_pb2.Invocation], bool]:
    """The newest ``limit`` that match, newest first, and whether there are more."""
    from holdfast_proto import admin_pb2

    ids = list(matching_ids(node, selection, limit + 1, partial=True))
    found: dict[str, admin_pb2.Invocation] = {}
    for begin in range(0, min(limit, len(ids)), PAGE):
        some, token = set(ids[begin : min(begin + PAGE, limit)]), ""
        while True:
            request = admin_pb2.ListInvocationsRequest(ids=some, page_size=PAGE, page_token=token)
            answer = node.ask(node.admin.ListInvocations, request)
            found.update((item.id, item) for item in answer.invocations if item.id in some)  # earlier releases list all
            token = answer.next_page_token
            if not token or found.keys() >= some:
                break
    return [found[each] for each in ids[:limit] if each in found], len(ids) > limit  # some were purged in between


def status_name(item: admin_pb2.Invocation) -> str:
    from holdfast_proto import admin_pb2

    if item.status == admin_pb2.COMPLETED and item.failed:
        return "failed"
    return enum_name(admin_pb2.InvocationStatus.DESCRIPTOR, item.status)


def target_text(item: admin_pb2.Invocation) -> str:
    """As `holdfast call` takes it."""
    parts: Sequence[str] = (
        (item.service, item.key, item.handler) if item.HasField("key") else (item.service, item.handler)
    )
    return "/".join(parts)
