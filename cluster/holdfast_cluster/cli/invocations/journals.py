"""Reads the whole journals of many invocations, and saves them as files."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, CommandFailed
from holdfast_cluster.cli.common.selection import check_names, matching_ids, newest
from holdfast_cluster.cli.data.list_items import add_list_items
from holdfast_cluster.cli.invocations.timeline import read_detail
from holdfast_proto.notation.invocation_filter import InvocationFilter

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2


def read_journals(
    node: Connection, selection: InvocationFilter, limit: int | None
) -> tuple[Iterator[admin_pb2.InvocationDetail], bool]:
    """Return the matching invocations with their journals, and whether ``limit`` has left any out."""
    if limit is None:
        ids, more = list(matching_ids(node, selection)), False
    else:
        found, more = newest(node, selection, limit)
        ids = [each.id for each in found]
    if not ids:
        check_names(node, selection)
    return _details(node, ids), more


def _details(node: Connection, ids: list[str]) -> Iterator[admin_pb2.InvocationDetail]:
    """Leave out the invocations that have ended and lost their journals since they were selected."""
    for invocation_id in ids:
        try:
            detail = read_detail(node, invocation_id, whole=True)
        except CommandFailed as failure:
            if failure.exit_code != NOT_FOUND:
                raise
        else:
            if detail.journal or not detail.invocation.completed_at_ms:
                yield add_list_items(node, detail)


def save_journals(details: Iterable[admin_pb2.InvocationDetail], directory: Path) -> list[Path]:
    """Write one file for each invocation that has begun, which only its owner can read. Raises CommandFailed."""
    from holdfast_proto.names.identifiers import JOURNAL_SUFFIX

    files = []
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for detail in details:
            if detail.journal:
                files.append(directory / f"{detail.invocation.id}{JOURNAL_SUFFIX}")
                with open(files[-1], "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                    file.write(detail.SerializeToString())
    except OSError as error:
        raise CommandFailed(f"can't write to {directory}: {error.strerror}", FAILED) from None
    if not files:
        raise CommandFailed("no matching invocation has a journal, so nothing was saved", NOT_FOUND)
    return files
