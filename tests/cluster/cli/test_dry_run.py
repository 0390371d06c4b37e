"""``--dry-run``: every command that changes something has it, says what it would do, and changes nothing."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from holdfast_cluster.cli.main import cli
from tests.cluster.cli.test_exit_codes import leaves
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

READING = {
    *(("status",), ("nodes",), ("partitions",), ("top",), ("config",), ("sql",)),
    *(("cluster", "status"), ("cluster", "verify")),
    *(("deployments", "list"), ("deployments", "describe")),
    *(("invocations", name) for name in ("list", "describe", "why", "replay", "check", "attach")),
    *(("log", name) for name in ("read", "tail", "find-tail")),
    ("limits", "list"),
    *(("schedules", name) for name in ("list", "describe", "next")),
    *(("services", name) for name in ("list", "describe", "openapi")),
    ("sources", "list"),
    ("state", "get"),
    ("limits", "list"),
}
STARTING = {("dev",), ("server",), ("simulate",), ("cluster", "up"), ("kafka",), ("outbox",)}
"""Processes that run until they are stopped."""


def test_every_command_that_changes_something_has_it() -> None:
    lacking = {path for path, command in leaves(cli) if not any(p.name == "dry_run" for p in command.params)}
    assert lacking == READING | STARTING


@pytest.fixture
def held(real: RealNode, key: str) -> str:
    """An awakeable of a handler that holds ``desk/key``."""
    real.done("send", f"desk/{key}/wait", '"x"')
    state = eventually(lambda: real.json("state", "get", "desk", key)["state"], "the handler waits")
    return str(state["awakeable"])


def facts(real: RealNode, key: str) -> list[object]:
    """All that the commands below could change."""
    nodes = [(node["name"], node["state"], node["leads"], node["keeps"]) for node in real.json("nodes")]
    called = real.json("invocations", "list", "--key", key)["invocations"]
    return [
        nodes,
        [(item["id"], item["status"], item["modified_at_ms"]) for item in called],
        real.json("state", "get", "counter", key),
        real.json("services", "configure", "greeter"),
        [item["id"] for item in real.json("deployments", "list")["deployments"]],
        real.json("log", "find-tail"),
        real.json("cluster", "configure"),
    ]


def test_nothing_changes(real: RealNode, key: str, held: str, tmp_path: Path) -> None:
    real.done("state", "set", "counter", key, "value", "7")
    real.done("log", "append", "a", "b")
    [invocation] = real.json("invocations", "list", "--key", key)["invocations"]
    deployments = real.json("deployments", "list")["deployments"]  # other tests of this node may have made some
    [deployment] = [each for each in deployments if "desk" in str(each)]
    who, where = invocation["id"], deployment["id"]
    would = {
        ("call", f"counter/{key}/add", "1"): f"start counter/{key}/add at {where}",
        ("send", "greeter/greet", '"Ada"'): f"start greeter/greet at {where}",
        ("awakeables", "resolve", held, "1"): f"resolve an awakeable of desk/{key}/wait",
        ("awakeables", "reject", held, "no"): f"reject an awakeable of desk/{key}/wait",
        ("invocations", "signal", who, "go", "1"): f"send signal 'go' to desk/{key}/wait",
        ("invocations", "cancel", who): "cancel",
        ("state", "set", "counter", key, "value", "8"): f"set value (7) of counter/{key}",
        ("state", "clear", "counter", key): f"clear value (7) of counter/{key}",
        ("services", "configure", "greeter/greet", "retry_max_attempts=3"): "set retry_max_attempts of greet from 70",
        ("services", "configure", "greeter/greet", "private="): "set private of greet from false to what",
        ("deployments", "remove", where, "--force"): f"remove {where}",
        ("deployments", "remove", "--drained"): "remove nothing",
        ("cluster", "drain", "node-1"): "move the 4 partitions that node-1 keeps",
        ("cluster", "add", "node-7"): "let node-7 take part, which is not known yet",
        ("cluster", "remove", "node-1", "--force"): "remove node-1, which keeps 4 partitions",
        ("cluster", "transfer", "2", "node-1"): "have node-1 lead partition 2, which node-1 leads",
        ("cluster", "configure", "--replication", "5"): "keep each partition on 5 nodes instead of",
        ("cluster", "snapshot"): "take a snapshot of partitions 0, 1, 2, 3 on each node",
        ("cluster", "trim", "--partition", "3"): "trim the log of partition 3",
        ("log", "append", "c", "d"): "append 2 records to log 0",
        ("log", "trim", "1"): "forget",
    }
    for verb in ("restart", "resume", "purge"):
        assert f"invocation {who} is running" in real.cli("invocations", verb, who, "--dry-run").err
    before = facts(real, key)
    for arguments, words in would.items():
        assert words in real.json(*arguments, "--dry-run")["would"], arguments
        assert real.cli(*arguments, "--dry-run").code == 0, arguments
    for arguments in (("cluster", "init", "a=127.0.0.1", "-d", str(tmp_path)), ("identity", str(tmp_path / "key")),
                      ("token", "shop", "--role", "ingress", "--file", str(tmp_path / "tokens"))):  # fmt: skip
        assert real.done(*arguments, "--dry-run").startswith("would ")
    assert list(tmp_path.iterdir()) == []
    assert facts(real, key) == before
    real.done("awakeables", "resolve", held, '"done"')


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("call", "greeter/nope"), 3, "has no handler 'nope'; it has greet"),
        (("call", "greeter/k/greet"), 2, "it is called as greeter/greet"),
        (("send", "counter/add"), 2, "it is called as counter/KEY/add"),
        (("cluster", "drain", "nobody"), 3, "there is no node 'nobody'"),
        (("cluster", "transfer", "9", "node-1"), 3, "there is no partition 9"),
        (("cluster", "transfer", "0", "nobody"), 1, "nobody does not keep partition 0"),
        (("cluster", "remove", "node-1"), 1, "node-1 keeps 4 partitions; drain it first"),
        (("cluster", "move", "0", "node-1", "node-1"), 1, "partition 0 is kept by node-1"),
        (("awakeables", "resolve", "sign_1x", "1"), 2, "not an awakeable id"),
        (("invocations", "purge", "inv_1gone"), 3, "there is no invocation 'inv_1gone'"),
    ],
    ids=str,
)
def test_what_would_be_refused_is_said(real: RealNode, arguments: tuple[str, ...], code: int, words: str) -> None:
    told = real.cli(*arguments, "--dry-run", "--json")
    error = json.loads(told.err)["error"]
    assert (told.code, told.out, error["exit_code"]) == (code, "", code)
    assert words in error["message"]
    assert error["next_step"]


@pytest.mark.parametrize(
    ("arguments", "kind", "step"),
    [
        (("invocations", "lst", "--json"), "usage", "`holdfast invocations --help` says what it takes"),
        (("status", "--jsn", "--json"), "usage", "`holdfast status --help` says what it takes"),
        (("services", "describe", "nope", "--json"), "not_found", "`holdfast services list` shows what there is"),
        (
            ("status", "--json", "--address", "127.0.0.1:1"),
            "unavailable",
            "try again; `holdfast status --address 127.0.0.1:1` says how the node is",
        ),
    ],
    ids=str,
)
def test_errors_are_documents_with_a_next_step(
    real: RealNode, arguments: tuple[str, ...], kind: str, step: str
) -> None:
    error = json.loads(real.cli(*arguments).err)["error"]
    assert (error["kind"], error["next_step"]) == (kind, step)
    assert error["message"]
