"""Clients work in gunicorn's gevent workers, and all but a node in a Python that lacks what only Unix has.

That only imitates Windows. The long tests in tests/system/windows run its real Python.
"""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

from benchmarks.harness.processes import Process, free_ports
from holdfast import SyncClient
from tests.system.harness.site import Site
from tests.waiting import eventually

pytestmark = pytest.mark.slow

WEB = """
import asyncio
from flask import Flask
from holdfast import SyncClient

app, shared = Flask("web"), SyncClient()

@app.get("/wait/<invocation>")
def wait(invocation):
    return shared.attach(invocation, str)

@app.get("/tell/<invocation>")
def tell(invocation):
    with SyncClient() as own:
        own.signal(invocation, "news", own.call_by_name("greeter", "greet", "Ada"))
    return repr(asyncio._get_running_loop())  # Django refuses queries where it finds a loop.
"""


@pytest.mark.parametrize("options", [[], ["--preload"]])
def test_a_request_that_waits_in_a_gevent_worker_holds_up_no_other(
    site: Site, sync_client: SyncClient, tmp_path, options
):
    (tmp_path / "web.py").write_text(WEB)
    port = free_ports(1)
    command = [sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", f"127.0.0.1:{port}", "--chdir", str(tmp_path)]
    environment = {"HOLDFAST_ADDRESS": f"localhost:{site.port + 1}", "HOME": str(tmp_path)}
    web = Process("web", [*command, *options, "web:app"], tmp_path / "web.log", environment)
    web.start()
    try:
        eventually(lambda: "Booting worker" in web.log.read_text(), "gunicorn listens", process=web)
        ids = [sync_client.send_by_name("greeter", "wait_for_news").id for _ in range(8)]
        with closing(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False)) as browser:
            with ThreadPoolExecutor(len(ids)) as threads:
                waiting = [threads.submit(browser.get, f"/wait/{each}") for each in ids]
                assert {browser.get(f"/tell/{each}").text for each in ids} == {"None"}
            assert {each.result().text for each in waiting} == {"Hello Ada"}
    finally:
        web.end(signal.SIGTERM)
    assert "Traceback" not in web.log.read_text()


WITHOUT_UNIX = """
import asyncio, multiprocessing.process, os, signal, socket, ssl, subprocess, sys, tempfile, threading, uuid, zoneinfo
import ctypes, pkgutil, select, time
import click, grpc.aio, lmdb, prometheus_client, pysyncobj, rich.console

sys.modules.update(dict.fromkeys(["fcntl", "resource", "pwd", "grp", "termios", "uvloop"]))
lacking = {
    time: "clock_gettime CLOCK_MONOTONIC CLOCK_BOOTTIME",
    select: "poll",
    os: "posix_spawn posix_spawnp fork register_at_fork killpg setsid getuid geteuid "
        "sysconf sched_getaffinity uname fchmod O_DIRECTORY",
    signal: "pthread_sigmask SIGKILL SIGHUP SIGUSR1 SIGCHLD SIGQUIT alarm setitimer",
    socket: "AF_UNIX SO_REUSEPORT TCP_USER_TIMEOUT",
}
for module, names in lacking.items():
    for name in names.split():
        vars(module).pop(name, None)
socket.socketpair = lambda pair=socket.socketpair: pair(1)
del asyncio.SelectorEventLoop.add_signal_handler, asyncio.SelectorEventLoop.remove_signal_handler
asyncio.new_event_loop().close()  # asyncio chooses its kind of loop now.
sys.platform = "win32"
"""

WORKER = """
from holdfast import Context, Service, SyncClient, serve

portable = Service("portable")

@portable.handler
def shout(ctx: Context, text: str) -> str:
    return ctx.run(str.upper, text).result()

def call():
    with SyncClient(os.environ["HOLDFAST_CONNECT"]) as client:
        while not os.path.exists(os.environ["HOLDFAST_HEALTH_FILE"] + ".call"):
            threading.Event().wait(0.05)
        print("result", client.call(shout, "tea"), flush=True)

threading.Thread(target=call, daemon=True).start()
serve([portable])
"""


@pytest.mark.discards_work
def test_a_worker_and_a_client_need_nothing_that_only_unix_has(site: Site, tmp_path):
    (tmp_path / "app.py").write_text(WITHOUT_UNIX + WORKER)
    health = tmp_path / "health"
    environment = {"HOLDFAST_CONNECT": f"127.0.0.1:{site.port + 1}", "HOLDFAST_HEALTH_FILE": str(health)}
    worker = Process("worker", [sys.executable, str(tmp_path / "app.py")], tmp_path / "app.log", environment)
    worker.start()
    try:
        eventually(lambda: health.exists() and "ready" in health.read_text(), "the worker is ready", process=worker)
        (tmp_path / "health.call").touch()
        eventually(lambda: "result TEA" in worker.log.read_text(), "the call returns", process=worker)
    finally:
        worker.end(signal.SIGINT)
    log = worker.log.read_text()
    assert ("stopping: waiting for running handlers" in log, "Traceback" in log) == (True, False), log


ENGINE_AND_COMMANDS = """
from holdfast import *
from holdfast.testing import SyncEngine
from holdfast_cluster import cli, programs
from holdfast_cluster.cli.main import main

for package in (cli, programs):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        # The first two are parts of a node. The others import libraries that would look for the real Windows.
        if not any(part in module.name for part in (".dev.session", ".in_node", ".mcp.", ".kafka.", ".postgres")):
            __import__(module.name)

jobs = Service("jobs")

@jobs.task
def export(user_id: int) -> str:
    return f"exports/{user_id}.csv"

with SyncEngine([jobs]):
    print(export.send(7).result())
main(["server"])
"""


def test_the_test_engine_and_the_commands_need_nothing_that_only_unix_has(tmp_path):
    command = [sys.executable, "-c", WITHOUT_UNIX + ENGINE_AND_COMMANDS]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.returncode, "WSL" in done.stderr) == ("exports/7.csv\n", 2, True), done.stderr
    assert list(tmp_path.iterdir()) == []
