"""The command as scripts see it: exit codes, streams, and the commands that are about the node itself."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import COMMANDS, cli
from holdfast_cluster.cli.node import token as token_module
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
HEARS_SIGINT = (
    "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); os.execv(sys.argv[1], sys.argv[1:])"
)
ASKING = [
    ("status",),
    ("cluster", "status"),
    ("cluster", "drain", "node-1"),
    ("cluster", "add", "node-1"),
    ("cluster", "remove", "node-1"),
    ("cluster", "transfer", "0", "node-1"),
    ("cluster", "move", "0", "node-1", "node-2"),
    ("cluster", "configure"),
    ("cluster", "snapshot"),
    ("cluster", "trim", "--partition", "0"),
    ("nodes",),
    ("partitions",),
    ("top", "--count", "1"),
    ("call", "greeter/greet", '"x"'),
    ("send", "greeter/greet", '"x"'),
    ("services", "list"),
    ("services", "describe", "greeter"),
    ("services", "configure", "greeter"),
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
    ("invocations", "replay", "inv_1", "app.py"),
    ("invocations", "attach", "inv_1"),
    ("invocations", "signal", "inv_1", "approval", "1"),
    ("invocations", "cancel", "inv_1"),
    ("invocations", "kill", "--service", "x", "--yes"),
    ("invocations", "purge", "inv_1"),
    ("invocations", "pause", "inv_1"),
    ("invocations", "resume", "inv_1"),
    ("invocations", "restart", "inv_1"),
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
"""Every command that asks a node, but for those that go on until they are stopped."""
GO_ON = {("kafka",), ("outbox",)}


def script(address: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "HOLDFAST_ADDRESS": address}
    return subprocess.run(
        [SCRIPT, *arguments], env=environment, capture_output=True, text=True, timeout=30, check=False
    )


@pytest.fixture
def nobody() -> Iterator[str]:
    """An address where nobody listens, and nobody else will."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.mark.parametrize(
    ("arguments", "code", "out", "err"),
    [
        (("call", "greeter/greet", '"Ada"'), 0, '"Hello Ada"\n', ""),
        (("call", "greeter/refuse", '"no"'), 1, "", "failed with 418: no"),
        (("call", "greeter/greet", "Ada"), 2, "", "BODY is not JSON"),
        (("call", "greeter/nope"), 3, "", "no handler 'nope'"),
        (("status", "--address", "127.0.0.1:1"), 4, "", "no node answers at 127.0.0.1:1"),
    ],
)
def test_each_exit_code_of_the_script(
    real: RealNode, arguments: tuple[str, ...], code: int, out: str, err: str
) -> None:
    ended = script(real.address, *arguments)
    assert (ended.returncode, ended.stdout) == (code, out)
    assert err in ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize("arguments", ASKING, ids=" ".join)
def test_a_node_that_is_not_there_is_code_4_for_every_command(
    real: RealNode, nobody: str, arguments: tuple[str, ...]
) -> None:
    told = real.cli(*arguments, "--address", nobody)
    assert (told.code, told.out) == (4, "")
    assert f"no node answers at {nobody}" in told.err
    assert "holdfast dev" in told.err


def test_every_command_that_asks_a_node_is_in_the_list() -> None:
    asking = {path for path, command in leaves(cli) if any(option.name == "address" for option in command.params)}
    tried = {path for path in asking for arguments in ASKING if arguments[: len(path)] == path}
    assert tried == asking - GO_ON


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
    ("address", "code", "words"),
    [
        ("somewhere", 2, "'somewhere' is not of the form host:port"),
        ("127.0.0.1:0", 2, "has the port 0; ports go from 1 to 65535"),
        ("http://127.0.0.1:80810", 2, "has the port 80810"),
        ("nowhere.invalid:8081", 4, "no node answers at nowhere.invalid:8081"),
    ],
)
def test_addresses_that_lead_nowhere(real: RealNode, address: str, code: int, words: str) -> None:
    told = real.cli("status", "--address", address)
    assert told.code == code
    assert words in told.err


def test_an_address_may_be_copied_from_a_browser(real: RealNode) -> None:
    assert real.cli("status", "--address", f" http://{real.address}/").code == 0


def test_other_servers_are_told_apart(real: RealNode) -> None:
    told = real.cli("status", "--address", f"127.0.0.1:{real.http}")
    assert (told.code, "this port speaks HTTP, gRPC has one of its own" in told.err) == (4, True)
    told = real.cli("status", "--address", real.app_address)
    assert (told.code, "not a Holdfast node" in told.err) == (4, True)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("nonsense",), "there is no command 'nonsense'"),
        (("stat",), "did you mean state or status?"),
        (("invocatons", "list"), "did you mean invocations?"),
        (("state", "gett"), "Did you mean 'get'?"),
        (("status", "--jsn"), "--json"),
        (("status", "extra"), "unexpected extra argument"),
    ],
    ids=" ".join,
)
def test_misspelt_commands_are_code_2_with_a_suggestion(real: RealNode, arguments: tuple[str, ...], words: str) -> None:
    told = real.cli(*arguments)
    assert told.code == 2
    assert words in told.err


def test_help_and_version_need_no_node() -> None:
    assert script("", "--version").stdout.startswith("holdfast 0.")
    shown = script("", "--help")
    assert shown.returncode == 0
    assert all(f"  {name}" in shown.stdout for name in COMMANDS)
    assert "Exit codes" in shown.stdout


def test_ctrl_c_ends_a_call_quietly_and_the_invocation_goes_on(real: RealNode, key: str) -> None:
    # A test run that was put in the background ignores SIGINT, and what it starts would, too.
    calling = subprocess.Popen(
        [sys.executable, "-c", HEARS_SIGINT, SCRIPT, "call", f"desk/{key}/wait", '"x"', "--address", real.address],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    awakeable = eventually(lambda: real.json("call", f"desk/{key}/awakeable")["value"], "the handler waits")
    calling.send_signal(signal.SIGINT)
    out, err = calling.communicate(timeout=20)
    assert (calling.returncode, out) == (1, "")
    assert "Traceback" not in err
    real.done("awakeables", "resolve", awakeable, '"yes"')
    [goes_on] = real.json("invocations", "list", "--key", key, "--handler", "wait")["invocations"]
    assert real.done("invocations", "attach", goes_on["id"]) == '"yes"'


def test_terminals_of_other_characters(real: RealNode, key: str) -> None:
    """Windows and older systems have some that know no penguins."""
    real.done("state", "set", "counter", key, "ü 🐧", "1")
    command = [SCRIPT, "state", "get", "counter", key, "--address", real.address]
    environment = {**os.environ, "PYTHONIOENCODING": "cp1252"}
    told = subprocess.run(command, env=environment, capture_output=True, timeout=30, check=True)
    assert "ü \\U0001f427" in told.stdout.decode("cp1252")
    command = [SCRIPT, "state", "set", "counter", key, b"Zo\xeb", "1", "--address", real.address]
    typed = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert typed.returncode == 2
    assert r"'Zo\udceb' is not UTF-8" in typed.stderr


def test_a_reader_that_goes_away_is_no_traceback(real: RealNode) -> None:
    ended = subprocess.run(
        f"{SCRIPT} invocations list --json --address {real.address} | true",
        shell=True, capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert "Traceback" not in ended.stderr


# ---------------------------------------------------------------- status and config


def test_status_shows_the_node_and_its_partitions(real: RealNode) -> None:
    text = real.done("status")
    assert "node     node-1 of cluster holdfast" in text
    assert "version  0." in text
    partitions = [line.split() for line in text.splitlines() if "leader" in line]
    assert [row[0] for row in partitions] == ["0", "1", "2", "3"]

    document = real.json("status")
    assert (document["node"], document["cluster"]) == ("node-1", "holdfast")
    assert [item["partition"] for item in document["partitions"]] == [0, 1, 2, 3]
    assert all(item["leader"] and item["commit_index"] >= item["applied_index"] for item in document["partitions"])


def test_status_counts_what_runs(real: RealNode, key: str) -> None:
    running = real.done("send", f"desk/{key}/wait", '"x"')
    [row] = [item for item in real.json("invocations", "list", "--key", key)["invocations"] if item["id"] == running]
    partition = real.json("status")["partitions"][row["partition"]]
    assert partition["running_invocations"] >= 1
    real.done("invocations", "kill", running)


def test_config_lists_settings_without_a_node(real: RealNode, nobody: str) -> None:
    told = real.cli("config", "ingress")
    assert told.code == 0
    assert "ingress.body_max" in told.out
    assert "node.data_dir" not in told.out
    assert "node.data_dir" in real.cli("config").out
    settings = {item["name"]: item for item in real.cli("config", "--json").json["settings"]}
    assert settings["ingress.body_max"]["default"] == "32MiB"
    assert settings["ingress.body_max"]["variable"] == "HOLDFAST_INGRESS_BODY_MAX"
    told = real.cli("config", "ingres")
    assert told.code == 3
    assert "there are node, listen, ingress" in told.err


def test_a_mistake_of_ours_is_one_line_that_can_be_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    @click.command()
    def broken() -> None:
        raise KeyError("no such field")

    monkeypatch.setattr(token_module, "token", broken)
    told = CliRunner().invoke(cli, ["token"])
    assert told.exit_code == 1
    assert "the command itself failed, in test_exit_codes.py:" in told.output
    assert "Traceback" not in told.output
