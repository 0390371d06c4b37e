"""The program of an embedded node's process. Standard input is a socket connected to the owner."""

from __future__ import annotations

import fcntl
import gc
import os
import select
import signal
import threading
from queue import SimpleQueue
from typing import NoReturn

import msgspec

from holdfast_cluster.embedding.folder import NODE_LOCK
from holdfast_cluster.embedding.messages import Notice, Request, Response, Start, line_of

OWNER_SOCKET = 0
OWNER_CHECK_SECONDS = 0.1
EXIT_ORPHANED = 1
_WRITING = threading.Lock()


def main() -> NoReturn:
    # A service manager signals all processes of a program at once. The owner stops the node when its steps have ended.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    gc.disable()  # Imports are faster without collections; the node enables them again.
    start = _read_request()
    assert isinstance(start, Start)
    requests: SimpleQueue[Request] = SimpleQueue()
    threading.Thread(target=_follow_owner, args=(start.owner_pid, requests), name="owner", daemon=True).start()
    os.umask(0o077)

    from holdfast_cluster.core.backup.omitted_blobs import anchor_store

    anchor_store()
    os.chdir(start.folder)
    # Our owner has the folder's lock, so a node that holds this one has lost its owner, and is about to exit.
    fcntl.flock(os.open(NODE_LOCK, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX)

    from holdfast_cluster.embedding import owned_node

    owned_node.main(start, requests.get, _respond)


def _follow_owner(owner_pid: int, requests: SimpleQueue[Request]) -> NoReturn:
    """Pass on the owner's requests, and exit when it is gone. This is a thread, so that a blocked node exits too.

    The socket stays open while a fork of the owner lives, so the parent is checked as well. Linux's signal for a
    parent's death is of no use: it is sent when the thread ends that has started the process.
    """
    while os.getppid() == owner_pid:
        if select.select([OWNER_SOCKET], [], [], OWNER_CHECK_SECONDS)[0]:
            requests.put(_read_request())
    os._exit(EXIT_ORPHANED)


def _read_request() -> Request:
    """Read one line without a buffer, in which the next would be hidden from `select`."""
    try:
        with open(OWNER_SOCKET, "rb", buffering=0, closefd=False) as owner:
            line = owner.readline()
    except ConnectionResetError:
        line = b""
    if not line.endswith(b"\n"):
        os._exit(EXIT_ORPHANED)
    request: Request = msgspec.json.decode(line, type=Request)
    return request


def _respond(response: Response | Notice) -> None:
    try:
        with _WRITING, open(OWNER_SOCKET, "wb", closefd=False) as owner:
            owner.write(line_of(response))
    except ConnectionError:
        os._exit(EXIT_ORPHANED)
