"""Which invocations a command is about: its filter options, and reading all pages that match."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

import click

from holdfast_cluster.admin.documents import enum_name
from holdfast_cluster.cli.connection import Connection
from holdfast_cluster.cli.durations import DurationType, now_ms
from holdfast_cluster.cli.failure import USAGE, CommandFailed
from holdfast_cluster.cli.sql import run

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

F = TypeVar("F", bound=Callable[..., Any])

PAGE = 1_000
ROWS_MAX = 100_000
"""Of an answer in SQL."""
STATUSES = ("scheduled", "pending", "ready", "running", "backing_off", "suspended", "paused", "completed")
FAILED = "failed"
"""Not a status of its own for the node: completed, with a failure."""


def filtered(function: F) -> F:
    """The filter options, in the order in which help shows them. Together they narrow."""
    options = [
        click.option("--service", metavar="NAME", help="Only those of this service."),
        click.option("--handler", metavar="NAME", help="Only those of this handler."),
        click.option("--key", metavar="TEXT", help="Only those of this key."),
        click.option(
            "--status",
            "statuses",
            multiple=True,
            type=click.Choice((*STATUSES, FAILED), case_sensitive=False),
            help="Repeatable.",
        ),
        click.option(
            "--attribute", "attributes", metavar="NAME=VALUE", multiple=True, help="By attribute; repeatable."
        ),
        click.option("--deployment", metavar="ID", help="Only those pinned to this deployment."),
        click.option("--since", type=DurationType(), help="Only those started within this time, like 10m."),
        click.option("--until", type=DurationType(), help="Only those started longer ago than this, like 1d."),
        click.option(
            "--where",
            "condition",
            metavar="SQL",
            help="Only those matching this SQL condition on sys_invocation.",
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


@dataclass(frozen=True)
class Selection:
    """Empty fields select everything."""

    service: str = ""
    handler: str = ""
    key: str = ""
    statuses: tuple[str, ...] = ()
    deployment: str = ""
    created_after_ms: int = 0
    created_before_ms: int = 0
    where: str = ""
    attributes: tuple[tuple[str, str], ...] = ()

    @staticmethod
    def of(filters: Mapping[str, Any]) -> Selection:
        """From the options of `filtered`."""
        since, until = filters["since"], filters["until"]
        if since is not None and until is not None and since <= until:
            raise CommandFailed("--since has to be longer ago than --until", USAGE)
        now = now_ms()
        return Selection(
            service=filters["service"] or "",
            handler=filters["handler"] or "",
            key=filters["key"] or "",
            statuses=tuple(filters["statuses"]),
            deployment=filters["deployment"] or "",
            created_after_ms=now - round(since * 1000) if since is not None else 0,
            created_before_ms=now - round(until * 1000) if until is not None else 0,
            where=filters["condition"] or "",
            attributes=tuple(map(_attribute, filters["attributes"])),
        )

    @property
    def is_everything(self) -> bool:
        return self == Selection()

    @property
    def node_statuses(self) -> set[str]:
        """Those that the node filters by; `matches` does the rest."""
        return {"completed" if name == FAILED else name for name in self.statuses}

    def matches(self, item: admin_pb2.Invocation) -> bool:
        """For what the node listed: whether it failed, if only that was asked for. And whether it has the attributes:
        a node of an earlier release lists all, and nothing must happen to others."""
        from holdfast_proto import admin_pb2

        if any(item.attributes.get(name) != value for name, value in self.attributes):
            return False
        if item.status != admin_pb2.COMPLETED or FAILED not in self.statuses or "completed" in self.statuses:
            return True
        return item.failed

    def request(self, page_token: str) -> admin_pb2.ListInvocationsRequest:
        from holdfast_proto import admin_pb2

        return admin_pb2.ListInvocationsRequest(
            service=self.service,
            handler=self.handler,
            key=self.key,
            statuses=[admin_pb2.InvocationStatus.Value(name.upper()) for name in self.node_statuses],
            deployment_id=self.deployment,
            created_after_ms=self.created_after_ms,
            created_before_ms=self.created_before_ms,
            page_size=PAGE,
            page_token=page_token,
            attributes=dict(self.attributes),
        )

    def statement(self, limit: int | None) -> str:
        """The ids of what is selected, the newest first."""
        equal = {
            "target_service_name": self.service,
            "target_handler_name": self.handler,
            "target_service_key": self.key,
            "pinned_deployment_id": self.deployment,
        }
        conditions = [f"{column} = {quoted(value)}" for column, value in equal.items() if value]
        conditions += [
            f"id IN (SELECT id FROM sys_attributes WHERE name = {quoted(name)} AND value = {quoted(value)})"
            for name, value in self.attributes
        ]
        if self.statuses:
            named = ", ".join(quoted(name.replace("_", "-")) for name in self.statuses if name != FAILED)
            among = [f"status IN ({named})"] if named else []
            among += ["completion_result = 'failure'"] if FAILED in self.statuses else []
            conditions.append(f"({' OR '.join(among)})")
        if self.created_after_ms:
            conditions.append(f"created_at >= {self.created_after_ms}")
        if self.created_before_ms:
            conditions.append(f"created_at < {self.created_before_ms}")
        if self.where:
            conditions.append(f"({self.where}\n)")  # it may end with a comment
        which = f" WHERE {' AND '.join(conditions)}" if conditions else ""
        end = "" if limit is None else f" LIMIT {limit}"
        return f"SELECT id FROM sys_invocation{which} ORDER BY created_at DESC, id{end}"


def _attribute(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name.strip() or not equals:
        raise CommandFailed(f"--attribute {text}: write NAME=VALUE, such as customer=c-7", USAGE)
    return name.strip(), value


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def newest(node: Connection, selection: Selection, limit: int) -> tuple[list[admin_pb2.Invocation], bool]:
    """The newest ``limit`` that match, newest first, and whether there are more."""
    from holdfast_proto import admin_pb2

    ids = _ids_where(node, selection, min(limit + 1, ROWS_MAX))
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


def _ids_where(node: Connection, selection: Selection, limit: int | None = None) -> list[str]:
    return [row[0] for row in run(node, selection.statement(limit))[1]]


def matching_ids(node: Connection, selection: Selection) -> Iterator[str]:
    if selection.where:
        yield from _ids_where(node, selection)
        return
    token = ""
    while True:
        answer = node.ask(node.admin.ListInvocations, selection.request(token))
        yield from (item.id for item in answer.invocations if selection.matches(item))
        token = answer.next_page_token
        if not token:
            return


def status_name(item: admin_pb2.Invocation) -> str:
    from holdfast_proto import admin_pb2

    if item.status == admin_pb2.COMPLETED and item.failed:
        return FAILED
    return enum_name(admin_pb2.InvocationStatus.DESCRIPTOR, item.status)


def target_text(item: admin_pb2.Invocation) -> str:
    """As `holdfast call` takes it."""
    parts: Sequence[str] = (
        (item.service, item.key, item.handler) if item.HasField("key") else (item.service, item.handler)
    )
    return "/".join(parts)
