"""That somebody is needed is said in the log, as metrics, and by the commands that people look at first."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import urlopen

import pytest

from examples.demo.processes import Process
from tests.cluster.real_node import RealNode, start_node
from tests.waiting import eventually


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:
        yield Path(name)


@pytest.fixture(scope="module")
def node(place: Path) -> Iterator[RealNode]:
    """One of its own: what is in trouble here would stand in the lists of other tests."""
    made = start_node(place)
    yield made
    made.process.stop()


def metric(node: RealNode, *parts: str) -> float:
    with urlopen(f"http://127.0.0.1:{node.admin}/metrics", timeout=10) as page:
        lines = [line.decode() for line in page if all(part in line.decode() for part in parts)]
    return sum(float(line.split()[-1]) for line in lines if not line.startswith("#"))


def said(node: RealNode, text: str) -> int:
    return node.process.log.read_text().count(text)


def test_whoever_looks_is_told_who_needs_them(node: RealNode, place: Path) -> None:
    socket = place / "app.sock"
    app = node.app(socket, "-m tests.app")
    node.done("deployments", "register", f"unix:{socket}")
    assert re.search(r"app\.sock +up for", node.done("deployments", "list"))
    assert node.json("status")["troubles"] == []
    paused = node.done("send", "greeter/give_up", '"the till is jammed\\u001b[2J"')
    (trouble,) = eventually(lambda: node.json("status")["troubles"], "the paused one is seen")
    assert (trouble["kind"], trouble["handler"], trouble["invocations"]) == ("paused", "give_up", 1)
    assert trouble["invocation_id"] == paused
    for command in ("status", "cluster status"):
        shown = node.done(*command.split())
        assert f"{paused} of greeter/give_up is paused" in shown
        assert "ValueError: the till is jammed" in shown
        assert "\x1b" not in shown
        assert f"holdfast invocations resume {paused}" in shown
    assert "give_up: 1 paused" in node.done("services", "list")
    assert metric(node, "invocations_stalled", 'handler="give_up"', 'state="paused"') == 1
    assert metric(node, "handler_attempts_total", 'handler="give_up"', 'outcome="failed"') == 2
    eventually(lambda: said(node, f"{paused} of greeter/give_up is paused"), "the log says so")

    app.kill()
    waiting = [node.done("send", "greeter/greet", f'"{number}"') for number in range(3)]
    eventually(lambda: re.search(r"app\.sock +down for", node.done("deployments", "list")), "it is down")
    assert re.search(r"greeter .* does not answer", node.done("services", "list"))
    eventually(lambda: said(node, "app.sock does not answer"), "the log says so")
    (trouble,) = [each for each in node.json("status")["troubles"] if each["kind"] == "unreachable"]
    assert trouble["invocations"] == 3
    assert metric(node, "holdfast_endpoint_up") == 0
    node.done("invocations", "kill", paused, "--yes")

    app = node.app(socket, "-m tests.app")
    for number, invocation in enumerate(waiting):
        assert node.done("invocations", "attach", invocation) == f'"Hello {number}"'
    eventually(lambda: node.json("status")["troubles"] == [], "all is well again")
    eventually(lambda: said(node, "answers again"), "the log says so")
    eventually(lambda: said(node, "no invocation of greeter/give_up is paused any more"), "the log says so")
    assert said(node, f"{paused} of greeter") == 1
    assert said(node, "does not answer") == 1
    app.stop()


def test_a_blocked_source_is_shown_until_its_process_is_stopped(node: RealNode, place: Path) -> None:
    database = place / "shop.db"
    database.write_text("This file is not a database. " * 100)
    command = [str(Path(sys.executable).with_name("holdfast")), "outbox", str(database), "--address", node.address]
    source = Process("outbox", command, place / "outbox.log")
    source.start()
    try:
        eventually(lambda: "not a database" in node.done("status"), "the status shows the source", process=source)
        assert re.search(r"shop\.db +blocked", node.done("sources", "list"))
        assert metric(node, "holdfast_source_stalled", "shop.db") == 1
        eventually(lambda: said(node, "shop.db has been blocked"), "the node's log shows the source")
    finally:
        source.stop()
    assert node.json("sources", "list")["sources"] == []
    assert not said(node, "ReportSources")
