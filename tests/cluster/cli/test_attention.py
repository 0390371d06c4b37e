"""Problems that need an operator appear in the log, in the metrics and in the overview commands."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import urlopen

import pytest

from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared
from tests.waiting import eventually


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:
        yield Path(name)


@pytest.fixture(scope="module")
def node(directory: Path) -> Iterator[RealNode]:
    """A separate node, because the problems that these tests cause would appear in other tests' listings."""
    started = start_node(directory)
    yield shared(started, started.address)
    started.process.stop()


def metric(node: RealNode, *parts: str) -> float:
    with urlopen(f"http://127.0.0.1:{node.admin}/metrics", timeout=10) as page:
        lines = [line.decode() for line in page if all(part in line.decode() for part in parts)]
    return sum(float(line.split()[-1]) for line in lines if not line.startswith("#"))


def count_in_log(node: RealNode, text: str) -> int:
    return node.process.log.read_text().count(text)


@pytest.mark.discards_work
def test_paused_invocations_and_dead_endpoints_are_reported_everywhere(node: RealNode, directory: Path) -> None:
    socket = directory / "app.sock"
    app = node.app(socket, "-m tests.app")
    node.done("deployments", "register", f"unix:{socket}")
    assert re.search(r"app\.sock +up for", node.done("deployments", "list"))
    assert node.json("status")["troubles"] == []
    paused = node.done("send", "greeter/give_up", '"the till is jammed\\u001b[2J"')
    (trouble,) = eventually(lambda: node.json("status")["troubles"], "the paused invocation is reported")
    assert (trouble["kind"], trouble["handler"], trouble["invocations"]) == ("paused", "give_up", 1)
    assert trouble["invocation_id"] == paused
    for command in ("status", "cluster status"):
        shown = node.done(*command.split())
        assert f"{paused} of greeter/give_up is paused" in shown
        assert "ValueError: the till is jammed" in shown
        assert "\x1b" not in shown
        assert "holdfast invocations resume --service greeter --handler give_up" in shown
    assert "give_up: 1 paused" in node.done("services", "list")
    assert metric(node, "invocations_stalled", 'handler="give_up"', 'state="paused"') == 1
    assert metric(node, "handler_attempts_total", 'handler="give_up"', 'outcome="failed"') == 2
    eventually(lambda: count_in_log(node, f"{paused} of greeter/give_up is paused"), "the log reports it")

    app.kill()
    waiting = [node.done("send", "greeter/greet", f'"{number}"') for number in range(3)]
    eventually(lambda: re.search(r"app\.sock +down for", node.done("deployments", "list")), "it is down")
    assert re.search(r"greeter .* does not answer", node.done("services", "list"))
    eventually(lambda: count_in_log(node, "app.sock does not answer"), "the log reports it")
    (trouble,) = [each for each in node.json("status")["troubles"] if each["kind"] == "unreachable"]
    assert trouble["invocations"] == 3
    assert metric(node, "holdfast_endpoint_up") == 0
    node.done("invocations", "kill", paused, "--yes")

    app = node.app(socket, "-m tests.app")
    for number, invocation in enumerate(waiting):
        assert node.done("invocations", "attach", invocation) == f'"Hello {number}"'
    eventually(lambda: node.json("status")["troubles"] == [], "no problems remain")
    eventually(lambda: count_in_log(node, "answers again"), "the log reports it")
    eventually(lambda: count_in_log(node, "no invocation of greeter/give_up is paused any more"), "the log reports it")
    assert count_in_log(node, f"{paused} of greeter") == 1
    assert count_in_log(node, "does not answer") == 1
    app.stop()


def test_a_blocked_source_is_shown_until_its_process_is_stopped(node: RealNode, directory: Path) -> None:
    database = directory / "shop.db"
    database.write_text("This file is not a database. " * 100)
    command = [str(Path(sys.executable).with_name("holdfast")), "outbox", str(database), "--address", node.address]
    source = Process("outbox", command, directory / "outbox.log")
    source.start()
    try:
        eventually(lambda: "not a database" in node.done("status"), "the status shows the source", process=source)
        assert re.search(r"shop\.db +blocked", node.done("sources", "list"))
        assert metric(node, "holdfast_source_stalled", "shop.db") == 1
        eventually(lambda: count_in_log(node, "shop.db has been blocked"), "the node's log shows the source")
    finally:
        source.stop()
    assert node.json("sources", "list")["sources"] == []
    assert not count_in_log(node, "ReportSources")
