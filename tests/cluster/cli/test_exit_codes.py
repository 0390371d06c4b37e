"""The command line as scripts see it: exit codes and output streams. Also `holdfast status` and `holdfast config`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import grpc
import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.common.connection import failure_of_status
from holdfast_cluster.cli.main import COMMANDS, cli
from holdfast_cluster.cli.node import token as token_module
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_proto.version import VERSION
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
RESTORE_SIGINT = (
    "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); os.execv(sys.argv[1], sys.argv[1:])"
)
CLIENT_COMMANDS = [
    ("bench",),
    ("bench", "greeter/greet"),
    ("status",),
    ("transactions", "prune", "shop.db"),
    ("blobs", "sweep", "blobs"),
    ("cluster", "status"),
    ("cluster", "drain", "node-1"),
    ("cluster", "add", "node-1"),
    ("cluster", "remove", "node-1"),
    ("cluster", "transfer", "0", "node-1"),
    ("cluster", "move", "0", "node-1", "node-2"),
    ("cluster", "configure"),
    ("cluster", "snapshot"),
    ("cluster", "trim", "--partition", "0"),
    ("cluster", "pause"),
    ("cluster", "finish-upgrade"),
    ("cluster", "resume"),
    ("workers", "list"),
    ("workers", "rollback", "shop-1"),
    ("workers", "ramp", "shop-1", "10"),
    ("workers", "promote", "shop-1"),
    ("backup", "status"),
    ("backup", "now"),
    ("backup", "accept-fresh-start"),
    ("backup", "verify"),
    ("nodes",),
    ("partitions",),
    ("top", "--count", "1"),
    ("call", "greeter/greet", '"x"'),
    ("send", "greeter/greet", '"x"'),
    ("services", "list"),
    ("services", "describe", "greeter"),
    ("services", "configure", "greeter"),
    ("services", "pause", "greeter"),
    ("services", "resume", "greeter"),
    ("services", "openapi"),
    ("deployments", "list"),
    ("deployments", "describe", "dp_1"),
    ("deployments", "register", "127.0.0.1:9080"),
    ("deployments", "move", "dp_1", "127.0.0.1:9080"),
    ("deployments", "remove", "dp_1"),
    ("invocations", "list"),
    ("sql", "select 1"),
    ("cluster", "verify"),
    ("invocations", "describe", "inv_1"),
    ("invocations", "why", "inv_1"),
    ("invocations", "check", "app.py"),
    ("invocations", "export", "journals"),
    ("invocations", "replay", "inv_1", "app.py"),
    ("invocations", "attach", "inv_1"),
    ("invocations", "signal", "inv_1", "approval", "1"),
    ("invocations", "cancel", "inv_1"),
    ("invocations", "kill", "--service", "x", "--yes"),
    ("invocations", "purge", "inv_1"),
    ("invocations", "pause", "inv_1"),
    ("invocations", "resume", "inv_1"),
    ("invocations", "restart", "inv_1"),
    ("invocations", "reset", "inv_1"),
    ("invocations", "set-result", "inv_1", "charge", "1"),
    ("jobs", "list"),
    *(("jobs", verb, "job_1") for verb in ("describe", "wait", "items", "cancel")),
    ("audit",),
    ("login",),
    ("erasures",),
    ("erase", "counter", "k", "--yes"),
    ("namespaces", "list"),
    ("namespaces", "quota", "staging", "--jobs", "1"),
    ("namespaces", "export", "greeter", "--to", "staging"),
    ("namespaces", "unexport", "greeter", "--to", "staging"),
    ("namespaces", "delete", "staging", "--yes"),
    ("limits", "list"),
    ("limits", "set", "bank", "--at-once", "1"),
    ("limits", "reset", "bank"),
    ("schedules", "list"),
    ("schedules", "create", "s", "greeter/greet", '"x"', "--every", "1h"),
    *(("schedules", verb, "s") for verb in ("describe", "next", "pause", "resume", "run-now")),
    ("schedules", "delete", "s", "--yes"),
    ("schedules", "backfill", "s", "--from", "2026-01-01"),
    ("sources", "list"),
    ("sources", "forget", "shop"),
    ("state", "get", "counter"),
    ("state", "set", "counter", "k", "n", "1"),
    ("state", "clear", "counter", "k", "n"),
    ("log", "append", "x"),
    ("log", "read"),
    ("log", "tail"),
    ("log", "find-tail"),
    ("log", "trim", "0", "--yes"),
    ("awakeables", "resolve", "sign_1", "1"),
    ("awakeables", "reject", "sign_1", "no"),
]
"""Every command that contacts a node, except those that run until they are stopped."""
LONG_RUNNING = {("kafka",), ("outbox",), ("mcp",)}


def script(address: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "HOLDFAST_ADDRESS": address}
    return subprocess.run(
        [SCRIPT, *arguments], env=environment, capture_output=True, text=True, timeout=30, check=False
    )


@pytest.mark.parametrize(
    ("arguments", "code", "out", "err"),
    [
        (("call", "greeter/greet", '"Ada"'), 0, '"Hello Ada"\n', ""),
        (("call", "greeter/refuse", '"no"'), 1, "", "failed with 418: no"),
        (("call", "greeter/greet", "Ada"), 2, "", "BODY is not JSON"),
        (("call", "greeter/nope"), 3, "", "no handler 'nope'"),
    ],
)
def test_each_exit_code_of_the_script(
    real: RealNode, arguments: tuple[str, ...], code: int, out: str, err: str
) -> None:
    process = script(real.address, *arguments)
    assert (process.returncode, process.stdout) == (code, out)
    assert err in process.stderr
    assert "Traceback" not in process.stderr


def test_the_script_exits_with_4_without_a_node(dead_address: str) -> None:
    process = script(dead_address, "status")
    assert (process.returncode, process.stdout) == (4, "")
    assert dead_address in process.stderr
    assert "Traceback" not in process.stderr


@pytest.mark.parametrize("arguments", CLIENT_COMMANDS, ids=" ".join)
def test_an_unreachable_node_is_code_4_for_every_command(
    real: RealNode, dead_address: str, arguments: tuple[str, ...]
) -> None:
    result = real.cli(*arguments, "--address", dead_address)
    assert (result.code, result.out) == (4, "")
    assert f"no node answers at {dead_address}" in result.err
    assert "holdfast dev" in result.err


def test_the_list_covers_every_command_that_contacts_a_node() -> None:
    clients = {path for path, command in leaves(cli) if any(option.name == "address" for option in command.params)}
    clients.remove(("logout",))  # Its address only selects a file.
    covered = {path for path in clients for arguments in CLIENT_COMMANDS if arguments[: len(path)] == path}
    assert covered == clients - LONG_RUNNING


def leaves(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None, f"{name} is listed but not there"
        if isinstance(command, click.Group):
            yield from leaves(command, (*path, name))
        else:
            yield (*path, name), command


@pytest.mark.parametrize(
    ("address", "code", "expected"),
    [
        ("somewhere", 2, "'somewhere' is not of the form host:port"),
        ("127.0.0.1:0", 2, "has the port 0; ports go from 1 to 65535"),
        ("http://127.0.0.1:80810", 2, "has the port 80810"),
        ("nowhere.invalid:8081", 4, "no node answers at nowhere.invalid:8081"),
    ],
)
def test_invalid_and_unresolvable_addresses_are_reported(
    real: RealNode, address: str, code: int, expected: str
) -> None:
    result = real.cli("status", "--address", address)
    assert result.code == code
    assert expected in result.err


def test_an_address_may_be_copied_from_a_browser(real: RealNode) -> None:
    assert real.cli("nodes", "--address", f" http://{real.address}/").code == 0


def test_other_kinds_of_servers_are_diagnosed(real: RealNode) -> None:
    result = real.cli("status", "--address", f"127.0.0.1:{real.http}")
    assert (result.code, "this port speaks HTTP, gRPC has one of its own" in result.err) == (4, True)
    result = real.cli("status", "--address", real.app_address)
    assert (result.code, "not a Holdfast node" in result.err) == (4, True)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("nonsense",), "unknown command 'nonsense'"),
        (("why", "inv_1"), "did you mean invocations why?"),
        (("cancel",), "did you mean invocations cancel or jobs cancel"),
        (("stat",), "did you mean state or status?"),
        (("invocatons", "list"), "did you mean invocations?"),
        (("state", "gett"), "Did you mean 'get'?"),
        (("status", "--jsn"), "--json"),
        (("status", "extra"), "unexpected extra argument"),
    ],
    ids=" ".join,
)
def test_misspelt_commands_are_code_2_with_a_suggestion(
    real: RealNode, arguments: tuple[str, ...], expected: str
) -> None:
    result = real.cli(*arguments)
    assert result.code == 2
    assert expected in result.err


def test_help_and_version_need_no_node() -> None:
    assert script("", "--version").stdout == f"holdfast {VERSION} (data format {FORMAT_VERSION})\n"
    shown = script("", "--help")
    assert shown.returncode == 0
    assert all(f"  {name}" in shown.stdout for name in COMMANDS)
    assert "Exit codes" in shown.stdout


def test_ctrl_c_ends_a_call_quietly_and_the_invocation_continues(real: RealNode, key: str) -> None:
    # A test run in the background ignores SIGINT, and its children would inherit that.
    calling = subprocess.Popen(
        [sys.executable, "-c", RESTORE_SIGINT, SCRIPT, "call", f"desk/{key}/wait", '"x"', "--address", real.address],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    awakeable = eventually(lambda: real.json("call", f"desk/{key}/awakeable")["value"], "the handler waits")
    calling.send_signal(signal.SIGINT)
    out, err = calling.communicate(timeout=20)
    assert (calling.returncode, out) == (1, "")
    assert "Traceback" not in err
    real.done("awakeables", "resolve", awakeable, '"yes"')
    [invocation] = real.json("invocations", "list", "--key", key, "--handler", "wait")["invocations"]
    assert real.done("invocations", "attach", invocation["id"]) == '"yes"'


def test_terminals_with_other_encodings_are_supported(real: RealNode, key: str) -> None:
    """Windows and older systems use encodings that lack emoji."""
    real.done("state", "set", "counter", key, "ü 🐧", "1")
    command = [SCRIPT, "state", "get", "counter", key, "--address", real.address]
    environment = {**os.environ, "PYTHONIOENCODING": "cp1252"}
    result = subprocess.run(command, env=environment, capture_output=True, timeout=30, check=True)
    assert "ü \\U0001f427" in result.stdout.decode("cp1252")
    command = [SCRIPT, "state", "set", "counter", key, b"Zo\xeb", "1", "--address", real.address]
    typed = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert typed.returncode == 2
    assert r"'Zo\udceb' is not UTF-8" in typed.stderr


def test_a_closed_pipe_prints_no_traceback(real: RealNode) -> None:
    process = subprocess.run(
        f"{SCRIPT} invocations list --json --address {real.address} | true",
        shell=True, capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert "Traceback" not in process.stderr


# ---------------------------------------------------------------- status and config


def test_status_shows_the_node_and_its_partitions(real: RealNode) -> None:
    text = real.cli("status").out  # Other tests on this node may have caused troubles.
    assert "node     node-1 of cluster holdfast" in text
    assert "version  0." in text
    partitions = [line.split() for line in text.splitlines() if "leader" in line]
    assert [row[0] for row in partitions] == ["0", "1", "2", "3"]

    document = real.cli("status", "--json").json
    assert (document["node"], document["cluster"]) == ("node-1", "holdfast")
    assert [item["partition"] for item in document["partitions"]] == [0, 1, 2, 3]
    assert all(item["leader"] and item["commit_index"] >= item["applied_index"] for item in document["partitions"])


def test_status_counts_running_invocations(real: RealNode, key: str) -> None:
    running = real.done("send", f"desk/{key}/wait", '"x"')
    [row] = [item for item in real.json("invocations", "list", "--key", key)["invocations"] if item["id"] == running]
    partition = real.cli("status", "--json").json["partitions"][row["partition"]]
    assert partition["running_invocations"] >= 1
    real.done("invocations", "kill", running)


def test_config_lists_settings_without_a_node(real: RealNode) -> None:
    result = real.cli("config", "ingress")
    assert result.code == 0
    assert "ingress.body_max" in result.out
    assert "node.data_dir" not in result.out
    assert "node.data_dir" in real.cli("config").out
    settings = {item["name"]: item for item in real.cli("config", "--json").json["settings"]}
    assert settings["ingress.body_max"]["default"] == "32MiB"
    assert settings["ingress.body_max"]["variable"] == "HOLDFAST_INGRESS_BODY_MAX"
    result = real.cli("config", "ingres")
    assert result.code == 3
    assert "are node, listen, ingress" in result.err


def test_an_internal_error_is_one_line_with_its_location(monkeypatch: pytest.MonkeyPatch) -> None:
    @click.command()
    def broken() -> None:
        raise KeyError("no such field")

    monkeypatch.setattr(token_module, "token", broken)
    result = CliRunner().invoke(cli, ["token"])
    assert result.exit_code == 1
    assert "internal error in test_exit_codes.py:" in result.output
    assert "Traceback" not in result.output


@pytest.mark.parametrize("names_invocation", [False, True])
def test_a_call_that_may_have_run_gets_no_advice_to_repeat_it(names_invocation: bool) -> None:
    failure = failure_of_status(grpc.StatusCode.UNAVAILABLE, "no leader", "node-1", names_invocation=names_invocation)
    assert (failure.exit_code, "try again" in failure.message) == (4, not names_invocation)
