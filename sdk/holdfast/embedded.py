"""Durable handlers with no server to run: a program starts a node of its own, for as long as a block lasts.

The handlers are served by an ordinary `Endpoint`, and called by an ordinary client. Both reach the node through Unix
sockets in its folder. The node belongs to holdfast-server, which is imported only when a block begins.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypedDict, Unpack

from holdfast._blobs import location
from holdfast._blobs.stores import Store
from holdfast._client.forks import Origin
from holdfast._client.loop_thread import LoopThread
from holdfast._embedded.advice import describe_missing_code, describe_retry, describe_work_left, with_server_hint
from holdfast._embedded.arguments import hashing_arguments
from holdfast._embedded.connection import ScriptConnection
from holdfast._embedded.ctrl_c import CtrlCWatch
from holdfast._embedded.journal import EditedSteps, ScriptJournal
from holdfast._embedded.open_calls import OpenCalls
from holdfast._embedded.script import Flow, Script, current_flow, is_script
from holdfast._embedded.script_caller import BlockCaller
from holdfast._embedded.site import require_node
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._registration import ServiceBase
from holdfast._sdk_logger import SdkLogger
from holdfast._serving.runtime import Runtime
from holdfast.client import DEFAULT_TIMEOUT, Client
from holdfast.codec import Codec
from holdfast.endpoint import Endpoint
from holdfast.errors import DefinitionError, FolderInUse
from holdfast.interceptor import Interceptor
from holdfast.retry_policy import Duration
from holdfast.sync_client import SyncClient
from holdfast_proto.system.wall_clock import wall_clock_ms

if TYPE_CHECKING:
    from holdfast_cluster.embedding import Folder, NodeProcess, Notice

logger = SdkLogger()


class EmbeddedOptions(TypedDict, total=False):
    """The options of `Embedded`. Those without a description mean the same as for `serve`."""

    settings: Mapping[str, str | int | float | bool]
    """Settings of the node, as in ``{"services.idempotency_retention": "90d"}``."""
    timeout: Duration | None
    """The default timeout of calls, as for `Client`."""
    codec: Codec | None
    """The codec of both the handlers and the client."""
    ui: bool
    """Serve the web UI on a loopback port, and print its link, which has a random token, to standard error."""
    interceptors: Iterable[Interceptor]
    concurrency: int | None
    handler_threads: int | None
    step_threads: int | None
    step_result_bytes_max: int
    shutdown_deadline: Duration | None


class Embedded:
    """Runs a node on ``folder`` and serves ``services``, for as long as a block lasts::

        with Embedded([orders], "orders-data") as client:
            client.call(place, "shoes")

    ``with`` gives a `SyncClient`, and runs ``async def`` handlers on a thread of their own. ``async with`` gives a
    `Client`, and runs them on the running event loop. Closing the client stops the node.

    Unfinished invocations continue in the next block on that folder, with the code that it has. Those that back off, or
    that a failure has paused, are resumed at once. The end of a block waits for running steps, until Ctrl-C or
    ``shutdown_deadline``. No HOLDFAST_ variable applies, except HOLDFAST_BLOBS.

    The block is a *script* if the program's main file is your own code rather than an installed launcher or package, or
    if ``__main__`` has imported `Embedded` or ``holdfast``, as in a notebook. A script's ``call`` without a key
    continues the equal call whose outcome an earlier block has not received, if that was interrupted within the last
    hour. It finishes an older one, and then raises IngressError (409). This applies only to calls from the thread or
    task that has entered the block. They get a random idempotency key, so their results are kept for
    ``idempotency_retention``. After a change to a script's source or command line, an invocation pauses if a recorded
    step would get the result of other arguments.

    A wait for a result or a stream raises InvocationPaused if a failure has paused the work that it waits for,
    or if that has called a service that is not among ``services``. After a send to one, the block's end raises it.

    Entering raises FolderInUse, DefinitionError on Windows and for services that can't be served, ValueError for a
    setting, OSError if the node can't use the folder, and ImportError without holdfast-server.

    The node is a child process. It ends with your program, even after ``kill -9``. If the node dies first, it is
    started again.

    If a step has a child process running at Ctrl-C, its result or error is discarded, and no attempt is counted. The
    step can no longer record progress or commit its transaction. If the script handles the signal and stays in the
    block, the step runs again after five seconds, once the invocation's other steps have ended. Holdfast sees the
    children that a step starts through ``subprocess``, ``asyncio``, ``multiprocessing``, and calls such as
    ``os.system(...)``. A child of a thread that you have started counts for all running steps.
    """

    def __init__(
        self, services: Iterable[ServiceBase], folder: str | os.PathLike[str], **options: Unpack[EmbeddedOptions]
    ) -> None:
        known = EmbeddedOptions.__optional_keys__
        if unknown := ", ".join(repr(name) for name in options if name not in known):
            raise TypeError(f"Embedded has no option {unknown}; its options are {', '.join(sorted(known))}")
        if not os.fspath(folder):
            raise ValueError("folder is empty; name the directory in which the node keeps its data")
        if type(has_ui := options.get("ui", False)) is not bool:
            raise TypeError(f"ui must be True or False, got {has_ui!r}")
        self._has_ui = has_ui
        self._services = list(services)
        self._folder = folder
        self._settings = dict(options.get("settings", {}))
        self._client_options: dict[str, Any] = {
            "timeout": options.get("timeout", DEFAULT_TIMEOUT),
            "codec": options.get("codec"),
        }
        self._endpoint_options: dict[str, Any] = {
            name: value for name, value in options.items() if name not in ("settings", "timeout", "ui", "interceptors")
        }
        self._interceptors = list(options.get("interceptors", ()))
        self._client: _OwningClient | _OwningSyncClient | None = None

    def _new_run(self) -> _Run:
        require_node("Embedded")
        from holdfast_cluster.embedding import announce_stop_on_sigterm

        announce_stop_on_sigterm()
        endpoint = _OwnEndpoint(self._services, interceptors=_with_django(self._interceptors), **self._endpoint_options)
        script_flow = current_flow() if is_script(Embedded) else None
        return _Run(endpoint, self._folder, self._settings, self._has_ui, script_flow)

    async def __aenter__(self) -> Client:
        run = self._new_run()
        try:
            await run.start()
            client = self._client = _OwningClient(run, self._client_options)
        except BaseException:
            await run.abandon()
            raise
        return client

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert isinstance(self._client, _OwningClient), "the block was entered with `async with`"
        self._client._run.note_exit(error)  # pyright: ignore[reportPrivateUsage]
        await self._client.close()

    def __enter__(self) -> SyncClient:
        run, loop = self._new_run(), LoopThread()
        try:
            loop.run(run.start())
            client = self._client = _OwningSyncClient(run, loop, self._client_options)
        except BaseException:
            try:
                loop.run(run.abandon())
            finally:
                loop.stop()
            raise
        return client

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert isinstance(self._client, _OwningSyncClient), "the block was entered with `with`"
        self._client._run.note_exit(error)  # pyright: ignore[reportPrivateUsage]
        self._client.close()


def _with_django(interceptors: list[Interceptor]) -> list[Interceptor]:
    """In a program that has configured Django, add the management of its connections, unless it is there."""
    if (conf := sys.modules.get("django.conf")) is None or not conf.settings.configured:
        return interceptors
    from holdfast.django.connections import DatabaseConnections, EmbeddedConnections

    if any(isinstance(each, DatabaseConnections) for each in interceptors):
        return interceptors
    return [EmbeddedConnections(), *interceptors]


def _show(folder: Path, notice: Notice) -> None:
    from holdfast_cluster.embedding import BlobsOmitted, CodeMissing, UiOpened, WorkLeft

    if isinstance(notice, UiOpened):
        sys.stderr.write(f"Holdfast's web UI: {notice.url}\n")  # The token must not reach a collector of logs.
    elif isinstance(notice, BlobsOmitted):
        logger.warning("%s", notice.warning)
    elif isinstance(notice, CodeMissing):
        logger.warning("%s", describe_missing_code(notice.invocation_id, notice.code, notice.reason))
    elif isinstance(notice, WorkLeft):
        logger.warning("%s", describe_work_left(notice.invocations, notice.has_more))
    else:
        text = describe_retry(
            notice.what,
            notice.invocation_id,
            failure=with_server_hint(notice.failure, folder),
            delay_ms=notice.delay_ms,
            has_replayed=notice.has_replayed,
        )
        logger.warning("%s", text)


class _OwnEndpoint(Endpoint):
    """An endpoint that the variables of a deployed app can't turn into a worker, or register with another cluster."""

    _variables: Mapping[str, str] = {}
    _way_out = "Ctrl-C leaves them to the next start"
    _ctrl_c: CtrlCWatch | None = None  # Set when it starts.
    blobs: Store | None = None  # This and the next two are set before it starts.
    edits: EditedSteps | None = None
    connect: Callable[[], ScriptConnection]

    async def stop(self) -> None:
        try:
            await super().stop()
        finally:
            if self._ctrl_c is not None:
                self._ctrl_c.close()

    def _client_for_tasks(self) -> SyncClient:
        return _ScriptClient(Client(connection=self.connect(), codec=self._codec))

    def _may_stand_still(self) -> bool:
        return True  # No other process could take over its work, so the node gains nothing by giving up on it.

    def _environment_of(self, runtime: Runtime) -> AttemptEnvironment:
        runtime.steps.watch = self._ctrl_c = CtrlCWatch(runtime.steps)
        journal = partial(ScriptJournal, set[str](), self.edits)
        wrapper = None if self.edits is None else hashing_arguments
        return replace(runtime.environment, is_embedded=True, blobs=self.blobs, journal=journal, step_wrapper=wrapper)

    def script_in(self, folder: Path, flow: Flow, began_ms: int) -> Script:
        script = Script(flow, self._services, folder, self._codec, began_ms)
        self.edits = script.steps
        return script


class _Run:
    """The node and the endpoint of one block."""

    def __init__(
        self,
        endpoint: _OwnEndpoint,
        folder: str | os.PathLike[str],
        settings: Mapping[str, str | int | float | bool],
        has_ui: bool,
        script_flow: Flow | None,
    ) -> None:
        """``script_flow`` is the thread or task that has entered the block, if that is a script."""
        self._script_flow = script_flow
        self.script: Script | None = None  # Set by `start`.
        self._endpoint = endpoint
        self._path = folder
        self._settings = settings
        self._has_ui = has_ui
        self._origin = Origin()
        self._cleanup = ExitStack()  # Kills the node, and releases the folder.
        self._node: NodeProcess | None = None  # Set from the end of `start` until `stop`.
        self._ending = asyncio.Lock()  # After Ctrl-C, another thread calls `stop` while `drain` still unwinds.
        self._folder: Folder | None = None  # Set with `_began_ms`, once the folder is owned.
        self._began_ms = 0
        self._is_interrupted = False

    async def start(self) -> None:
        await self._endpoint._replay_if_asked()  # pyright: ignore[reportPrivateUsage]
        from holdfast_cluster import embedding

        try:
            folder = await embedding.Folder.acquire(self._path)
            self._folder, self._began_ms = folder, wall_clock_ms()
            self._cleanup.callback(folder.close)
            self._endpoint.blobs = blobs = location.default_store(folder.path)
            self._endpoint.connect = self.connect
            location.DEFAULTS.append(blobs)
            self._cleanup.callback(location.DEFAULTS.remove, blobs)
            node = embedding.NodeProcess(
                folder, self._settings, has_ui=self._has_ui, on_notice=partial(_show, folder.path)
            )
            self._cleanup.callback(node.kill)
            if self._script_flow is not None:
                self.script = self._endpoint.script_in(folder.path, self._script_flow, self._began_ms)
            await self._endpoint.start(folder.app_address)
            await node.serve()
            if self.script is not None:
                async with AsyncExitStack() as stack:
                    stack.push_async_callback((connection := self.connect()).close)
                    await self.script.review_calls(connection)
        except embedding.FolderLocked as error:
            raise FolderInUse(str(error)) from None
        except embedding.ServicesRefused as error:
            raise DefinitionError(str(error)) from None
        self._node = node

    def connect(self, calls: OpenCalls | None = None) -> ScriptConnection:
        assert self._folder is not None, "the run has started"
        return ScriptConnection(self._folder.node_address, self._folder.path, self._began_ms, calls)

    def note_exit(self, error: BaseException | None) -> None:
        """Take what leaves the block. ``sys.exit`` is the script's own decision, like a normal end."""
        self._is_interrupted = not (error is None or isinstance(error, SystemExit))

    async def abandon(self) -> None:
        """Undo a start that has failed, or was interrupted."""
        with self._cleanup:
            await self.drain()

    async def drain(self) -> None:
        """Stop the endpoint while the node can record its last steps. A cancellation cuts the steps off."""
        if not self._origin.is_current_process:  # A fork that leaves the block owns nothing.
            return
        if self._folder is not None:
            self._folder.announce_stop()
        async with self._ending:
            await self._endpoint.stop()

    async def stop(self) -> None:
        """Stop the node, and release the folder. A cancellation kills the node instead."""
        node, self._node = self._node, None
        if node is not None and self._origin.is_current_process:
            with self._cleanup:
                async with self._ending:
                    await node.stop()
                if self.script is not None and not self._is_interrupted:
                    self.script.calls.give_up_timed_out()


class _BlockClient(BlockCaller, Client):
    def __init__(self, run: _Run, options: Mapping[str, Any]) -> None:
        self._script = script = run.script
        connection = run.connect(None if script is None else script.calls)
        if script is not None:
            script.connection = connection
        super().__init__(connection=connection, **options)


class _OwningClient(_BlockClient):
    """It closes after the endpoint, because the steps that finish meanwhile may use it."""

    def __init__(self, run: _Run, options: Mapping[str, Any]) -> None:
        super().__init__(run, options)
        self._run = run

    async def close(self) -> None:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._run.stop)
            stack.push_async_callback(super().close)
            await self._run.drain()


class _ScriptClient(SyncClient):
    def __init__(self, client: Client) -> None:
        self._wrap(client, LoopThread())


class _OwningSyncClient(_ScriptClient):
    """The blocking version of `_OwningClient`. The handlers have a loop of their own, so they can't block its calls."""

    def __init__(self, run: _Run, handlers_loop: LoopThread, options: Mapping[str, Any]) -> None:
        super().__init__(_BlockClient(run, options))
        self._run = run
        self._closing = ExitStack()
        self._closing.callback(handlers_loop.stop)
        self._closing.callback(lambda: handlers_loop.runs and handlers_loop.run(run.stop()))
        self._closing.callback(super().close)
        self._closing.callback(lambda: handlers_loop.runs and handlers_loop.run(run.drain()))

    def close(self) -> None:
        self._closing.close()
