"""Inputs that end a real process the moment their step is called, among healthy jobs, on each transport."""

from __future__ import annotations

import json
import sys
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from benchmarks.harness.processes import Process, free_ports
from tests.cluster.real_node import start_node
from tests.system.apps import poison_app
from tests.waiting import eventually

MODULE = poison_app.__name__
NAMES = ["a", "b", "poison1", "c", "d", "poison2", "e", "f"]
SERVERS = {
    "uvicorn": f"uvicorn {MODULE}:app --no-access-log --host 127.0.0.1 --port {{port}}",
    "hypercorn": f"hypercorn {MODULE}:app --workers 0 --bind 127.0.0.1:{{port}}",
}


def start_app(node, transport: str, tmp_path) -> Process:
    port, environment = free_ports(1), {"BEGUN": str(tmp_path / "begun")}
    if transport not in SERVERS:
        environment |= {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "v1"}
    if transport == "worker of two":
        environment["HOLDFAST_CONCURRENCY"] = "2"
    command = [sys.executable, "-m", *SERVERS.get(transport, MODULE).format(port=port).split()]
    app = Process("app", command, tmp_path / "app.log", environment)
    app.start()
    try:
        if transport in SERVERS:
            register = ["deployments", "register", f"http://127.0.0.1:{port}", *["--http1"] * (transport == "uvicorn")]
            eventually(lambda: node.cli(*register).code == 0, "the app is registered")
        eventually(lambda: node.json("deployments", "list")["deployments"], "the app is known")
    except BaseException:
        app.kill()
        raise
    return app


@contextmanager
def running(transport: str, tmp_path):
    with ExitStack() as stack:
        caller = stack.enter_context(ThreadPoolExecutor(1))
        node = start_node(tmp_path, *(("--processes", "2") if transport == "two nodes" else ()))
        stack.callback(node.process.stop)
        app = start_app(node, transport, tmp_path)
        stack.callback(app.kill)
        yield node, app, caller


def restart_until_done(app: Process, result: Future) -> None:
    def is_done() -> bool:
        if not app.is_alive():
            app.start()
        return result.done()

    eventually(is_done, "the call has ended", 180)


@pytest.mark.slow(20)
@pytest.mark.parametrize(
    "transport",
    ["worker", *(pytest.param(each, marks=pytest.mark.long) for each in ("worker of two", "two nodes", *SERVERS))],
)
@pytest.mark.long
def test_only_the_poison_inputs_give_up(transport, tmp_path):
    with running(transport, tmp_path) as (node, app, caller):
        result = caller.submit(node.done, "call", "jobs/batch", json.dumps(NAMES))
        restart_until_done(app, result)
    assert json.loads(result.result()) == ["gave up" if name.startswith("poison") else "done" for name in NAMES]
    begun = Counter((tmp_path / "begun").read_text().split())
    assert max(begun["poison1"], begun["poison2"]) in (2, 3)  # 3 if a slow start made the suspects lose patience.


@pytest.mark.slow(10)
@pytest.mark.parametrize(
    ("transport", "stalls"),
    [("worker", ""), ("uvicorn", "stalls"), *(pytest.param(each, "", marks=pytest.mark.long) for each in SERVERS)],
)
def test_a_step_that_was_alone_until_the_poison_came_is_not_blamed(transport, stalls, tmp_path, monkeypatch):
    monkeypatch.setenv("STALLS", stalls)
    with running(transport, tmp_path) as (node, app, caller):
        result = caller.submit(node.done, "call", "jobs/innocent")
        eventually((tmp_path / "begun").exists, "the step has begun")
        node.done("send", "jobs/poisoned")
        restart_until_done(app, result)
    assert json.loads(result.result()) == "done"
