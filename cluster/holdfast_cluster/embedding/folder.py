"""The folder of an embedded node: an ordinary data directory with one more directory, which only its user can enter::

    sockets/owner.lock   held by the owner; not empty once that is stopping
    sockets/node.lock    held by the node's process, which outlives a killed owner by a moment
    sockets/node.sock    the node's gRPC service, for the owner's client and the CLI
    sockets/app.sock     the owner's handlers
    sockets/ui.toml      the hash of the web UI's token
    sockets/ui.url       the link that signs in to a site's web UI, while that is served

The sockets accept every process that can open them, so the directory's mode is what keeps other users out.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from types import FrameType

from holdfast_proto.system.platforms import lock_file

SOCKETS = "sockets"
NODE_LOCK = f"{SOCKETS}/node.lock"
NODE_SOCKET, APP_SOCKET = "node.sock", "app.sock"
UI_TOKENS = f"{SOCKETS}/ui.toml"
UI_LINK = "ui.url"
RUNNING_OWNER_SECONDS_MAX = 5.0
"""How long a start waits for an owner to begin stopping. gunicorn starts a new worker before it signals the old one."""
STOPPING_OWNER_SECONDS_MAX = 60.0
"""How long it waits for one that is stopping. That one may wait for a long step, or for a hung one."""
LOCK_POLL_SECONDS = 0.05


class FolderLocked(Exception):
    """Another owner or a server uses the folder. It may be released within ``wait_seconds_max`` of the first try."""

    def __init__(self, message: str, wait_seconds_max: float = 0.0) -> None:
        super().__init__(message)
        self.wait_seconds_max = wait_seconds_max


class Folder:
    """A folder that this process owns until `close`. Raises FolderLocked or OSError."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).expanduser().resolve()
        self._closing = threading.RLock()  # A signal may be handled while another thread closes the lock's file.
        _create(self.path)
        with ExitStack() as stack:
            directory = _open_private(self.path / SOCKETS)
            stack.callback(os.close, directory)
            self._lock = os.open("owner.lock", os.O_RDWR | os.O_CREAT, 0o600, dir_fd=directory)
            stack.callback(os.close, self._lock)
            self._take_lock()
            stack.callback(_OWNED.discard, self)
            for name in (NODE_SOCKET, APP_SOCKET, UI_LINK):
                _remove(name, directory)
                stack.callback(_remove, name, directory)
            sockets = _short_path(self.path / SOCKETS, directory, stack)
            self._cleanup = stack.pop_all()
        self.node_address = f"unix:{sockets}/{NODE_SOCKET}"
        self.app_address = f"unix:{sockets}/{APP_SOCKET}"
        """Both addresses are valid only in this process."""
        self.public_address = f"unix:{self.path / SOCKETS / NODE_SOCKET}"
        """The node's address for other processes."""
        self.ui_link_file = self.path / SOCKETS / UI_LINK

    @classmethod
    async def acquire(cls, path: str | os.PathLike[str]) -> Folder:
        """Own the folder, after a wait for an owner that is stopping."""
        began = time.monotonic()
        while True:
            try:
                return cls(path)
            except FolderLocked as locked:
                if time.monotonic() - began >= locked.wait_seconds_max:
                    raise
            await asyncio.sleep(LOCK_POLL_SECONDS)

    def announce_stop(self) -> None:
        """Let the next owner wait for `close`. The file only gets a length, which needs no space on a full disk."""
        with self._closing:
            if self in _OWNED:
                os.ftruncate(self._lock, 1)

    def _take_lock(self) -> None:
        try:
            lock_file(self._lock, waits=False)
        except BlockingIOError:
            if os.fstat(self._lock).st_size:
                seconds = STOPPING_OWNER_SECONDS_MAX
                advice = "its program is stopping, and still waits for its steps or requests; try again later"
            elif any(other.path == self.path for other in tuple(_OWNED)):
                seconds = 0.0
                advice = "this program has opened it already; leave that block, or close its client"
            else:
                seconds = RUNNING_OWNER_SECONDS_MAX
                advice = "another program runs a node there; stop it, or give each program its own folder"
            raise FolderLocked(f"{self.path} is in use: {advice}", seconds) from None
        os.ftruncate(self._lock, 0)
        _OWNED.add(self)

    def close(self) -> None:
        with self._closing:
            self._cleanup.close()

    def disown(self) -> None:
        """In a forked child, give up the inherited lock, which would otherwise outlive the owner."""
        self._cleanup.pop_all()
        os.close(self._lock)


def node_address_in(path: Path, stack: ExitStack) -> str:
    """Return the address of a folder's node, for a process that need not own it. Raises OSError.

    The address is valid in this process, until ``stack`` is closed."""
    _create(path)
    directory = _open_private(path / SOCKETS)
    stack.callback(os.close, directory)
    return f"unix:{_short_path(path / SOCKETS, directory, stack)}/{NODE_SOCKET}"


def _create(path: Path) -> None:
    if not path.is_dir():
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        (path / ".gitignore").write_text("*\n")  # The folder is usually next to the program's sources.


def _open_private(path: Path) -> int:
    """Open a directory that only this user can enter, and return its descriptor."""
    path.mkdir(mode=0o700, exist_ok=True)
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if os.fstat(directory).st_uid != os.geteuid():
            raise PermissionError(f"{path} belongs to another user, who could use the node through it")
        os.fchmod(directory, 0o700)
    except BaseException:
        os.close(directory)
        raise
    return directory


def _remove(name: str, directory: int) -> None:
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=directory)


def _short_path(path: Path, directory: int, stack: ExitStack) -> str:
    """Return another name of a directory. A socket's address has about 100 bytes, and gRPC reads it as a URL."""
    if sys.platform == "linux":
        return f"/proc/self/fd/{directory}"
    parent = tempfile.mkdtemp(prefix="holdfast-")
    stack.callback(os.rmdir, parent)
    link = os.path.join(parent, SOCKETS)
    os.symlink(path, link)
    stack.callback(os.unlink, link)
    return link


_OWNED: set[Folder] = set()


def announce_stop_on_sigterm() -> None:
    """Extend the program's own handler of SIGTERM, if it has one. A web server finishes its requests after that signal,
    and only then leaves the block. Only the main thread can change a handler."""
    handler = signal.getsignal(signal.SIGTERM)
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and callable(handler) and not isinstance(handler, _AnnouncingHandler):
        signal.signal(signal.SIGTERM, _AnnouncingHandler(handler))


class _AnnouncingHandler:
    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for folder in tuple(_OWNED):
            folder.announce_stop()
        self._handler(number, frame)


def _after_fork() -> None:
    while _OWNED:
        _OWNED.pop().disown()


if sys.platform != "win32":  # The test engine imports this package there too.
    os.register_at_fork(after_in_child=_after_fork)
