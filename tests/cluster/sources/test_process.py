"""A source process stops on request even if the server that it reads from hangs."""

from __future__ import annotations

import signal
import subprocess
import sys

HANGS = """
import asyncio, logging, threading
from holdfast_cluster.programs.sources import process
from holdfast_cluster.programs.sources.worker_thread import WorkerThread

class Source:
    async def run(self):
        print("runs", flush=True)
        try:
            await asyncio.sleep(60)
        finally:
            await WorkerThread("server").run(threading.Event().wait)

    def progress(self):
        return []

class Client:
    async def report(self, request):
        pass

    async def close(self):
        pass

logging.basicConfig()
process.STOP_SECONDS_MAX = 0.3
process.main(lambda: (Source(), Client()), None)
"""


def test_the_process_exits_although_a_library_waits_for_a_dead_server():
    with subprocess.Popen([sys.executable, "-c", HANGS], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as source:
        try:
            assert source.stdout is not None
            assert source.stdout.readline() == b"runs\n"
            source.send_signal(signal.SIGTERM)
            _, stderr = source.communicate(timeout=20)
        finally:
            source.kill()
    assert source.returncode == 0
    assert b"does not answer" in stderr
