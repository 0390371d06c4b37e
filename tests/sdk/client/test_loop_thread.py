"""The event loop behind the clients for programs without asyncio."""

import asyncio
import subprocess
import sys

import pytest

from holdfast._client.event_loops import fast_loop, plain_loop
from holdfast._client.loop_thread import LoopThread

CLIENT = """
import asyncio, os, resource, sys
from holdfast import SyncClient

async def uses_uvloop():
    return any(each.__module__ == "uvloop" for each in type(asyncio.get_running_loop()).__mro__)

def leave_descriptors(count):
    import uvloop
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit := os.dup(1) + count + 1, limit))

with SyncClient("127.0.0.1:1") as client:
    exec(sys.argv[1])
    print(client._loop.run(uses_uvloop()))
"""


@pytest.mark.parametrize(
    ("preparation", "uses_uvloop"),
    [
        ("", True),
        ("sys.modules['uvloop'] = None", False),
        ("import gevent.monkey; gevent.monkey.patch_all(thread=False, ssl=False)", False),
        ("os.close(0)", False),
        ("os.close(2)", False),
        ("leave_descriptors(3)", False),
    ],
)
def test_a_client_uses_uvloop_only_where_that_is_safe(preparation, uses_uvloop):
    command = [sys.executable, "-c", CLIENT, preparation]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, f"{uses_uvloop}\n", "")


@pytest.mark.parametrize("create_loop", [plain_loop, fast_loop])
def test_a_completion_that_arrives_after_the_client_was_closed_is_dropped(create_loop):
    async def running_loop():
        return asyncio.get_running_loop()

    thread, called = LoopThread(create_loop), []
    loop = thread.run(running_loop())
    thread.stop()
    loop.call_soon_threadsafe(called.append, "late")
    assert loop.is_closed()
    assert called == []
