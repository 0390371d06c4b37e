"""The main loop of `holdfast dev`: runs a node in this process, and supervises the app in a child process.

::

              ┌─ file changed ──▶ restart the app and register it with force
    events ───┼─ app exited ────▶ if it was registered: restart it, with a growing delay
              │                   otherwise: report the exit and wait for a file change
              ├─ Ctrl-C ────────▶ stop the app, then the node; a closed terminal does the same
              └─ node failed ───▶ exit immediately

A Python app listens on a unix socket in the data directory, and a Node.js app on its port. The address is therefore the
same in every run, so invocations that were in flight when everything was killed find their deployment again.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from holdfast_cluster.cli.common.durations import format_span
from holdfast_cluster.cli.common.failure import FAILED, CommandFailed
from holdfast_cluster.cli.common.options import environment_namespace
from holdfast_cluster.cli.common.output import advice, one_line, printable
from holdfast_cluster.cli.common.waiting import FAILURE_CHARACTERS_MAX, user_code_location
from holdfast_cluster.cli.dev.app_process import AppProcess, AppTarget
from holdfast_cluster.cli.dev.file_watcher import watch
from holdfast_cluster.cli.dev.sample_call import curl_line, sample_call
from holdfast_cluster.core.backup.omitted_blobs import omitted_blobs
from holdfast_cluster.core.config.config import GRPC_PORT, Config
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.node.foundation import clock_ms
from holdfast_cluster.node.host.descriptors import allow_open_files
from holdfast_cluster.node.host.start_failure import describe_start_failure
from holdfast_cluster.node.node import Node
from holdfast_cluster.programs.blobs.in_node import sweeping
from holdfast_log.types import LogError
from holdfast_partition_processor.model.command import AttemptFailed, Deployment, Pause, Retry
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.tables.errors import StoreError
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import NAMESPACE_HEADER, local_text
from holdfast_proto.names.scratch import DEFAULT_STORE, STORE_VARIABLE
from holdfast_proto.notation.text import with_namespace_option
from holdfast_proto.system.back_off import BackOff
from holdfast_proto.system.child_processes import describe_exit, stop_on_hangup

RESTART_DELAY_SECONDS_MIN = 0.5
RESTART_DELAY_SECONDS_MAX = 10.0
STABLE_SECONDS = 10.0
"""The restart delay is reset to its minimum if the app has run for this long."""
SLOW_START_SECONDS = 10.0
"""After this long, the user is told that the app is not listening yet. Most apps take a second or two."""
SOCKET_PATH_BYTES_MAX = 100
"""Longest path of a unix socket; the operating system's limit is 103 to 107 bytes."""


@dataclass(frozen=True)
class FilesChanged:
    files: list[str]


@dataclass(frozen=True)
class AppExited:
    app: AppProcess
    code: int


@dataclass(frozen=True)
class RestartDue:
    pass


@dataclass(frozen=True)
class Stop:
    pass


@dataclass(frozen=True)
class NodeFailed:
    error: BaseException


Event = FilesChanged | AppExited | RestartDue | Stop | NodeFailed


class DevSession:
    """Supervises the app: starts it, registers it with the node, and restarts it when it changes or exits."""

    def __init__(self, node: Node, target: AppTarget, socket_path: Path, report: Callable[[str], None]) -> None:
        self._node = node
        self._target = target
        self._socket_path = socket_path
        self._namespace = environment_namespace(os.environ)
        """The one that the app's clients will name."""
        grpc_port = node.grpc.port
        self._address = "" if grpc_port == GRPC_PORT else f"127.0.0.1:{grpc_port}"
        """The --address that suggested commands need; empty if the node listens on the default port."""
        self._report: Callable[[str], None] = lambda text: report(
            advice(with_namespace_option(local_text(self._namespace, text), self._namespace), self._address)
        )
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        self._app: AppProcess | None = None
        self._registered = False
        self._printed_sample = False
        self._reported_port_in_use = False
        self._restarts = BackOff(RESTART_DELAY_SECONDS_MIN, RESTART_DELAY_SECONDS_MAX)
        self._started_at = 0.0
        self._tasks: set[asyncio.Task[None]] = set()

    def post(self, event: Event) -> None:
        self._events.put_nowait(event)

    def exit_at_once(self) -> None:
        """End this process and the app, which only Linux would end with its parent."""
        if self._app is not None:
            self._app.kill()
        os._exit(130)

    async def run(self) -> None:
        """Handle events until a `Stop`. Raise `CommandFailed` if the node fails."""
        self._node.fatal.add_done_callback(lambda done: self.post(NodeFailed(done.result())))
        self._node.apps.attempts.on_failed = self._attempt_failed
        self._spawn(watch(self._target.root, self._target.suffixes, lambda files: self.post(FilesChanged(files))))
        try:
            await self._start_app()
            while await self._handle(await self._events.get()):
                pass
        finally:
            for task in self._tasks:
                task.cancel()
            if self._app is not None:
                await self._app.stop()

    async def _handle(self, event: Event) -> bool:
        """Handle one event, and return whether the session continues."""
        match event:
            case Stop():
                return False
            case NodeFailed(error=error):
                raise CommandFailed(f"the node failed: {error}", FAILED)
            case FilesChanged(files=files):
                self._report(f"{', '.join(files)} changed")
                self._restarts.reset()
                await self._restart()
            case RestartDue() if self._app is None or self._app.ended:
                await self._restart()
            case AppExited(app=app, code=code) if app is self._app:
                self._app_exited(code)
            case _:
                pass  # The event concerns an app process that has been replaced.
        return True

    async def _restart(self) -> None:
        if self._app is not None:
            await self._app.stop()
        await self._start_app()

    async def _start_app(self) -> None:
        self._registered = False
        if not AppProcess.is_port_free(self._target):
            if not self._reported_port_in_use:
                self._report(
                    f"port {self._target.port} is in use: stop the process that uses it, or set PORT to another port"
                )
            self._reported_port_in_use = True
            asyncio.get_running_loop().call_later(RESTART_DELAY_SECONDS_MIN, self.post, RestartDue())
            return
        self._reported_port_in_use = False
        self._started_at = asyncio.get_running_loop().time()
        self._app = app = await AppProcess.start(self._target, self._socket_path, f"127.0.0.1:{self._node.grpc.port}")
        self._spawn(self._post_exit(app))
        self._spawn(self._register(app))

    async def _post_exit(self, app: AppProcess) -> None:
        self.post(AppExited(app, await app.wait()))

    async def _register(self, app: AppProcess) -> None:
        notice = asyncio.get_running_loop().call_later(SLOW_START_SECONDS, self._report_slow_start)
        try:
            if not await app.wait_until_listening():
                return
        finally:
            notice.cancel()
        try:
            address = self._target.address(self._socket_path)
            done = await self._node.deployment_admin.register(address, force=True, namespace=self._namespace)
        except AdminError as error:
            if app is self._app and not app.ended:
                self._report(f"{self._target.text} can't be registered: {error.message}")
            return
        if app is self._app:
            self._registered = True
            self._report_deployment(done.deployment, done.notes)

    def _app_exited(self, code: int) -> None:
        reason = describe_exit(code, names_signal=True)
        if not self._registered:
            hint = "; it must call serve([...]), or be passed as FILE:ATTRIBUTE" if code == 0 else ""
            if self._target.port:
                hint = ""
            self._report(f"{self._target.text} {reason} before it served anything{hint}. Waiting for a change.")
            return
        if asyncio.get_running_loop().time() - self._started_at > STABLE_SECONDS:
            self._restarts.reset()
        delay = self._restarts.next_pause()
        self._report(f"{self._target.text} {reason}; restarting in {delay:g} s, and its invocations will continue")
        asyncio.get_running_loop().call_later(delay, self.post, RestartDue())

    def _spawn(self, work: object) -> None:
        """Run a coroutine in the background. An exception in it is a bug, and ends the session."""
        assert asyncio.iscoroutine(work)
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._background_done)

    def _background_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.post(NodeFailed(error))

    # ------------------------------------------------------------ output

    def _report_slow_start(self) -> None:
        hint = "does it call serve([...]), or start an Endpoint?"
        if self._target.port:
            hint = f"does it serve on port {self._target.port}? Set PORT if it uses another port"
        self._report(
            f"{self._target.text} is not listening after {SLOW_START_SECONDS:g} s; still waiting for it. "
            f"If it is not just slow to start: {hint}"
        )

    def _attempt_failed(self, invocation: Invocation, failed: AttemptFailed) -> None:
        """Report a failed attempt. Of an invocation's retries, only the 1st, 2nd, 4th, 8th and so on are reported."""
        times, then = invocation.retry_count + 1, failed.then
        if isinstance(then, Retry) and times > 2 and times & (times - 1):
            return
        name = encode_invocation_id(invocation.id)
        location = user_code_location(dict(failed.failure.metadata).get("stacktrace", ""))
        if isinstance(then, Retry):
            outcome = f"retrying in {format_span(then.at_ms - clock_ms())}"
        elif isinstance(then, Pause):
            outcome = f"it is paused; run `holdfast invocations resume {name}` when the cause is fixed"
        else:
            outcome = "it will not be retried"
        target = f"{invocation.target.service}/{invocation.target.handler}"
        message = one_line(failed.failure.message, FAILURE_CHARACTERS_MAX)
        self._report(printable(f"{target} failed: {message}{f' ({location})' if location else ''}; {outcome}"))

    def _report_deployment(self, deployment: Deployment, notes: tuple[str, ...]) -> None:
        services = ", ".join(
            f"{service.name} ({', '.join(handler.name for handler in service.handlers)})"
            for service in deployment.services
        )
        self._report(f"{self._target.text} serves {services}")
        if self._printed_sample:
            for note in notes:
                self._report(note)
            return
        self._printed_sample = True
        sample = sample_call(deployment.services)
        if sample is not None:
            address_option = f" --address {self._address}" if self._address else ""
            namespace_option = f" --namespace {self._namespace}" if self._namespace else ""
            header = f" -H '{NAMESPACE_HEADER}: {self._namespace}'" if self._namespace else ""
            body = f" '{sample[1]}'" if sample[1] else ""
            self._report(f"try   {curl_line(self._node.http.port, *sample)}{header}")
            self._report(f"or    holdfast call {sample[0]}{body}{address_option}{namespace_option}")


async def run_dev(config: Config, target: AppTarget, report: Callable[[str], None]) -> None:
    """Start the node and run a session until it is stopped."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop.set)
    # The loop's own handlers end with it, and a SIGHUP would then interrupt the removal of ephemeral data.
    stop_on_hangup(lambda: loop.is_closed() or loop.call_soon_threadsafe(stop.set))
    try:
        node = await Node.start(config)
    except (LogError, StoreError, OSError) as error:
        raise CommandFailed(f"the node can't start: {describe_start_failure(error, config)}", FAILED) from error
    _keep_out_of_git(Path(config.node.data_dir))
    _offer_blob_store(Path(config.node.data_dir))
    _report_addresses(node, report)
    if warning := omitted_blobs(config, even_if_empty=True):
        report(f"warning: {warning}")
    session = DevSession(node, target, _socket_path(Path(config.node.data_dir)), report)
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, _on_signal, session, report)
    stopping = loop.create_task(stop.wait())
    stopping.add_done_callback(lambda _: session.post(Stop()))
    try:
        async with sweeping(node):
            await session.run()
    finally:
        stopping.cancel()
        if not node.fatal.done():
            await node.stop()


def _on_signal(session: DevSession, report: Callable[[str], None]) -> None:
    session.post(Stop())
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, session.exit_at_once)
    report("stopping; press Ctrl-C again to exit immediately (no data is lost)")


def _report_addresses(node: Node, report: Callable[[str], None]) -> None:
    host, scheme = node.base.config.listen.host, node.base.security.scheme
    report(
        f"node on {scheme}://{host}:{node.http.port} (calls), {host}:{node.grpc.port} (gRPC), "
        f"{scheme}://{host}:{node.admin.port} (admin); data in {node.base.config.node.data_dir}"
    )
    report(f"UI    {scheme}://{'localhost' if host == '127.0.0.1' else host}:{node.admin.port}/ui/")


def _keep_out_of_git(data_dir: Path) -> None:
    """Hide the data directory from git, since it is usually next to the app's sources."""
    ignored = data_dir / ".gitignore"
    if not ignored.exists():
        ignored.write_text("*\n")


def _offer_blob_store(data_dir: Path) -> None:
    """Give the app a folder for its blobs, unless it has a store."""
    if not os.environ.get(STORE_VARIABLE):
        (folder := data_dir.resolve() / DEFAULT_STORE).mkdir(exist_ok=True)
        os.environ[STORE_VARIABLE] = folder.as_uri()


def _socket_path(data_dir: Path) -> Path:
    """Return the path of the app's socket, which depends only on the data directory."""
    path = data_dir.resolve() / "app.sock"
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        return path
    import hashlib
    import tempfile

    name = hashlib.blake2b(os.fsencode(path), digest_size=8).hexdigest()
    directory = Path(tempfile.gettempdir()) / f"holdfast-{os.getuid()}"
    directory.mkdir(mode=0o700, exist_ok=True)
    return directory / f"{name}.sock"


def main(config: Config, target: AppTarget, report: Callable[[str], None]) -> None:
    """Run `run_dev` on a new event loop."""
    import uvloop

    from holdfast_cluster.core.config.log_format import set_up_logging
    from holdfast_cluster.node.server import tune_interpreter

    set_up_logging(config.logging, config.node.name)
    tune_interpreter()
    allow_open_files()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, suppress(KeyboardInterrupt):
        runner.run(run_dev(config, target, report))
