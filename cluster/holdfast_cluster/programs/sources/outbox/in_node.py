"""Reads a site's outboxes in its node's process, as `holdfast outbox` does in a process of its own.

There they start and end with the node, and no handler that holds the GIL can delay them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from pathlib import Path

from holdfast._client.credentials import Credentials
from holdfast_cluster.programs.sources.cluster_client import ClusterClient
from holdfast_cluster.programs.sources.outbox.reader import OutboxReader
from holdfast_cluster.programs.sources.outbox.table import Table, table_of
from holdfast_cluster.programs.sources.progress import Reporter
from holdfast_proto.installation import missing_extra
from holdfast_proto.notation.text import Unreadable

logger = logging.getLogger(__name__)


def tables_of(addresses: Iterable[str], directory: str) -> list[Table]:
    """Raises Unreadable, whose message has no password."""
    try:
        return [table_of(each, Path(directory)) for each in addresses]
    except ImportError as error:
        raise Unreadable(str(missing_extra("an outbox in PostgreSQL", "postgres"))) from error


async def read_outboxes(tables: list[Table], address: str) -> None:
    """Read until cancelled."""
    if not tables:
        return
    client = ClusterClient(address, Credentials())
    readers = [OutboxReader(table, client) for table in tables]
    reporter = Reporter(lambda: [each for reader in readers for each in reader.progress()], client.report)
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(reporter.run())
            for reader in readers:
                tasks.create_task(reader.run())
    except asyncio.CancelledError:
        await reporter.report_stop()
        raise
    except ExceptionGroup:
        logger.exception("an outbox reader has failed")
        raise
    finally:
        await client.close()
