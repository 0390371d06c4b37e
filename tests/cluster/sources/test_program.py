"""A source as a process: it ends when it is asked to, whatever the servers do that it reads from."""

from __future__ import annotations

import signal
import subprocess
import sys

HANGS = """
import asyncio, logging, threading
from holdfast_cluster.sources import process as program
from holdfast_cluster.sources.worker_thread import Thread

class Source:
    async def run(self):
        print("runs", flush=True)
        try:
            await asyncio.sleep(60)
        finally:
            await Thread("server").do(threading.Event().wait)

    def progress(self):
        return []

class Client:
    async def report(self, request):
        pass

    async def close(self):
        pass

logging.basicConfig()
program.STOP_SECONDS_MAX = 0.3
program.main(lambda: (Source(), Client()), None)
"""


def test_it_ends_though_a_library_waits_for_a_server_that_is_gone():
    with subprocess.Popen([sys.executable, "-c", HANGS], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as source:
        try:
            assert source.stdout is not None
            assert source.stdout.readline() == b"runs\n"
            source.send_signal(signal.SIGTERM)
            _, said = source.communicate(timeout=20)
        finally:
            source.kill()
    assert source.returncode == 0
    assert b"does not answer" in said
