"""The threads that steps have left behind don't delay the exit, whichever executor runs them."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, atexit, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from holdfast import Context, Embedded, Limit, RetryPolicy, Service, TerminalError, needs, serve
from holdfast._handler.steps.process import left_behind

left_behind.RESOURCES_SECONDS_MAX = 0.1
way, folder = sys.argv[1:]
service, pool, hang = Service("hangs"), ThreadPoolExecutor(), threading.Event().wait

@asynccontextmanager
async def connections():
    yield None
    await asyncio.Event().wait()  # for the connection that a hung thread has

async def in_default_executor():
    await asyncio.to_thread(hang)

async def in_own_executor():
    await asyncio.get_running_loop().run_in_executor(pool, hang)

def waits_for_executor(connection=needs(connections)):
    pool.submit(hang).result()

def send_signal():
    os.kill(os.getpid(), signal.SIGTERM)

@service.handler
async def job(ctx: Context) -> None:
    for function in (in_default_executor, waits_for_executor, in_own_executor):
        with suppress(TerminalError):
            await ctx.step(timeout=0.2, retry=RetryPolicy(max_attempts=1), limit=Limit(9, "bank"))(function)
    if way == "serve":
        await ctx.run(send_signal)

async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(3))
    async with Embedded([service], folder) as client:
        await client.call(job)

atexit.register(print, "atexit")
if way == "serve":
    service.schedule(job, every="1s")
    serve([service], data_dir=folder)
elif way == "sync":
    with Embedded([service], folder) as client:
        client.call(job)
else:
    asyncio.run(main())
pool.submit(lambda: (time.sleep(0.2), print("own work")))
sys.exit(3)
"""


@pytest.mark.parametrize("way", ["serve", "sync", "async"])
def test_a_program_exits_as_usual_beside_hung_threads(way, tmp_path):
    (program := tmp_path / "program.py").write_text(PROGRAM)
    variables = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
    command = [sys.executable, str(program), way, str(tmp_path / "data")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=variables)
    assert (done.returncode, done.stdout) == (3, "own work\natexit\n"), done.stderr
