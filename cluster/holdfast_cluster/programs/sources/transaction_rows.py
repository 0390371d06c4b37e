"""Deletes the rows of transaction steps that nothing can need any more.

Pauses and sleeps have no bound, so no age makes a row safe. A row goes through two states instead::

    needed ── its cluster reports its invocation gone ──▶ gone ── no backup is that old any more ──▶ deleted
       ▲                                                   │
       └────────────── the cluster has it again ───────────┘

Any doubt keeps a row. So do rows of other clusters, and rows from before the latest restore: their invocation may be
missing only because its caller or its client has not repeated it yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from holdfast._transactions.table import TABLE
from holdfast_cluster.core.backup.horizon import restore_horizon_ms
from holdfast_cluster.programs.sources.outbox.database import Database
from holdfast_proto import admin_pb2 as pb

PAGE_ROWS = 500
"""The rows in one transaction and one request. Older versions of SQLite allow 999 parameters."""


@dataclass
class Pruned:
    """The numbers of rows, by what became of them."""

    deleted: int = 0
    needed: int = 0
    """The cluster has their invocations."""
    waiting: int = 0
    """Their invocations are gone, but a backup may have them."""
    in_doubt: int = 0
    """They are of another cluster, or from before the latest restore."""


class _Row(NamedTuple):
    reference: str
    cluster: int
    history: int
    invocation: str
    gone_at_ms: int | None


def prune(
    database: Database,
    find_gone: Callable[[list[str]], pb.FindGoneInvocationsResponse],
    backup: pb.BackupStatus,
    *,
    keep_ms: int = 0,
    is_dry_run: bool = False,
) -> Pruned:
    """``keep_ms`` applies if it is longer than the backups' retention. Raises DatabaseFailed."""
    pruned = Pruned()
    for rows in _pages(database):
        answer = find_gone(sorted({row.invocation for row in rows}))
        histories = {each.id: each.history_start_ms for each in answer.gone}
        horizon_ms = restore_horizon_ms(answer.now_ms, max(answer.backup_retention_ms, keep_ms), backup)
        returned, newly_gone, expired = list[str](), list[str](), list[str]()
        for row in rows:
            history = histories.get(row.invocation)
            if row.cluster != answer.cluster_id or history not in (None, row.history):
                pruned.in_doubt += 1
            elif history is None:
                pruned.needed += 1
                if row.gone_at_ms is not None:
                    returned.append(row.reference)
            elif row.gone_at_ms is not None and row.gone_at_ms < horizon_ms:
                pruned.deleted += 1
                expired.append(row.reference)
            else:
                pruned.waiting += 1
                if row.gone_at_ms is None:
                    newly_gone.append(row.reference)
        if not is_dry_run:
            _change(database, f"UPDATE {TABLE} SET gone_at_ms = NULL", returned)
            _change(database, f"UPDATE {TABLE} SET gone_at_ms = {answer.now_ms:d}", newly_gone)
            _change(database, f"DELETE FROM {TABLE}", expired)
    return pruned


def _pages(database: Database) -> Iterator[list[_Row]]:
    select = f"SELECT {', '.join(_Row._fields)} FROM {TABLE} WHERE reference > {database.placeholder}"
    after = ""
    while found := database.query(f"{select} ORDER BY reference LIMIT {PAGE_ROWS}", after):
        rows = [_Row._make(each.decode() if isinstance(each, bytes) else each for each in row) for row in found]
        yield rows
        after = rows[-1].reference


def _change(database: Database, statement: str, references: Sequence[str]) -> None:
    if references:
        marks = ", ".join([database.placeholder] * len(references))
        with database.transaction():
            database.change(f"{statement} WHERE reference IN ({marks})", *references)
