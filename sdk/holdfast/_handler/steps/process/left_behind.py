"""Keeps the threads that steps have left behind from delaying the exit of their process.

Holdfast's own threads are daemons. But a step may have passed its blocking call to an executor of the program, whose
threads are joined at the exit. The program's other calls in that executor are still joined.
"""

from __future__ import annotations

import asyncio
import threading

from holdfast._handler.steps.process.awaited_threads import LEFT_CALLS
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.system.pool_threads import PoolCall, awaited_by, running_calls

logger = SdkLogger()

STEP_THREADS_NAME = "holdfast-step"
"""How the names of the steps' threads begin."""
CANCELLATION_PASSES = 10
"""The passes of the event loop in which a step's cancellation reaches the calls that its nested tasks await."""
RESOURCES_SECONDS_MAX = 5.0
"""How long resources get to close beside such a thread. A pool may wait for a connection that the thread has taken."""


async def close_without_threads(steps: StepExecutor) -> None:
    """Close the resources of a process whose steps have all ended or are cancelled, and wait for no thread of those."""
    for _ in range(CANCELLATION_PASSES if steps.abandoned.invocations else 0):
        await asyncio.sleep(0)
    left = _left_calls(steps)
    for call in left:
        call.exempt_from_exit()
    if not (left or steps.abandoned.threads):
        await steps.resources.close()
        return
    try:
        await asyncio.wait_for(steps.resources.close(), RESOURCES_SECONDS_MAX)
    except TimeoutError:
        steps.resources.abandon()
        logger.warning("the steps' resources have not closed within %g s", RESOURCES_SECONDS_MAX)


def _left_calls(steps: StepExecutor) -> list[PoolCall]:
    """Return the calls that cancelled steps have awaited, or that their threads wait for."""
    if not (calls := running_calls()):
        return []
    threads = threading.enumerate() if steps.abandoned.threads else []
    awaited = {id(each) for own in threads if own.name.startswith(STEP_THREADS_NAME) for each in awaited_by(own)}
    return [each for each in calls if awaited & {id(each.future), id(each.thread)} or each.future in LEFT_CALLS]
