"""Starts, restarts and stops the processes of a server (see `layout`). No request passes through the supervisor.

Process 0 starts first, and the others when it reports that they may. A process that exits or hangs is restarted with
back-off. If a restart can't help, the whole server exits as a single process would. The kernel kills the processes
when the supervisor dies.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.log_format import set_up_logging
from holdfast_cluster.node.host.exit_codes import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_RETIRED
from holdfast_cluster.node.host.start_failure import cannot_listen, describe_start_failure
from holdfast_cluster.node.processes.layout import ProcessLayout, Report, processes_directory, stored_processes
from holdfast_log.runtime.connections import reserve_port
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import DirectoryInUse, LogError, WrongDirectory, process_name
from holdfast_proto.system.back_off import BackOff
from holdfast_proto.system.child_processes import describe_exit, signal_process, start_with_socket

logger = logging.getLogger(__name__)

PROCESS_COMMAND = (sys.executable, "-P", "-m", "holdfast_cluster.node.processes.process_main")
"""A new interpreter rather than a fork, which gRPC does not support."""

RESTART_SECONDS_MIN = 0.1
RESTART_SECONDS_MAX = 10.0
STABLE_SECONDS = 60.0
"""A process that has sent reports for this long has recovered: its earlier failures no longer count."""
FAILURES_MAX = 5
"""The server exits when a process ends this many times in a row, for example because its disk is broken or the kernel
kills it for lack of memory. Otherwise the server would look alive to its own supervisor, with partitions missing.
"""
CHECK_SECONDS = 1.0
SILENT_CHECKS_MAX = 60
"""A process is killed after this many checks without a report, because it still receives its share of connections.
Checks are counted rather than seconds, so that a pause of the whole machine does not count.
"""
STOP_SECONDS_MAX = 45.0
"""Time after ``node.stop_grace`` until a process that does not stop is killed."""


def main(config: Config) -> int:
    """Run the server until SIGTERM, SIGINT or a failure that a restart can't repair, and return the exit code."""
    set_up_logging(config.logging, config.node.name)
    with ExitStack() as stack:
        try:
            directory = stack.enter_context(_lock_directory(config))
            supervisor = Supervisor(_reserve_ports(config, stack), directory)
        except (LogError, OSError) as error:
            logger.error("node %s does not start: %s", config.node.name, describe_start_failure(error, config))
            return EXIT_REFUSED
        return asyncio.run(supervisor.run())


@contextmanager
def _lock_directory(config: Config) -> Iterator[int]:
    """Lock `processes_directory` and yield its descriptor. Raises LogError or OSError."""
    directory, data = processes_directory(config), Path(config.node.data_dir)
    if config.cluster.alone and stored_processes(config) and not (data / "journal").is_dir():
        raise WrongDirectory(f"{data} holds the data of several processes but lacks journal/; restore all of it")
    FileDisk().make_directory(str(directory))
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DirectoryInUse(f"another process uses the data directory {data}; stop it first") from error
        directory.chmod(0o700)  # The sockets in it accept every process that can open them.
        for leftover in directory.glob("*.retired"):
            shutil.rmtree(leftover)
        try:
            yield descriptor
        finally:
            for path in directory.glob("*.sock"):
                path.unlink()
            if not any(directory.iterdir()):
                directory.rmdir()
    finally:
        os.close(descriptor)


def _reserve_ports(config: Config, stack: ExitStack) -> Config:
    """Return the configuration with the client ports that the processes will use. Raises OSError.

    The processes would share a port with another server unnoticed, so this checks that nothing listens on it.
    """
    listen, ports = config.listen, {}
    for listener, port in (("http", listen.http), ("grpc", listen.grpc), ("admin", listen.admin)):
        try:
            ports[f"{listener}_port"] = stack.enter_context(reserve_port(listen.host, port))
        except OSError as error:
            raise cannot_listen(listener, listen.host, port, error) from error
    return replace(config, listen=replace(listen, **ports))


class _Child:
    """One run of a process."""

    def __init__(self, process: asyncio.subprocess.Process, writer: asyncio.StreamWriter) -> None:
        self.process = process
        self.writer = writer
        self.idle = False
        self.started_at = self.reported_at = asyncio.get_running_loop().time()


class Supervisor:
    def __init__(self, config: Config, directory: int) -> None:
        """``directory`` is a descriptor of `processes_directory`, which the processes inherit. Raises OSError."""
        self._config = config
        self._directory = directory
        self._numbers = sorted({*range(config.node.processes), *stored_processes(config)})
        self._children: dict[int, _Child] = {}
        self._have_been_ready: set[int] = set()
        self._expanded = False
        self._stopping = asyncio.Event()
        self._exit_code = EXIT_OK
        self._tasks = asyncio.TaskGroup()

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop, EXIT_OK)
        async with self._tasks:
            self._tasks.create_task(self._supervise(0))
        return self._exit_code

    def _stop(self, exit_code: int) -> None:
        self._exit_code = self._exit_code or exit_code
        if not self._stopping.is_set():
            self._stopping.set()
            self._signal_all(signal.SIGTERM)
            deadline = self._config.node.stop_grace_ms / 1000 + STOP_SECONDS_MAX
            asyncio.get_running_loop().call_later(deadline, self._signal_all, signal.SIGKILL)

    def _signal_all(self, number: signal.Signals) -> None:
        for child in self._children.values():
            signal_process(child.process, number)

    async def _supervise(self, number: int) -> None:
        """Keep one process running until the server stops or the process retires."""
        name = process_name(self._config.node.name, number)
        restarts = BackOff(RESTART_SECONDS_MIN, RESTART_SECONDS_MAX)
        while not self._stopping.is_set():
            code, healthy_seconds = await self._run_once(number)
            if healthy_seconds >= STABLE_SECONDS:
                restarts.reset()
            failures = restarts.pauses + 1
            if code == EXIT_RETIRED:
                await self._delete_directory(number)
                logger.info("process %s has retired", name)
                return
            if code == EXIT_REFUSED:
                self._stop(EXIT_FAILED if number in self._have_been_ready else EXIT_REFUSED)
            elif self._stopping.is_set():
                # A process that is still importing its modules dies from the signal.
                self._stop(EXIT_OK if code in (EXIT_OK, -signal.SIGTERM, -signal.SIGINT) else EXIT_FAILED)
            elif failures >= FAILURES_MAX:
                logger.critical("process %s has failed %d times in a row, so the server stops", name, failures)
                self._stop(EXIT_FAILED)
            else:
                delay = restarts.next_pause()
                logger.error("process %s %s; restarting it in %.1f s", name, describe_exit(code), delay)
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), delay)

    async def _run_once(self, number: int) -> tuple[int, float]:
        """Run a process until it exits. Return its exit code, or the negated signal that killed it, and the time from
        its start to its last report."""
        sockets = f"/proc/self/fd/{self._directory}"
        layout = ProcessLayout(self._config, number, tuple(self._numbers), sockets, os.getpid())
        try:
            process, reader, writer = await start_with_socket(self._spawn, msgspec.json.encode(layout) + b"\n")
        except OSError as error:
            logger.error("process %s can't be started: %s", layout.name, error)
            return EXIT_FAILED, 0.0
        logger.info("process %s has pid %d", layout.name, process.pid)
        child = self._children[number] = _Child(process, writer)
        if self._stopping.is_set():
            signal_process(child.process, signal.SIGTERM)
        await self._read_reports(layout, child, reader)
        code = await process.wait()
        writer.close()
        del self._children[number]
        self._release_idle_children()
        return code, child.reported_at - child.started_at

    async def _spawn(self, descriptor: int) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(*PROCESS_COMMAND, stdin=descriptor, pass_fds=(self._directory,))

    async def _read_reports(self, layout: ProcessLayout, child: _Child, reader: asyncio.StreamReader) -> None:
        """Handle a process's reports until it exits, and kill it if it stops sending them."""
        silent_checks = 0
        while True:
            try:
                line = await asyncio.wait_for(reader.readline(), CHECK_SECONDS)
            except ConnectionError:
                return  # It died before it had read its input.
            except TimeoutError:
                silent_checks += 1
                if silent_checks == SILENT_CHECKS_MAX:
                    logger.error("process %s has hung for %g s", layout.name, silent_checks * CHECK_SECONDS)
                    signal_process(child.process, signal.SIGKILL)
                continue
            if not line:
                return
            silent_checks, child.reported_at = 0, asyncio.get_running_loop().time()
            self._handle(layout.number, child, Report(line))

    def _handle(self, number: int, child: _Child, report: Report) -> None:
        if report is Report.READY:
            self._have_been_ready.add(number)
        elif report is Report.IDLE:
            child.idle = True
            self._release_idle_children()
        elif report is Report.EXPAND and not self._expanded:
            self._expanded = True
            for other in self._numbers[1:]:
                self._tasks.create_task(self._supervise(other))

    def _release_idle_children(self) -> None:
        """Let stopping processes close their partitions, unless the clients of another one may still need them."""
        idle = [child for child in self._children.values() if child.idle]
        if not self._stopping.is_set() or len(idle) == len(self._children):
            for child in idle:
                child.writer.write(b"\n")

    async def _delete_directory(self, number: int) -> None:
        """Delete a retired process's directory. It is renamed first, so that no start finds half of it."""
        self._numbers.remove(number)
        directory = processes_directory(self._config) / str(number)
        try:
            retired = directory.rename(directory.with_suffix(".retired"))
            os.fsync(self._directory)
            await asyncio.to_thread(shutil.rmtree, retired)
        except OSError as error:
            logger.error("%s can't be deleted; the next start tries again: %s", directory, error)
