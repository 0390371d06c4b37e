"""Runs the endpoint of a standalone program until it should stop, and reports its health meanwhile.

A process *retires* when it has passed its limit of memory or calls, or has a hung thread. It then drains without a
deadline, because nothing is waiting for it to exit, and a step that was cut short would run again.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import sys
import time
from collections.abc import Callable
from typing import NoReturn, Protocol

from holdfast._handler.capacity.threads import HARD_LIMIT_ADVICE
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._handler.steps.process.hard_limit import CHECK_SECONDS, HardLimit
from holdfast._sdk_logger import SdkLogger
from holdfast._serving.process.health import REPORT_SECONDS, Health, HealthFile
from holdfast._serving.process.memory import resident_bytes
from holdfast._serving.process.options import ProcessOptions
from holdfast._serving.process.supervisor import REFUSED, SupervisorLink
from holdfast.errors import DefinitionError, WorkerRefused
from holdfast_proto.notation.quantity import format_rounded_size
from holdfast_proto.system.platforms import on_stop_signals

logger = SdkLogger()

MEMORY_CHECK_SECONDS = 0.1
HUNG_WARNING_SECONDS = 10.0
"""Without a hard time limit, a thread that outlives its step by this time is logged."""


class Served(Protocol):
    """The parts of a started `Endpoint` that decide when its process ends."""

    @property
    def is_ready(self) -> bool: ...

    async def wait_refused(self) -> WorkerRefused | None: ...

    async def wait_completed(self, calls: int) -> None: ...

    async def drain(self) -> None: ...

    async def stop(self) -> None: ...


def check_memory_limit(options: ProcessOptions) -> None:
    """Raise DefinitionError if each process would retire before it has done anything."""
    if options.memory_bytes_max is not None and (used := resident_bytes()) >= options.memory_bytes_max:
        raise DefinitionError(
            f"memory_max is {format_rounded_size(options.memory_bytes_max)}, but the program occupies "
            f"{format_rounded_size(used)} when it starts"
        )


class Lifetime:
    def __init__(
        self,
        endpoint: Served,
        options: ProcessOptions,
        reports: SupervisorLink | HealthFile | None,
        find_failure: Callable[[], str | None],
    ) -> None:
        """Take over SIGINT and SIGTERM, in the running event loop. For ``find_failure``, see `readiness`."""
        self._endpoint = endpoint
        self._options = options
        self._reports = reports
        self._find_failure = find_failure
        self._failure: str | None = None  # What was logged last.
        self._signalled = asyncio.Event()
        self._is_draining = False
        self._hung = ""  # A description of a thread that has passed the hard time limit.
        self._has_hung = asyncio.Event()
        on_stop_signals(asyncio.get_running_loop(), self._on_signal)

    async def run(self, steps: StepExecutor) -> int:
        """Wait for a reason to stop the started endpoint, and stop it. Return the exit status."""
        refusal = asyncio.create_task(self._wait_refused())
        reasons: list[asyncio.Task[object]] = [refusal, asyncio.create_task(self._signalled.wait())]
        if self._options.calls_max is not None:
            reasons.append(asyncio.create_task(self._retire_after_calls(self._options.calls_max)))
        if self._options.memory_bytes_max is not None:
            reasons.append(asyncio.create_task(self._retire_above_memory(self._options.memory_bytes_max)))
        if isinstance(self._reports, SupervisorLink):
            reasons.append(asyncio.create_task(self._reports.wait_closed()))
            reasons.append(asyncio.create_task(self._retire_when_hung()))
        watching = self._watch_threads(steps)
        reporting = asyncio.create_task(self._report_periodically())
        try:
            ended, _ = await asyncio.wait(reasons, return_when=asyncio.FIRST_COMPLETED)
            for each in reasons:
                each.cancel()
            for each in ended:
                each.result()
            if refusal not in ended:
                logger.info("stopping: waiting for running handlers")
            elif isinstance(self._reports, SupervisorLink):
                self._reports.report(REFUSED)
            self._report_draining()
            return int(refusal in ended)
        finally:
            await self._endpoint.stop()
            reporting.cancel()
            watching.cancel()
            if steps.hard_limit is not None:
                if steps.hard_limit.ends_process and steps.abandoned.threads:
                    _exit_with_threads()
                self._limit_silence(math.inf)

    def _on_signal(self) -> None:
        if self._signalled.is_set():
            os._exit(1)  # A second signal stops the process immediately.
        self._signalled.set()

    async def _wait_refused(self) -> None:
        if await self._endpoint.wait_refused() is None:  # It is no worker, or it is draining.
            await asyncio.Event().wait()

    async def _retire_after_calls(self, calls_max: int) -> None:
        assert isinstance(self._reports, SupervisorLink), "a process with a limit is supervised"
        await self._endpoint.wait_completed(calls_max)
        await self._reports.ask_to_retire()
        await self._retire(f"has reached calls_max ({calls_max})")

    async def _retire_above_memory(self, bytes_max: int) -> None:
        while (used := resident_bytes()) <= bytes_max:  # noqa: ASYNC110
            await asyncio.sleep(MEMORY_CHECK_SECONDS)
        await self._retire(f"occupies {format_rounded_size(used)}, more than memory_max")

    async def _retire_when_hung(self) -> None:
        await self._has_hung.wait()
        await self._retire("has a hung thread")

    async def _retire(self, reason: str) -> None:
        if self._is_draining:  # It has passed another limit before.
            await asyncio.Event().wait()
        logger.info("worker process %d %s, and retires", os.getpid(), reason)
        self._report_draining()
        await self._endpoint.drain()

    def _watch_threads(self, steps: StepExecutor) -> asyncio.Task[None]:
        if (seconds := self._options.hung_seconds) is None:
            return asyncio.create_task(_warn_of_hung_threads(steps.abandoned))
        if self._reports is None:
            logger.warning(
                "replace_hung_after only logs hung threads here: this process has neither a supervisor nor a liveness "
                "probe (HOLDFAST_HEALTH_FILE)"
            )
        is_supervised = isinstance(self._reports, SupervisorLink)
        steps.hard_limit = HardLimit(
            seconds, steps.abandoned, steps.detached, self._limit_silence, ends_process=is_supervised
        )
        return asyncio.create_task(self._check_periodically(steps.hard_limit))

    def _limit_silence(self, seconds: float) -> None:
        if self._reports is not None:
            self._reports.limit_silence(seconds)

    async def _check_periodically(self, limit: HardLimit) -> None:
        while True:
            known = limit.hung
            limit.check()
            self._hung = ""
            for job, thread in limit.hung.items():
                self._hung = f"{thread.description} has outlived its step by replace_hung_after ({limit.seconds:g} s)"
                self._has_hung.set()
                if job not in known:
                    logger.warning("%s", self._hung)
            await asyncio.sleep(CHECK_SECONDS)

    async def _report_periodically(self) -> None:
        while self._reports is not None:
            if isinstance(self._reports, HealthFile):
                self._reports.report(self._check_health(), self._hung)
            else:
                self._reports.report(self._check_health())
            await asyncio.sleep(REPORT_SECONDS)

    def _check_health(self) -> Health:
        if self._is_draining:
            return Health.DRAINING
        if not self._endpoint.is_ready:
            return Health.CONNECTING
        logged, self._failure = self._failure, self._find_failure()
        if self._failure not in (None, logged):
            logger.warning("not ready, so that a rollout keeps the other workers: %s", self._failure)
        return Health.READY if self._failure is None else Health.FAILING

    def _report_draining(self) -> None:
        self._is_draining = True
        if self._reports is not None:
            self._reports.report(Health.DRAINING)


async def _warn_of_hung_threads(abandoned: AbandonedThreads) -> None:
    checked_at = time.monotonic()
    while True:
        await asyncio.sleep(REPORT_SECONDS)
        previous, checked_at = checked_at, time.monotonic()
        for thread in abandoned.threads.values():
            if previous < thread.since + HUNG_WARNING_SECONDS <= checked_at:
                logger.warning(
                    "%s still runs %g s after its timeout or cancellation, and may keep a slot and permits; %s",
                    thread.description,
                    HUNG_WARNING_SECONDS,
                    HARD_LIMIT_ADVICE,
                )


def _exit_with_threads() -> NoReturn:
    """End a drained process whose threads have outlived their steps. Python's own exit would let them act for longer,
    beside their retries, and would wait for ever for the pools that they have started."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):  # It is closed.
            stream.flush()
    os._exit(0)
