"""What users do on Windows, with a node on Linux that requires TLS and tokens. test_windows.py runs this file."""

from __future__ import annotations

import json
import os
import pty
import re
import shutil
import socket
import sqlite3
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from benchmarks.harness.processes import ROOT, Process, free_ports
from holdfast import outbox
from holdfast_cluster.cli.main import COMMANDS, LOCAL_NODE_COMMANDS
from holdfast_cluster.cli.node.login import CALLBACK_PATH, DEFAULT_PORT
from tests.cluster.security.certificates import Authority
from tests.cluster.security.fake_provider import fake_provider
from tests.cluster.security.provider_mocks import Dex
from tests.cluster.security.token_files import ADA, entry
from tests.system.harness.site import create
from tests.system.windows.wine import CODE_PAGE, HOLDFAST, Windows, booted, interrupt, log_of, windows_path
from tests.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PROJECT = Path(__file__).with_name("project")
SIGN_ON = """
issuer = "{}"
client_id = "PUBLIC_ID"
scopes = ["email", "groups", "offline_access"]
name_claim = "email"
grants = [{{ claims = {{ groups = "platform" }}, role = "admin" }}]
"""
WAKEUP_REFUSED = re.compile(r"Exception ignored when trying to send to the signal wakeup fd:.*?10035.*?\n", re.DOTALL)
"""Python's report that it could not wake the event loop for Ctrl-C. Under Wine it appears if the loop wakes itself."""
TEXT = "ü 日本 🐧"
"""The code page has only the first of these characters."""


@pytest.fixture(scope="module")
def offline(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Windows]:
    """A machine with holdfast-server, in a copy of the project."""
    directory = tmp_path_factory.mktemp("windows")
    with booted(directory / "wine"):
        machine = Windows(directory / "wine", directory / "server", shutil.copytree(PROJECT, directory / "my shöp"))
        machine.install(ROOT)
        yield machine


@pytest.fixture(scope="module")
def provider() -> Iterator[Dex]:
    with fake_provider(Dex("/dex", [f"http://127.0.0.1:{DEFAULT_PORT}{CALLBACK_PATH}"])) as mock:
        yield mock


@pytest.fixture(scope="module")
def windows(offline: Windows, provider: Dex, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Windows]:
    """That machine with the variables for the node, and an administrator's token."""
    directory = tmp_path_factory.mktemp("node")
    files = Authority(directory).files("localhost", "127.0.0.1")
    (directory / "tokens.toml").write_text(entry(ADA))
    (directory / "sign-on.toml").write_text(SIGN_ON.format(provider.issuer))
    (directory / "token").write_text(ADA + "\r\n")
    for name in ("backup", "blobs"):
        (directory / name).mkdir()
    security = {"certificate": files.certificate, "key": files.key}
    security |= {"tokens": directory / "tokens.toml", "sign_on": directory / "sign-on.toml"}
    options = [f"--set=security.{name}={value}" for name, value in security.items()]
    options += ["--set=node.partitions=2", "--set=log.public_logs=1", f"--set=backup.url=file://{directory}/backup"]
    with create(directory, *options) as site:
        site.node.start()
        paths = {"CA": files.ca, "TOKEN_FILE": directory / "token", "BLOBS": directory / "blobs"}
        variables = {f"HOLDFAST_{name}": windows_path(path) for name, path in paths.items()}
        machine = replace(offline, variables=variables | {"HOLDFAST_ADDRESS": f"localhost:{site.port + 1}"})
        eventually(lambda: machine.run(*HOLDFAST, "status").returncode == 0, "the node is ready", process=site.node)
        yield machine


def worker_variables(windows: Windows, health_file: str) -> dict[str, str]:
    return {"HOLDFAST_CONNECT": windows.variables["HOLDFAST_ADDRESS"], "HOLDFAST_HEALTH_FILE": health_file}


def wait_until_ready(windows: Windows, worker: Process, health_file: str) -> None:
    def is_ready() -> bool:
        return windows.run("-m", "holdfast", "health", "--ready", HOLDFAST_HEALTH_FILE=health_file).returncode == 0

    eventually(is_ready, "the worker is ready", process=worker)


def wait_for_exit(process: Process) -> str:
    """Return the log of a process that has ended by itself, without a traceback."""
    eventually(lambda: not process.is_alive(), f"{process.name} ends")
    log = WAKEUP_REFUSED.sub("", log_of(process))
    assert "Traceback" not in log
    return log


@pytest.fixture(scope="module")
def sdk_only(windows: Windows) -> Windows:
    """The same machine with holdfast-sdk instead, and without a database of time zones."""
    machine = replace(windows, user_base=windows.user_base.with_name("sdk"))
    machine.install(ROOT / "sdk")
    machine.run_at_start("no_zones", "import sys; sys.modules['tzdata'] = None")
    return machine


@pytest.fixture(scope="module")
def worker(sdk_only: Windows) -> Iterator[Process]:
    with sdk_only.started("worker", "shop.py", **worker_variables(sdk_only, "health")) as process:
        wait_until_ready(sdk_only, process, "health")
        yield process


def test_the_test_engine_works_under_pytest(offline: Windows) -> None:
    assert re.search(r"\d+ passed in", offline.done("-m", "pytest", "-q", "engine_tests.py"))


def test_the_simulation_runs(offline: Windows) -> None:
    assert offline.holdfast("simulate", "--seed", "1", "--steps", "20")


def test_pip_installs_the_command_and_each_command_has_its_help(offline: Windows) -> None:
    (program,) = offline.user_base.glob("*/Scripts/holdfast.exe")
    assert offline.done(str(program), "--version").startswith("holdfast ")
    each = "from holdfast_cluster.cli.main import *\nfor name in COMMANDS: cli([name, '-h'], standalone_mode=False)"
    assert offline.done("-c", each, PYTHONUTF8="1").count("Usage: ") == len(COMMANDS)


_ARGUMENTS = {"dev": "shop.py", "restore": "s3://backups --data-dir data", "cluster recover": "old --data-dir data"}
NEED_A_NODE = {
    **{name: (*HOLDFAST, *name.split(), *_ARGUMENTS.get(name, "").split()) for name in LOCAL_NODE_COMMANDS},
    "Embedded": ("-c", "from shop import *; from holdfast import *; Embedded([shop], 'data').__enter__()"),
    "serve(data_dir=...)": ("-c", "from shop import *; serve([shop], data_dir='data')"),
    "--data-dir": ("manage.py", "holdfast_worker", "--data-dir", "data"),
}


@pytest.mark.parametrize("feature", NEED_A_NODE)
def test_what_needs_a_local_node_names_wsl_and_creates_nothing(feature: str, offline: Windows, tmp_path: Path) -> None:
    machine = replace(offline, folder=shutil.copytree(PROJECT, tmp_path / "project"))
    before = set(machine.folder.rglob("*"))
    done = machine.run("-B", *NEED_A_NODE[feature])
    message = done.stderr.decode(CODE_PAGE).splitlines()[-1]
    assert (done.returncode != 0, f"{feature} needs a node" in message, "WSL" in message) == (True, True, True), message
    assert set(machine.folder.rglob("*")) == before


def test_files_for_a_cluster_can_be_prepared(offline: Windows) -> None:
    for name in ("ada", "bob"):
        offline.holdfast("token", name, "--role", "admin", "--file", "~/tokens.toml")
    (file,) = offline.prefix.glob("drive_c/users/*/tokens.toml*")
    assert tomllib.loads(file.read_text()).keys() == {"ada", "bob"}
    offline.holdfast("identity", "identity.pem")
    assert "PRIVATE KEY" in (offline.folder / "identity.pem").read_text()
    assert "node.partitions" in offline.holdfast("config")


def test_clients_work_and_ctrl_c_interrupts_a_wait(sdk_only: Windows, windows: Windows, worker: Process) -> None:
    with sdk_only.started("client", "client.py") as client:
        waits = lambda: json.loads(windows.holdfast("invocations", "list", "--handler", "wait", "--json"))  # noqa: E731
        (waiting,) = eventually(lambda: waits()["invocations"], "the client waits", 180, process=client)
        interrupt(client)
        assert wait_for_exit(client).strip() == "interrupted"
    assert "shop/wait" in windows.holdfast("invocations", "why", waiting["id"])
    windows.holdfast("invocations", "kill", waiting["id"], "--yes")


def test_ctrl_c_lets_a_worker_finish_its_task(windows: Windows) -> None:
    machine = replace(windows, variables=windows.variables | {"HOLDFAST_NAMESPACE": "stopping"})
    with machine.started("stopping", "shop.py", **worker_variables(machine, "stopping.health")) as worker:
        wait_until_ready(machine, worker, "stopping.health")
        job = machine.holdfast("send", "shop/pack")
        eventually((machine.folder / "packing").exists, "the task runs", process=worker)
        interrupt(worker)
        worker.wait_for_output("stopping: waiting for running handlers")
        (machine.folder / "packed").touch()
        wait_for_exit(worker)
    assert machine.holdfast("invocations", "attach", job) == '"packed"'
    assert not (machine.folder / "stopping.health").exists()


def test_the_node_dials_an_app(windows: Windows) -> None:
    machine = replace(windows, variables=windows.variables | {"HOLDFAST_NAMESPACE": "dialled"})
    address = f"127.0.0.1:{free_ports(1)}"
    with machine.started("dialled", "shop.py", HOLDFAST_BIND=address) as app:
        app.wait_for_output("serving ")
        machine.holdfast("deployments", "register", address)
        assert machine.holdfast("call", "shop/shout", '"tea"') == '"TEA"'


def test_the_worker_of_django_works(windows: Windows) -> None:
    windows.done("manage.py", "migrate")
    with windows.started("django", "manage.py", "holdfast_worker", **worker_variables(windows, "site.health")) as site:
        wait_until_ready(windows, site, "site.health")
        assert windows.holdfast("call", "site/double", "21") == "42"
        interrupt(site)
        assert "stopping: waiting for running handlers" in wait_for_exit(site)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("status", "partition"),
        ("cluster status", "node"),
        ("cluster snapshot", "holds entries"),
        ("nodes", "active"),
        ("partitions", "leader"),
        ("services list", "shop"),
        ("services describe shop", "shout"),
        ("workers list", "shop"),
        ("deployments list", "shop"),
        ("schedules list", "shop/due"),
        ("limits set shop --at-once 50", "50"),
        ("namespaces list", "default"),
        ("audit --json", "records"),
        ("jobs list --json", "jobs"),
        ("erasures --json", "erasures"),
        ("sources list --json", "sources"),
        ("backup status --json", "file://"),
        ("blobs sweep --dry-run --json", "{"),
    ],
)
def test_a_command_talks_to_the_node(command: str, expected: str, windows: Windows, worker: Process) -> None:
    output = windows.holdfast(*command.split())
    assert (expected in output.lower(), "\\u" in output) == (True, False), output


def test_journals_are_shown_and_replayed(windows: Windows, worker: Process) -> None:
    id = windows.holdfast("send", "shop/shout", json.dumps(TEXT))
    windows.holdfast("invocations", "attach", id)
    assert "\\u25" not in windows.holdfast("invocations", "describe", id), "the marks have stand-ins"
    app = windows_path(windows.folder / "shop.py")
    assert "\\u65e5" in windows.holdfast("invocations", "replay", id, app)
    replayed = json.loads(windows.holdfast("invocations", "replay", id, f"{app}:shop", "--json"))
    assert "日本" in str(replayed)


def test_a_pipe_with_a_code_page_gets_readable_text_and_valid_json(windows: Windows, worker: Process) -> None:
    windows.holdfast("call", "notes/piped/write", json.dumps(TEXT, ensure_ascii=False))
    query = "SELECT value_utf8 AS text FROM state WHERE service_key = 'piped'"
    assert "ü \\u65e5\\u672c \\U0001f427" in windows.holdfast("sql", query)
    (row,) = json.loads(windows.run(*HOLDFAST, "sql", query, "--json").stdout)["rows"]
    assert json.loads(row["text"]) == TEXT
    assert TEXT in windows.run(*HOLDFAST, "sql", query, "--csv").stdout.decode("utf-8-sig")
    assert TEXT in json.loads(windows.run(*HOLDFAST, "services", "describe", TEXT, "--json").stderr)["error"]["message"]


def test_a_console_gets_all_characters(windows: Windows) -> None:
    screen, terminal = pty.openpty()
    command = windows.command(*HOLDFAST, "sql", "SELECT 'Łódź' AS town")
    streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
    with open(screen, "rb", buffering=0) as shown, subprocess.Popen(command, env=windows.environment(), **streams):
        os.close(terminal)
        output = b""
        while "Łódź".encode() not in output:  # Reading fails when the command has ended.
            output += shown.read(1_000)
            print(output)


def test_arguments_arrive_as_they_were_typed(windows: Windows) -> None:
    records = ["*", "%WINDIR%", "$WINDIR", "~"]
    windows.holdfast("log", "append", *records)
    assert windows.holdfast("log", "read").splitlines() == records


def test_a_reader_that_leaves_early_causes_no_error(windows: Windows) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = windows.command(*HOLDFAST, "nodes", "--json")
        done = subprocess.run(command, env=windows.environment(), input=b"", stdout=pipe, stderr=subprocess.PIPE)
    assert done.stderr == b""


def test_bench_loads_its_own_worker_and_deletes_its_namespace(windows: Windows) -> None:
    report = windows.holdfast("bench", "--duration", "1s", "--in-flight", "2")
    assert re.search(r"\b[1-9][\d,]* succeeded, 0 failed", report), report
    assert "bench-" not in windows.holdfast("namespaces", "list")


def test_top_runs_until_ctrl_c(windows: Windows) -> None:
    with windows.started("top", *HOLDFAST, "top", "--json") as top:
        top.wait_for_output("partitions")
        interrupt(top)
        wait_for_exit(top)


def test_a_login_is_stored_renewed_and_deleted(windows: Windows, provider: Dex) -> None:
    machine = replace(windows, variables=windows.variables | {"HOLDFAST_TOKEN_FILE": ""})
    with machine.started("login", *HOLDFAST, "login", "--no-browser") as login:
        url = eventually(lambda: re.search(r"^(http\S+)\s", log_of(login), re.MULTILINE), "a URL", process=login)[1]
        httpx.get(url, follow_redirects=True, timeout=60, trust_env=False).raise_for_status()
        assert "signed in" in wait_for_exit(login)
    (stored,) = machine.prefix.glob("drive_c/users/*/.config/holdfast/logins/*.json")
    first = json.loads(stored.read_text())
    stored.write_text(json.dumps(first | {"expires_s": 0}))
    machine.holdfast("nodes")
    assert json.loads(stored.read_text())["token"] != first["token"]
    machine.holdfast("logout")
    assert not stored.exists()


def test_a_login_avoids_a_taken_port_and_ends_at_ctrl_c(windows: Windows) -> None:
    taken = socket.create_server(("127.0.0.1", DEFAULT_PORT))
    with taken, windows.started("waiting", *HOLDFAST, "login", "--no-browser", HOLDFAST_TOKEN_FILE="") as login:
        login.wait_for_output("redirect_uri=")
        interrupt(login)
        assert "using another port" in wait_for_exit(login)


def test_one_of_two_readers_sends_the_rows_of_an_outbox(windows: Windows, worker: Process) -> None:
    path = windows.folder / "outbox.db"
    with closing(sqlite3.connect(path)) as db, db:
        db.executescript(outbox.schema("sqlite"))
        outbox.send_by_name(db, "notes", "write", "sent", key="outbox")
    command = (*HOLDFAST, "outbox", windows_path(path))
    with windows.started("reader", *command) as reader:
        query = "SELECT value_utf8 FROM state WHERE service_key = 'outbox'"
        eventually(lambda: "sent" in windows.holdfast("sql", query), "the row is sent", process=reader)
        with windows.started("standby", *command) as standby:
            standby.wait_for_output("standby")
        interrupt(reader)
        assert "stopped" in wait_for_exit(reader)


def test_the_mcp_gateway_serves_until_ctrl_c(windows: Windows) -> None:
    (windows.folder / "callers.toml").write_text(entry(ADA))
    port = free_ports(1)
    with windows.started("mcp", *HOLDFAST, "mcp", "--http", str(port), "--tokens", "callers.toml") as gateway:
        gateway.wait_for_output("serving MCP")
        hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
        answer = httpx.post(
            f"http://127.0.0.1:{port}/mcp",
            json={"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello},
            headers={"authorization": f"Bearer {ADA}", "accept": "application/json, text/event-stream"},
            timeout=60,
            trust_env=False,
        )
        assert "serverInfo" in answer.text
        interrupt(gateway)
        wait_for_exit(gateway)
