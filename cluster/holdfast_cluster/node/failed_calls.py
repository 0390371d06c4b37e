"""Counts the calls that remain failed, for the webhook's line about a handler that no longer fails."""

from __future__ import annotations

import asyncio
import logging
from typing import cast

from holdfast_cluster.admin.sql.query import Answer, Queries
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.troubles.stored_failures import BY_HANDLER, COUNT_SECONDS_MAX

logger = logging.getLogger(__name__)


async def count_failed_calls(queries: Queries, namespace: str) -> dict[str, int] | None:
    """Return the counts by ``service/handler``, or None if they are not known."""
    try:
        async with asyncio.timeout(COUNT_SECONDS_MAX):  # The query's own limit omits its wait for a thread.
            return await queries.run(BY_HANDLER, _counts, Caller(namespace=namespace), seconds_max=COUNT_SECONDS_MAX)
    except (AdminError, TimeoutError) as error:
        logger.warning("the calls that remain failed can't be counted for the webhook: %r", error)
        return None


def _counts(answer: Answer) -> dict[str, int] | None:
    rows = cast("list[tuple[str, str, int]]", answer.result.rows)
    return None if answer.missing else {f"{service}/{handler}": count for service, handler, count in rows}
