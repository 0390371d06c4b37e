"""The threads and executors on which a process runs attempts, whichever transport brings them."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from weakref import WeakSet

from holdfast._blobs.local_copies import remove_abandoned
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.capacity import Capacity
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.diagnostics.telemetry import Telemetry
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._handler.steps.process.left_behind import STEP_THREADS_NAME, close_without_threads
from holdfast._sdk_logger import SdkLogger
from holdfast._serving.process.options import concurrency_option
from holdfast.codec import Codec
from holdfast.errors import DefinitionError
from holdfast_proto.journal.framing import FRAME_BYTES_MAX

logger = SdkLogger()

# `holdfast` imports a name when it is first used, which for `holdfast.saga` may be in a handler. That would block the
# event loop, and a step that forks meanwhile would inherit the lock of the import. So the rest is loaded here.
for _module in ("_handler.steps.reports.progress", "blob", "compensation", "ingress_errors", "transactions"):
    import_module(f"holdfast.{_module}")

HANDLER_THREADS_MAX = 64
"""Maximum number of ``def`` handlers in memory. When more arrive, waiting handlers are suspended."""
STEP_THREADS_MAX = 64


@dataclass(frozen=True, slots=True)
class RuntimeOptions:
    """The options of `serve` that size a `Runtime`, with their defaults applied."""

    concurrency: int | None
    handler_threads: int
    step_threads: int
    step_result_bytes_max: int


def runtime_options(
    *,
    concurrency: int | None,
    handler_threads: int | None,
    step_threads: int | None,
    step_result_bytes_max: int,
    variables: Mapping[str, str],
) -> RuntimeOptions:
    """Validate the options. ``variables`` are those of the environment. Raises DefinitionError."""
    concurrency = concurrency_option(concurrency, variables)
    _warn_if_above_frame_limit(step_result_bytes_max)
    return RuntimeOptions(
        concurrency=concurrency,
        handler_threads=_threads(handler_threads, "handler_threads") or max(HANDLER_THREADS_MAX, concurrency or 0),
        step_threads=_threads(step_threads, "step_threads") or max(STEP_THREADS_MAX, concurrency or 0),
        step_result_bytes_max=step_result_bytes_max,
    )


def _warn_if_above_frame_limit(bytes_max: object) -> None:
    """A result must fit into one frame. A higher limit is not refused, because released programs may set one."""
    if isinstance(bytes_max, int | float) and bytes_max > FRAME_BYTES_MAX:
        logger.warning(
            "step_result_bytes_max=%s has no effect: it can only lower the limit of %d MiB. Store larger results "
            "elsewhere, and return a reference, such as a Blob",
            bytes_max,
            FRAME_BYTES_MAX // 2**20,
        )


def _threads(given: object, name: str) -> int:
    """Validate a thread count. Return 0, which selects the default, for None or 0: threads only start on demand."""
    if given is None:
        return 0
    if not isinstance(given, int | float) or not given >= 0:
        raise DefinitionError(f"{name} must be a positive integer, got {given!r}")
    return int(min(given, sys.maxsize))


_OPEN: WeakSet[Runtime] = WeakSet()


def is_serving() -> bool:
    """Return whether this process runs handlers for a node. The test engine does not count."""
    return bool(_OPEN)


class Runtime:
    """Belongs to the running event loop. Handlers get the context variables that are set when it is created."""

    def __init__(
        self,
        options: RuntimeOptions,
        codec: Codec | None,
        *,
        can_invite: bool,
        serves_one_request: bool = False,
        on_completed: Callable[[], None] | None = None,
        own_types: Callable[[], str] = str,
    ) -> None:
        loop = asyncio.get_running_loop()
        handler_threads = WorkerThreads(loop, "holdfast-handler", options.handler_threads)
        step_threads = WorkerThreads(loop, STEP_THREADS_NAME, options.step_threads)
        self._threads = (handler_threads, step_threads)
        _OPEN.add(self)
        remove_abandoned()
        self.steps = StepExecutor(
            loop, step_threads, result_bytes_max=options.step_result_bytes_max, serves_one_request=serves_one_request
        )
        telemetry = self.steps.watch = Telemetry.installed()
        self.environment = AttemptEnvironment(
            loop,
            self.steps,
            handler_threads,
            codec=codec,
            telemetry=telemetry,
            on_completed=on_completed,
            own_types=own_types,
            capacity=Capacity(self.steps, handler_threads, options.concurrency, can_invite=can_invite),
        )

    async def close(self) -> None:
        """Cancel the detached steps, close the steps' resources, and stop the threads."""
        try:
            self.steps.detached.stop_all()
            await close_without_threads(self.steps)
        finally:
            self.stop_threads()

    def stop_threads(self) -> None:
        _OPEN.discard(self)
        for threads in self._threads:
            threads.close()
