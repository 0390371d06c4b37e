"""What the supervisors of the SDK and of the server share: starting a child, signalling it, and describing its exit.

Each supervisor has its own rule for restarts. Workers are replaced while they drain, a server's processes start and
stop in order, an embedded node is restarted for ever, a local cluster waits so that its user can watch a fail-over, and
`holdfast dev` reloads an app when its source changes.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress


async def start_with_socket(
    spawn: Callable[[int], Awaitable[asyncio.subprocess.Process]], first_message: bytes = b""
) -> tuple[asyncio.subprocess.Process, asyncio.StreamReader, asyncio.StreamWriter]:
    """Start a child that shares a socket with this process, and return it with our end. Raises OSError.

    ``spawn`` must let the child inherit the descriptor that it is given. A signal handler may run meanwhile, so the
    caller checks afterwards whether it has been told to stop.
    """
    ours, theirs = socket.socketpair()
    with theirs:  # While we hold a copy of the child's end, the socket does not end when the child exits.
        reader, writer = await asyncio.open_connection(sock=ours)
        try:
            writer.write(first_message)
            return await spawn(theirs.fileno()), reader, writer
        except BaseException:
            writer.close()
            raise


def signal_process(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Send a signal to a child, unless it has just exited."""
    with suppress(ProcessLookupError):
        process.send_signal(number)


def signal_group(leader: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Send a signal to whatever is left of the process group that a child leads, or has led until just now."""
    with suppress(ProcessLookupError, PermissionError):  # macOS reports a group of zombies with the latter.
        os.killpg(leader.pid, number)


def wait_or_kill(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Wait for a child that has been told to stop, and kill it if it takes longer than ``seconds``."""
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def stop_on_hangup(stop: Callable[[], object]) -> None:
    """Have a signal handler call ``stop`` when the terminal is closed, unless this process runs under ``nohup``.

    Children in sessions of their own get no SIGHUP, and only Linux ends them with their parent. Both the shell and the
    kernel may send the signal, so it is ignored from then on.
    """
    if sys.platform != "win32":

        def hang_up(*_: object) -> None:
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
            stop()

        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            signal.signal(signal.SIGHUP, hang_up)


def describe_exit(code: int, *, noun: str = "code", names_signal: bool = False) -> str:
    """Turn a ``returncode`` into words such as "exited with code 1" or "was killed by signal 9".

    The options keep each supervisor's released wording, which operators' alerts may match.
    """
    if code >= 0:
        return f"exited with {noun} {code}"
    if names_signal and -code in set(signal.Signals):  # Most real-time signals have no name.
        return f"was killed by {signal.Signals(-code).name}"
    return f"was killed by signal {-code}"
