"""A node whose event loop is blocked, for instance by its disk."""

from __future__ import annotations

import signal
import subprocess
import sys

BLOCKING_PROGRAM = """
import asyncio, logging, signal, sys, threading, time
from holdfast_cluster.node.host import loop_monitor

logging.basicConfig(format="%(message)s")
# Imitate a thread that is blocked on the disk, which takes no signals.
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
loop_monitor.CHECK_SECONDS = 0.05

async def main():
    loop_monitor.watch_loop(asyncio.get_running_loop(), 3)
    await asyncio.sleep(0.2)
    fdatasync(0.5)
    await asyncio.sleep(0.2)
    fdatasync(30)

def fdatasync(seconds):
    time.sleep(seconds)

asyncio.run(main())
"""


def test_a_blocked_node_logs_where_and_can_be_stopped() -> None:
    with subprocess.Popen([sys.executable, "-c", BLOCKING_PROGRAM], stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        assert "unresponsive for 0.25 s: it is blocked in fdatasync" in node.stderr.readline()
        assert "responsive again" in node.stderr.readline()
        assert "blocked in fdatasync" in node.stderr.readline()
        node.send_signal(signal.SIGTERM)
        assert "exits at once" in node.stderr.readline()
        assert node.wait(10) == 3
