"""Serves the programs in a process of their own. With REPLAY in the environment, they suspend whenever they wait."""

from __future__ import annotations

import os
from collections import defaultdict

from holdfast import Context, serve
from tests.sdk.differential.programs import Trace
from tests.sdk.differential.worlds import QuickCallees, service_for

SECOND = 0.002
traces: defaultdict[int, Trace] = defaultdict(lambda: Trace(int))
SERVICE = service_for(
    traces,
    QuickCallees,
    second=SECOND,
    inactivity_timeout=0 if "REPLAY" in os.environ else 600,
)


@SERVICE.handler
async def trace_of(ctx: Context, index: int) -> tuple[list[str], int]:
    """Return a program's events, and how often it has started."""
    return list(traces[index].events), traces[index].starts


if __name__ == "__main__":
    serve([SERVICE])
