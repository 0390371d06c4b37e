"""``holdfast bench`` against a node with TLS and tokens. Each thing that can limit a load is caused for real."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import uvloop

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast_cluster.cli.bench.report import Report
from tests.cluster.real_node import RealNode, run_cli, start_node
from tests.cluster.security.certificates import Authority
from tests.durations import short_and_long
from tests.shared_nodes import shared
from tests.system.harness.bad_disk import LOG, BadDisk
from tests.waiting import eventually

QUEUES = {"workers", "key", "limit", "failures"}
TOKENS = {
    "admin": ("--role", "admin"),
    "operator": ("--role", "operator", "--namespace", "*"),
    "ingress": ("--role", "ingress"),
    "reader": ("--role", "read-only"),
    "orders": ("--role", "operator", "--service", "order"),
}
SHORT_SECONDS, LONG_SECONDS = 2, 10
both_lengths = short_and_long("seconds", SHORT_SECONDS, LONG_SECONDS)


@pytest.fixture(scope="module", autouse=True)
def one_event_loop() -> Iterator[None]:
    """Run all commands on one loop. grpcio would report the end of a closed loop's streams to the next test's loop."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, pytest.MonkeyPatch.context() as patch:
        patch.setattr(uvloop, "run", runner.run)
        yield
        runner.run(asyncio.sleep(0.1))


@contextmanager
def worker(directory: Path, environment: dict[str, str]) -> Iterator[None]:
    variables = {"HOLDFAST_CONNECT": environment["HOLDFAST_ADDRESS"], **environment}
    process = Process("worker", [sys.executable, "-m", "tests.cluster.bench.app"], directory / "worker.log", variables)
    process.start()
    try:
        eventually(lambda: run_cli("call", "shop/quick", environment=environment).code == 0, "it serves", 60, process)
        yield
    finally:
        process.kill()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    directory = tmp_path_factory.mktemp("bench")
    files, tokens = Authority(directory).files("127.0.0.1"), str(directory / "tokens.toml")
    for name, options in TOKENS.items():
        (directory / name).write_text(run_cli("token", name, *options, "--file", tokens).out)
    settings = (f"certificate={files.certificate}", f"key={files.key}", f"tokens={tokens}")
    real = start_node(directory, *(f"--set=security.{setting}" for setting in settings))
    real.environment = {
        "HOLDFAST_ADDRESS": real.address,
        "HOLDFAST_CA": files.ca,
        "HOLDFAST_TOKEN_FILE": str(directory / "admin"),
    }
    try:
        with worker(directory, real.environment):
            yield shared(real, real.address, token=(directory / "admin").read_text().strip(), ca=files.ca)
    finally:
        real.process.stop()


def measured(node: RealNode, *arguments: str, token: str = "admin", code: int = 0) -> dict[str, Any]:
    result = node.cli("bench", *arguments, "--json", "--token-file", str(node.directory / token))
    assert result.code == code, result
    (run,) = result.json["runs"]
    return dict(run)


def findings(run: dict[str, Any]) -> dict[str, str]:
    return {each["limited_by"]: each["text"] for each in run["findings"]}


def assert_limited_by(run: dict[str, Any], expected: str, seconds: float) -> None:
    """On a machine that is busy with other tests, processes also wait for cores, and the verdict rightly says so."""
    assert expected in findings(run), run
    assert findings(run).keys() & QUEUES <= {expected}, run
    if seconds == LONG_SECONDS:
        assert run["limited_by"] == expected, run


def namespaces(node: RealNode) -> list[str]:
    return [each["name"] for each in node.json("namespaces", "list")["namespaces"]]


# ---------------------------------------------------------------- the verdict


@both_lengths
@pytest.mark.parametrize(
    ("target", "expected", "subject"),
    [
        ("shop/threaded", "workers", "2 threads"),
        ("stock/one/reserve", "key", "stock/one"),
        ("order/{uuid}/run", "key", "stock/bestseller"),
        ("shop/limited", "limit", "shop/limited"),
    ],
)
def test_a_queue_is_named(node: RealNode, target: str, expected: str, subject: str, seconds: float):
    run = measured(node, target, "0.1", "--in-flight", "16", f"--duration={seconds}")
    assert_limited_by(run, expected, seconds)
    assert subject in findings(run)[expected]


@pytest.mark.long
def test_retries_are_named(node: RealNode):
    run = measured(node, "shop/flaky", '"{uuid}"', "--in-flight", "8", f"--duration={LONG_SECONDS}")
    assert_limited_by(run, "failures", LONG_SECONDS)


@pytest.mark.long
def test_the_concurrency_of_a_worker_is_named_on_three_nodes(tmp_path: Path):
    cluster = Cluster(tmp_path, [Machine()] * 3)
    try:
        cluster.start()
        environment = {"HOLDFAST_ADDRESS": cluster.grpc[0], "HOLDFAST_CONCURRENCY": "2"}

        def knows_all_nodes() -> bool:
            status = run_cli("cluster", "status", "--json", environment=environment)
            return status.code == 0 and len(status.json["nodes"]) == 3

        eventually(knows_all_nodes, "the nodes have registered", 60)
        with worker(tmp_path, environment):
            arguments = ("bench", "shop/slow", "0.1", "--duration=5", "--json")
            (run,) = run_cli(*arguments, environment=environment).json["runs"]
        assert_limited_by(run, "workers", LONG_SECONDS)
        assert (len(run["facts"]["nodes"]), run["not_checked"]) == (3, {})
        own = run_cli("bench", "--workload=checkout", "--duration=2", "--json", environment=environment)
        assert (own.code, own.json["runs"][0]["not_checked"]) == (0, {})
    finally:
        cluster.close()


@pytest.mark.long
def test_a_node_that_is_saturated_by_calls_is_named(node: RealNode):
    run = measured(node, "shop/quick", "--in-flight", "1500", f"--duration={LONG_SECONDS}")
    assert_limited_by(run, "node_cpu", LONG_SECONDS)


@pytest.mark.long
def test_a_node_that_is_saturated_by_refusals_is_named(node: RealNode):
    """These need neither the disk nor the worker, for which the node might have to wait beside other tests.

    The load lasts much longer than a pause of a virtual machine, whose effect is only estimated."""
    headers = [f"--header=x-{number}=a" for number in range(30)]
    run = measured(node, "shop/quick", "1", *headers, "--in-flight", "9000", "--duration=4", code=1)
    assert (list(run["errors"]), "node_cpu" in findings(run)) == (["refused 400"], True), run
    assert run["limited_by"] == "failures"


@both_lengths
@pytest.mark.long
def test_a_saturated_generator_is_named_and_ends_on_time(node: RealNode, seconds: float):
    text = "".join(f"{{random:{bound}}}" for bound in range(1, 10_000))
    run = measured(node, "shop/take", f'"{text}"', "--rate", "2000", f"--duration={seconds}", code=1)
    assert run["limited_by"] == "generator", run
    assert "a core" in run["findings"][0]["text"]
    assert run["unsent"] > run["succeeded"] > 0


@both_lengths
@pytest.mark.needs("cc")
@pytest.mark.long
def test_a_slow_disk_is_named(tmp_path: Path, seconds: float):
    disk = BadDisk(tmp_path, "node")
    real = start_node(tmp_path, wrapper=("env", *(f"{name}={value}" for name, value in disk.environment().items())))
    try:
        with worker(tmp_path, {"HOLDFAST_ADDRESS": real.address}), disk.slow(0.25, only=LOG):
            (run,) = real.json("bench", "shop/quick", "--in-flight", "4", f"--duration={seconds}")["runs"]
    finally:
        real.process.kill()
    assert run["facts"]["nodes"][0]["sync_ms"] >= 100
    assert_limited_by(run, "disk", seconds)


@both_lengths
@pytest.mark.long
def test_a_slow_handler_is_not_blamed_on_the_queues_of_others(node: RealNode, key: str, seconds: float):
    for _ in range(10):
        node.done("send", f"stock/{key}/reserve", "3600")
    try:
        run = measured(node, "shop/slow", "1", "--in-flight", "4", f"--duration={seconds}")
    finally:
        node.done("invocations", "kill", "--service", "stock", "--key", key, "--yes")
    assert run["latency_ms"]["p50"] >= 995
    assert (findings(run).keys() & QUEUES, run["not_checked"]) == (set(), {})
    if seconds == LONG_SECONDS:
        assert run["limited_by"] == "handler"


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "body"), [("shop/compute", "0.03"), ("shop/pooled", '{"connections": 2, "seconds": 0.1}')]
)
def test_a_handler_is_named_if_its_calls_compete_inside_the_worker(node: RealNode, target: str, body: str):
    run = measured(node, target, body, f"--duration={LONG_SECONDS}")
    assert_limited_by(run, "handler", LONG_SECONDS)
    assert target in findings(run)["handler"]


@pytest.mark.parametrize("handler", ["enqueue", "delegate"])
@pytest.mark.long
def test_the_queue_of_sent_calls_is_named_and_not_blamed_on_later_loads(node: RealNode, key: str, handler: str):
    try:
        run = measured(node, f"shop/{handler}", f'"{key}"', "--calls", "20", "--in-flight", "2")
        other = measured(node, "shop/quick", "--calls", "5")
    finally:
        node.done("invocations", "kill", "--service", "stock", "--key", key, "--yes")
    assert f"stock/{key}" in findings(run).get("key", ""), run
    assert "key" not in findings(other)


@pytest.mark.long
def test_calls_that_all_begin_at_once_are_observed_while_they_queue(node: RealNode):
    run = measured(node, "shop/limited", "0.1", "--calls", "12")
    assert ("limit" in findings(run), run["not_checked"]) == (True, {}), run


def test_what_the_token_can_not_see_is_not_checked(node: RealNode):
    options = ("0.1", "--in-flight", "8", f"--duration={SHORT_SECONDS}")
    blind = measured(node, "stock/hidden/reserve", *options, token="ingress")
    assert (len(blind["not_checked"]), blind["facts"]["nodes"], blind["facts"]["time_spent"]) == (3, [], {})
    assert findings(blind).keys() <= {"unknown", "generator"}
    partly = measured(node, "order/{uuid}/run", *options, token="orders")
    assert "some of the handler's calls" in partly["not_checked"]
    assert "bestseller" not in json.dumps(partly)


# ---------------------------------------------------------------- a user's handler


def test_each_call_has_one_effect_and_errors_are_counted_by_kind(node: RealNode, key: str):
    run = measured(node, f"stock/{key}-{{n}}/reserve", "0", "--calls", "5", "--rate", "50")
    rows = node.json("sql", f"SELECT service_key, value_utf8 FROM state WHERE service_key LIKE '{key}%' ORDER BY 1")
    assert (run["succeeded"], [[*row.values()] for row in rows["rows"]]) == (5, [[f"{key}-{n}", "1"] for n in range(5)])
    run = measured(node, "shop/picky", '{"item":{"number":{n}}}', "--calls", "7", code=1)
    assert (run["succeeded"], run["errors"]) == (4, {"failed 410": {"count": 3, "example": "odd numbers are sold out"}})


def test_a_search_says_on_stderr_how_long_it_may_take(node: RealNode):
    """Each of 40 trials may send for a minute, and wait 270 s for its queued calls."""
    result = node.cli("bench", "shop/quick", "--p99", "30s", "--rate", "0.01", "--duration", "1m")
    assert (result.code, "at most 4 hours" in result.err, "hours" in result.out) == (0, True, False), result


def test_with_json_a_search_leaves_a_scripts_stderr_to_the_error_document(node: RealNode):
    result = node.cli("bench", "shop/quick", "--p99", "30s", "--rate", "0.01", "--duration", "1m", "--json")
    assert (result.err, len(result.json["runs"])) == ("", 1), result
    assert "at most 4 hours" in result.json["notes"][0]


def test_a_search_stays_below_its_ceiling_and_fails_without_an_answer(node: RealNode):
    run = measured(node, "shop/quick", "--p99", "30s", "--rate", "0.01", "--duration", "1m")  # This is one call.
    assert (run["highest_rate"], [trial["seconds"] for trial in run["trials"]]) == (0.01, [60])
    assert "--duration" in run["warning"]
    assert run["confirmed"] is False
    run = measured(node, "shop/slow", "0.05", "--p99", "10ms", "--rate", "2", "--duration", "0.1", code=1)
    assert (run["highest_rate"], [trial["passed"] for trial in run["trials"]]) == (None, [False, False])
    short = node.cli("bench", "shop/slow", "0.2", "--p99", "30s", "--rate", "2", "--duration", "0.1")
    assert (short.code, "undecided" in short.out, "--duration" in short.out) == (1, True, True), short


@pytest.mark.long
@pytest.mark.timeout(2_400)
@pytest.mark.parametrize(("connections", "seconds"), [(2, 0.04), (1, 0.5), (6, 1.5)])
@pytest.mark.discards_work
def test_a_search_finds_the_capacity_of_a_pool(node: RealNode, connections: int, seconds: float):
    run = measured(node, "shop/pooled", json.dumps({"connections": connections, "seconds": seconds}), "--p99", "10s")
    assert run["highest_rate"] == pytest.approx(connections / seconds, rel=0.15), run["trials"]
    assert run["confirmed"]


@pytest.mark.parametrize(
    ("arguments", "code", "hint"),
    [
        ("order/same/run 0", 2, "{uuid}"),
        ("order/{n}/run 0", 2, "{uuid}"),
        ("shop/quick --idempotency-key {n}", 2, "{uuid}"),
        ("stock/{id}/reserve 0", 2, "unknown placeholder"),
        ("shop/take {uuid}", 2, "not JSON"),
        ("stock/reserve 0", 2, "stock/KEY/reserve"),
        ("shop/absent", 3, "no handler"),
        ("shop/absent --duration 1h --token-file ingress", 3, "absent"),
        ("shop/quick --duration 1h --token-file orders", 1, "shop"),
        ("shop/secret", 2, "private"),
        ("shop/secret --dry-run", 2, "private"),
        ("shop/quick --dry-run --token-file reader", 1, "token"),
        ("shop/quick 1 --dry-run", 2, "takes no body"),
        ("shop/take --dry-run", 2, "body"),
        ("shop/take {n} --dry-run", 2, "string"),
        ("shop/quick --p99 250 --dry-run", 2, "250ms"),
        ("shop/quick --rate nan", 2, "--rate"),
        ("shop/quick --duration 0", 2, "--duration"),
        ("shop/quick --p99 1s --calls 5", 2, "--calls"),
        ("shop/quick --workload greet", 2, "--workload"),
        ("--namespace default", 2, "--namespace"),
        ("--token-file operator", 1, "administrator"),
    ],
)
def test_a_load_that_can_not_work_is_refused(
    node: RealNode, monkeypatch: pytest.MonkeyPatch, arguments: str, code: int, hint: str
):
    monkeypatch.chdir(node.directory)
    result = node.cli("bench", *arguments.split())
    assert (result.code, result.out, hint in result.err) == (code, "", True), result
    assert namespaces(node) == ["default"]


def test_a_dry_run_makes_no_call(node: RealNode, key: str):
    assert node.json("bench", f"stock/{key}/reserve", "0", "--dry-run")["dry_run"]
    assert node.json("bench", "--dry-run")["targets"] == ["greet", "job", "counter", "checkout"]
    assert (node.json("state", "get", "stock", key)["state"], namespaces(node)) == ({}, ["default"])


def test_a_dry_run_says_what_it_has_not_checked(node: RealNode):
    assert node.json("bench", "shop/take", '"a"', "--dry-run")["not_checked"].keys() == {"the input's values"}
    blind = node.json("bench", "shop/take", "1", "--dry-run", "--token-file", str(node.directory / "ingress"))
    assert blind["not_checked"].keys() == {"the handler and its input"}


def test_a_list_of_addresses_works_with_tls_and_each_is_verified(node: RealNode):
    """The node's certificate is for 127.0.0.1, and nothing listens on the port of ``unused``."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        down = f"127.0.0.1:{unused.getsockname()[1]}"
        for listed in (f"{down},{node.address}", f"{node.address},{down}"):
            assert node.cli("call", "shop/quick", "--address", f"ipv4:{listed}").code == 0
            assert node.cli("call", "shop/quick", "--address", listed).code == 0
        assert (
            measured(node, "shop/quick", "--calls", "2", "--address", f"ipv4:{down},{node.address}")["succeeded"] == 2
        )
        assert node.cli("status", "--address", f"ipv4:{down},{down}").code == 4
        with server_with_certificate_for("127.0.0.2", node.directory) as (ca, port):
            result = node.cli("status", "--ca", ca, "--address", f"ipv4:{down},127.0.0.1:{port}")
    assert (result.code, "no TLS connection" in result.err) == (4, True), result


@contextmanager
def server_with_certificate_for(name: str, directory: Path) -> Iterator[tuple[str, int]]:
    (directory / name).mkdir()
    files = Authority(directory / name).files(name)
    pair = (Path(files.key).read_bytes(), Path(files.certificate).read_bytes())
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        server.start()
        try:
            yield files.ca, port
        finally:
            server.stop(None).wait()


# ---------------------------------------------------------------- the built-in workloads


def test_the_built_in_workloads_leave_nothing_behind(node: RealNode, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("HOLDFAST_CODEC", "the.users:codec")
    document = node.json("bench", "--calls", "5")
    assert [(run["succeeded"], run["failed"]) for run in document["runs"]] == [(5, 0)] * 4
    assert namespaces(node) == ["default"]
    assert node.cli("namespaces", "delete", document["own_namespace"], "--dry-run").code == 3


@pytest.mark.long
def test_only_the_chosen_workloads_run(node: RealNode):
    assert [run["succeeded"] for run in node.json("bench", "--workload", "greet", "--calls", "2")["runs"]] == [2]


def test_the_namespace_is_deleted_after_an_error(node: RealNode, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: object) -> None:
        raise RuntimeError(f"there are {len(namespaces(node))} namespaces")

    monkeypatch.setattr(Report, "add", fail)
    result = node.cli("bench", "--workload", "greet", "--calls", "1")
    assert (result.code, "there are 2 namespaces" in result.err, namespaces(node)) == (1, True, ["default"])


@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.long)])
def test_an_interrupt_prints_the_results_so_far_and_cleans_up(node: RealNode, number: signal.Signals):
    command = [str(Path(sys.executable).with_name("holdfast")), "bench", "--rate", "5", "--duration", "1h"]
    options: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=os.environ | node.environment, start_new_session=True, **options) as process:
        try:
            assert process.stderr is not None
            assert any("at 5/s" in line and ": 0 done" not in line for line in process.stderr), "it shows progress"
            os.killpg(process.pid, number)
            out, err = process.communicate(timeout=120)
        finally:
            process.kill()
    assert (process.returncode, "interrupted" in err) == (1, True)
    assert ("p99" in out, "limited by" in out, "checkout" in out) == (True, True, False)
    assert namespaces(node) == ["default"]
