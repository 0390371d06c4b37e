"""Keeps a number of worker processes running, and replaces those that die or retire.

Each process runs the program's command line again. A fork would start faster, but its children would share the
database connections that the program has opened, and could not use gRPC.

The supervisor and a process share a socket. The process reports its `Health` there, and drains when the socket ends.
So it also drains when the supervisor is killed. Each process leads a process group, so that the programs that its steps
have started die with it, and do not run beside their retry.

A draining process is replaced at once, but its steps may run for hours, so there is a limit of twice the count in all.
A process that has completed its calls therefore asks before it drains, and serves on while it can't be replaced.

Under a hard time limit, a process also announces for how long it may be silent, and is killed after that time.

::

    started ── first report ──▶ CONNECTING ◀──▶ READY or FAILING ──▶ DRAINING ──▶ exited
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import socket
import sys
from dataclasses import dataclass

from holdfast._first_import import START_DIRECTORY
from holdfast._main_process import SUPERVISOR_VARIABLE
from holdfast._sdk_logger import SdkLogger
from holdfast._serving.process.health import REPORT_SECONDS, SILENT_SECONDS_MAX, Health, HealthFile
from holdfast.errors import DefinitionError
from holdfast_proto.system.child_processes import describe_exit, signal_group, signal_process, start_with_socket

logger = SdkLogger()

SOCKET_VARIABLE = "HOLDFAST_SUPERVISOR_SOCKET"
REFUSED = "refused"
"""The last report of a process that the cluster has refused. Its replacement would be refused too."""
ASKS_TO_RETIRE = "asks to retire"
MAY_BE_SILENT = "may be silent for "
"""The start of a report that ends with a number of seconds."""
MAY_RETIRE = b"r"
READY_SECONDS_MAX = 5 * REPORT_SECONDS
"""A process that has been silent for longer takes no work, whatever it last reported."""
HUNG_SECONDS = 2 * SILENT_SECONDS_MAX
"""A process that is silent for this long fails the liveness probe."""
RESTART_PAUSE_SECONDS = 0.5
EXIT_SECONDS_MAX = 15.0
"""How long a process may take beyond its shutdown deadline, to tell the nodes and to close its resources."""
FAILED_STARTS_MAX = 5
"""The supervisor gives up when this many processes in a row have exited before their first report."""


@dataclass(eq=False, slots=True)
class _Child:
    process: asyncio.subprocess.Process
    socket: asyncio.StreamWriter
    reported_at: float
    health: Health | None = None  # None until its first report
    asks_to_retire: bool = False
    kill_at: float = math.inf  # the end of the silence that it has announced


async def _run_program_again(descriptor: int) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        *sys.orig_argv[1:],
        stdin=asyncio.subprocess.DEVNULL,
        pass_fds=[descriptor],
        env={**os.environ, SOCKET_VARIABLE: str(descriptor), SUPERVISOR_VARIABLE: str(os.getpid())},
        cwd=START_DIRECTORY,
        process_group=0,
    )


class Supervisor:
    def __init__(self, count: int, shutdown_seconds: float, health_file: HealthFile | None) -> None:
        """Raises DefinitionError if the program can't be run again."""
        if sys.platform == "win32":
            raise DefinitionError("processes, memory_max and calls_max are not supported on Windows")
        if sys.argv[0] in ("", "-") or not sys.executable or sys.flags.interactive:
            raise DefinitionError(
                "processes, memory_max and calls_max run the program again, so it must be in a file; "
                "the same goes for replace_hung_after"
            )
        self._count = count
        self._shutdown_seconds = shutdown_seconds
        self._health_file = health_file
        self._children: dict[_Child, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._status: int | None = None  # the exit status, once the supervisor is stopping
        self._failed_starts = 0
        self._has_served = False
        self._paused_until = 0.0
        self._checked_at = 0.0  # when `_kill_silent` last ran
        self._problem = ""  # the lasting problem that was logged last

    async def run(self) -> int:
        """Supervise until a signal arrives or the processes can't serve. Return the exit status."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_signal)
        while self._status is None or self._children:
            self._changed.clear()
            self._kill_silent()
            self._let_retire()
            while self._needs_process() and loop.time() >= self._paused_until:
                await self._start_process()
            self._report_health()
            self._log_problem()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), min(REPORT_SECONDS, RESTART_PAUSE_SECONDS))
        return self._status

    @property
    def _draining(self) -> int:
        return sum(child.health is Health.DRAINING for child in self._children)

    def _kill_silent(self) -> None:
        """Kill the processes that have passed their hard time limit without a word."""
        now = asyncio.get_running_loop().time()
        gap_seconds, self._checked_at = now - self._checked_at, now
        for child in self._children:
            if gap_seconds > REPORT_SECONDS:  # The supervisor has stood still, and perhaps the whole machine has.
                child.kill_at = max(child.kill_at + gap_seconds, now + REPORT_SECONDS)
            elif now >= child.kill_at:
                child.kill_at = math.inf
                logger.error(
                    "worker process %d is killed: a step has held the GIL or blocked the event loop for "
                    "replace_hung_after beyond its timeout",
                    child.process.pid,
                )
                signal_process(child.process, signal.SIGKILL)

    def _let_retire(self) -> None:
        for child in self._children:
            if self._status is None and child.asks_to_retire and self._draining < self._count:
                child.asks_to_retire, child.health = False, Health.DRAINING
                child.socket.write(MAY_RETIRE)

    def _needs_process(self) -> bool:
        serving = len(self._children) - self._draining
        return self._status is None and serving < self._count and len(self._children) < 2 * self._count

    def _log_problem(self) -> None:
        problem = self._describe_hung(SILENT_SECONDS_MAX)
        if not problem and self._status is None and self._draining > self._count:
            problem = (
                "a worker process has passed memory_max or replace_hung_after and is not replaced yet, because too "
                "many others that have passed a limit still run steps; new work waits until one of them exits"
            )
        if problem and problem != self._problem:
            logger.warning("%s", problem)
        self._problem = problem

    def _describe_hung(self, seconds: float) -> str:
        pids = ", ".join(str(child.process.pid) for child in self._silent_for(seconds))
        return pids and f"the event loop of worker process {pids} has not run for {seconds:g} s"

    def _silent_for(self, seconds: float) -> list[_Child]:
        since = asyncio.get_running_loop().time() - seconds
        return [child for child in self._children if child.health is not None and child.reported_at < since]

    async def _start_process(self) -> None:
        try:
            process, reader, writer = await start_with_socket(_run_program_again)
        except OSError as error:
            self._start_failed(f"a worker process can't be started: {error}")
            return
        child = _Child(process, writer, reported_at=asyncio.get_running_loop().time())
        self._children[child] = asyncio.create_task(self._follow(child, reader))
        if self._status is not None:
            writer.write_eof()

    async def _follow(self, child: _Child, reader: asyncio.StreamReader) -> None:
        # The end of the socket does not mean much: a pool that the process has forked may hold it open.
        reading = asyncio.create_task(self._read_reports(child, reader))
        status = await child.process.wait()
        signal_group(child.process, signal.SIGKILL)
        await asyncio.wait((reading,), timeout=0.1)  # Its last report may not have been read yet.
        reading.cancel()
        child.socket.close()
        del self._children[child]
        self._changed.set()
        ending = describe_exit(status, noun="status")
        if self._status is not None or (child.health is Health.DRAINING and status == 0):
            logger.debug("worker process %d %s", child.process.pid, ending)
        elif child.health is None:
            self._start_failed(f"worker process {child.process.pid} {ending} before it served")
        else:
            logger.error("worker process %d %s, and is replaced", child.process.pid, ending)

    async def _read_reports(self, child: _Child, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(ConnectionError):  # The process has died, which `_follow` reports.
            async for line in reader:
                report = line.decode().strip()
                if report == REFUSED:
                    self._stop(status=1)
                    continue
                if report.startswith(MAY_BE_SILENT):
                    child.kill_at = asyncio.get_running_loop().time() + float(report.removeprefix(MAY_BE_SILENT))
                    continue
                if report == ASKS_TO_RETIRE:
                    child.asks_to_retire = True
                    self._changed.set()
                    continue
                if child.health is None:
                    self._has_served, self._failed_starts = True, 0
                child.reported_at = asyncio.get_running_loop().time()
                if child.health not in (report, Health.DRAINING):
                    child.health = Health(report)
                    self._changed.set()

    def _start_failed(self, problem: str) -> None:
        self._failed_starts += 1
        self._paused_until = asyncio.get_running_loop().time() + RESTART_PAUSE_SECONDS * 2**self._failed_starts
        if self._has_served and self._failed_starts < FAILED_STARTS_MAX:
            logger.error("%s; another one is started", problem)
        else:
            logger.error("%s; stopping", problem)
            self._stop(status=1)

    def _on_signal(self) -> None:
        if self._status is None:
            logger.info("stopping: waiting for %d worker processes", len(self._children))
            self._stop(status=0)
            return
        self._kill("a second signal has arrived")

    def _kill(self, reason: str) -> None:
        self._status = 1
        for child in self._children:
            logger.error("worker process %d is killed: %s", child.process.pid, reason)
            signal_process(child.process, signal.SIGKILL)

    def _stop(self, status: int) -> None:
        if self._status is None:
            self._status = status
            if self._shutdown_seconds < math.inf:
                asyncio.get_running_loop().call_later(
                    self._shutdown_seconds + EXIT_SECONDS_MAX, self._kill, "it has not exited after shutdown_deadline"
                )
            for child in self._children:
                with contextlib.suppress(OSError):  # It has just exited.
                    child.socket.write_eof()
            self._changed.set()

    def _report_health(self) -> None:
        """Report for all processes. One that is hung fails the liveness probe, so the platform replaces them.

        Only a hard time limit kills it, because it may be running a step that holds the GIL."""
        if self._health_file is None:
            return
        hung = self._describe_hung(HUNG_SECONDS)
        silent = self._silent_for(READY_SECONDS_MAX)
        if self._status is not None or 0 < self._draining == len(self._children):
            self._health_file.report(Health.DRAINING, hung)
        elif any(child.health is Health.FAILING for child in self._children):  # A new process does not know it yet.
            self._health_file.report(Health.FAILING, hung)
        elif any(child.health is Health.READY and child not in silent for child in self._children):
            self._health_file.report(Health.READY, hung)
        else:
            self._health_file.report(Health.CONNECTING, hung)


class SupervisorLink:
    """A supervised process's end of the socket."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.set_inheritable(False)
        self._socket.setblocking(False)
        self._may_retire = asyncio.Event()

    @classmethod
    def inherited(cls) -> SupervisorLink | None:
        """Return the link if a supervisor has started this process. Programs that this one starts don't inherit it."""
        descriptor = os.environ.pop(SOCKET_VARIABLE, None)
        return None if descriptor is None else cls(int(descriptor))

    def report(self, health: str) -> None:
        with contextlib.suppress(OSError):  # The supervisor is frozen, or it is gone and `wait_closed` returns.
            self._socket.send(f"{health}\n".encode())

    def limit_silence(self, seconds: float) -> None:
        """Have this process killed after this time, unless this is called again."""
        self.report(f"{MAY_BE_SILENT}{seconds:.3f}")

    async def wait_closed(self) -> None:
        with contextlib.suppress(ConnectionError):  # That ends the socket too.
            while await asyncio.get_running_loop().sock_recv(self._socket, 1) == MAY_RETIRE:
                self._may_retire.set()

    async def ask_to_retire(self) -> None:
        """Wait until the supervisor can replace this process. `wait_closed` must be running."""
        self.report(ASKS_TO_RETIRE)
        await self._may_retire.wait()
