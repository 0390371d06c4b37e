"""The owner's side of an embedded node: starts its process, replaces one that dies, and stops it.

The node is a process and not a thread, because it must exit when its disk fails, and because the owner may fork, patch
the standard library or hold the GIL.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from holdfast_cluster.embedding.folder import Folder, FolderLocked
from holdfast_cluster.embedding.messages import (
    Done,
    Failed,
    Notice,
    Request,
    Response,
    Serve,
    SiteOptions,
    Start,
    Stop,
    line_of,
)
from holdfast_proto.system.back_off import BackOff

logger = logging.getLogger("holdfast.embedded")

PROGRAM = "import sys; sys.path += sys.argv[1:]; from holdfast_cluster.embedding.process_main import main; main()"
"""The owner's import path comes last, so that none of its modules replaces one that the node needs."""
RESTART_SECONDS_MIN = 0.1
RESTART_SECONDS_MAX = 10.0
STOP_SECONDS_MAX = 15.0
"""A node that has not stopped by then is killed, which loses nothing."""
RECEIVE_BYTES = 65_536


class ServicesRefused(Exception):
    """The node does not accept the owner's services."""


_ERRORS: dict[str, type[Exception]] = {
    "settings": ValueError,
    "locked": FolderLocked,
    "folder": OSError,
    "services": ServicesRefused,
}


class NodeProcess:
    """A node on a folder. It begins to start at once, so that the owner can prepare its handlers meanwhile.

    Call `serve` and `stop` on one event loop. `kill` must follow in any case.
    """

    def __init__(
        self,
        folder: Folder,
        settings: Mapping[str, str | int | float | bool],
        *,
        has_ui: bool,
        on_notice: Callable[[Notice], None],
        site: SiteOptions | None = None,
    ) -> None:
        self._start = Start(str(folder.path), dict(settings), os.getpid(), has_ui, site)
        self._on_notice = on_notice
        self._child = _Child(self._start, on_notice)
        self._supervising: asyncio.Task[None] | None = None

    async def serve(self) -> None:
        """Return when the node runs the handlers that listen at the folder's ``app_address``, or, for a site, when
        it accepts workers.

        Raises FolderLocked, ServicesRefused, ValueError for a setting, and OSError if the node can't start.
        """
        await self._child.response()
        if self._start.site is None:
            self._child.send(Serve())
            for note in (await self._child.response()).notes:
                logger.info("%s", note)
        self._supervising = asyncio.get_running_loop().create_task(self._supervise())

    async def _supervise(self) -> None:
        back_off = BackOff(RESTART_SECONDS_MIN, RESTART_SECONDS_MAX)
        while True:
            code = await self._child.ended()
            logger.error("the node in %s has exited with code %d, and is started again", self._start.folder, code)
            while not await self._restart(back_off.next_pause()):
                pass
            back_off.reset()

    async def _restart(self, pause_seconds: float) -> bool:
        self._child.kill()
        await asyncio.sleep(pause_seconds)
        try:
            self._child = _Child(self._start, self._on_notice)
            await self._child.response()
        except (FolderLocked, OSError) as error:
            logger.error("the node in %s does not start, and is tried again: %s", self._start.folder, error)
            return False
        return True

    async def stop(self) -> None:
        """Let the node write its tables back, so that its next start is quick."""
        if self._supervising is not None:
            self._supervising.cancel()
            await asyncio.wait((self._supervising,))
        if self._child.is_running:
            self._child.send(Stop())
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_SECONDS_MAX):
                    await self._child.ended()

    def kill(self) -> None:
        """End the process unless it has ended, and wait for that. Any thread may call this."""
        if self._supervising is not None and not self._supervising.done():
            self._supervising.get_loop().call_soon_threadsafe(self._supervising.cancel)
        self._child.kill()


class _Child:
    """One run of the node's process. It does not use asyncio's subprocesses, which would claim SIGCHLD."""

    def __init__(self, start: Start, on_notice: Callable[[Notice], None]) -> None:
        line = line_of(start)
        self._received = b""  # The start of the next line.
        self._responses: list[Response] = []
        self._on_notice = on_notice
        self._socket, theirs = socket.socketpair()
        with theirs:
            # In a session of its own, Ctrl-C does not reach it: the owner still needs it while its steps finish.
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", PROGRAM, *(os.path.abspath(path) for path in sys.path)],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
            self._socket.sendall(line)
        self._socket.setblocking(False)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def send(self, request: Request) -> None:
        with suppress(ConnectionError):  # It has exited, which the next read reports.
            self._socket.sendall(line_of(request))

    async def response(self) -> Done:
        while not self._responses:
            if not await self._receive():
                raise OSError(f"the node has exited with code {await self.ended()}; see its standard error")
        response = self._responses.pop(0)
        if isinstance(response, Failed):
            raise _ERRORS[response.cause](response.message)
        return response

    async def ended(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        while await self._receive():
            pass
        return self._process.wait()  # Its end of the socket closes only as it exits, so this does not block.

    async def _receive(self) -> bool:
        try:
            data = await asyncio.get_running_loop().sock_recv(self._socket, RECEIVE_BYTES)
        except ConnectionResetError:
            return False
        *lines, self._received = (self._received + data).split(b"\n")
        for line in lines:
            message: Response | Notice = msgspec.json.decode(line, type=Response | Notice)
            if isinstance(message, Done | Failed):
                self._responses.append(message)
            else:
                self._on_notice(message)
        return bool(data)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._socket.close()
