"""`holdfast server --processes N` on real processes: alone, and as a member of a cluster."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.client import Client
from benchmarks.harness.processes import app_process, free_ports, node_process, register
from holdfast.log import LogClient
from holdfast_cluster.cli.main import cli
from holdfast_log.types import server_of
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc, log_pb2, log_pb2_grpc
from tests.cluster.security.certificates import Authority
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.waiting import eventually

SECONDS_MAX = 120
KEYS = 16
"""Enough objects that every partition has some."""
HOLDFAST = str(Path(sys.executable).with_name("holdfast"))


class Server:
    """One `holdfast server`, with enough free ports for several processes."""

    def __init__(self, directory: Path, name: str = "node-1") -> None:
        (directory / name).mkdir()
        self.name, self.port, self.data = name, free_ports(8), directory / name / "data"
        self.process = node_process(directory / name, self.port, "--set", f"node.name={name}")
        self.http, self.grpc = f"127.0.0.1:{self.port}", f"127.0.0.1:{self.port + 1}"
        self.member = f"{name}=127.0.0.1:{self.port + 3}"
        self.settings: list[str] = []
        self.tls: ssl.SSLContext | None = None
        self._command = list(self.process.command)

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        print(f"--- {self.name}\n{self.log()[-8000:]}")

    def command(self, processes: int = 1) -> list[str]:
        settings = [word for setting in self.settings for word in ("--set", setting)]
        return [*self._command, *settings, *(["--processes", str(processes)] if processes > 1 else [])]

    def start(self, processes: int = 1) -> None:
        self.process.command = self.command(processes)
        self.process.start()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        running = self.process._running
        running.send_signal(how)
        return running.wait(SECONDS_MAX)

    def log(self) -> str:
        return self.process.log.read_text() if self.process.log.exists() else ""

    def pids(self) -> dict[str, int]:
        return {name: int(pid) for name, pid in re.findall(r"process (\S+) has pid (\d+)", self.log())}

    def get(self, path: str, token: str = "") -> tuple[int, str]:
        url = f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port + 2}{path}"
        request = urllib.request.Request(url, headers={"authorization": f"Bearer {token}"} if token else {})
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX, context=self.tls) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def wait_until_ready(self) -> dict:
        def ready() -> dict | None:
            status, body = self.get("/ready")
            return json.loads(body) if status == 200 else None

        return eventually(ready, f"{self.name} is ready", SECONDS_MAX, self.process)

    def status(self) -> pb.ClusterStatus:
        with grpc.insecure_channel(self.grpc) as channel:
            stub = admin_pb2_grpc.AdminStub(channel)
            return stub.GetClusterStatus(pb.GetClusterStatusRequest(), timeout=SECONDS_MAX, wait_for_ready=True)

    def wait_for_placement(self, replicas: dict[str, int]) -> None:
        """Wait until these nodes host so many partitions each, and check meanwhile that voters share no machine."""

        def placed() -> bool:
            partitions = self.status().partitions
            for partition in partitions:
                machines = [server_of(each.node) for each in partition.replicas if each.voter]
                assert len(set(machines)) == len(machines), partition
            hosts = [each for partition in partitions for each in partition.replicas]
            return Counter(each.node for each in hosts) == replicas and all(each.voter and each.alive for each in hosts)

        eventually(placed, f"the replicas are placed as {replicas}", SECONDS_MAX, self.process)

    def cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [HOLDFAST, *arguments, "--address", self.grpc]
        return subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX)


class Counters:
    """Objects in all partitions, whose values show whether any acknowledged call was lost or repeated."""

    def __init__(self, directory: Path, server: Server, stack: ExitStack) -> None:
        port = free_ports(1)
        self.app = app_process("benchmarks.apps.standard", directory, port)
        self.app.start()
        stack.callback(self.app.kill)
        register(server.grpc, f"127.0.0.1:{port}")
        self._rounds = itertools.count(1)

    def add_to_all(self, server: Server) -> None:
        expected = next(self._rounds)
        for key in range(KEYS):  # Each new connection may reach any process.
            client = Client([server.http], time.monotonic() + SECONDS_MAX)
            assert client.request("POST", f"/counter/{key}/add", 1, idempotency_key=str(expected)).json() == expected


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def is_running(pid: int) -> bool:
    """A process holds its locks and ports until its last thread has ended, which may be after its main thread."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return state != "Z" or len(os.listdir(f"/proc/{pid}/task")) > 1
    except OSError:
        return False


def run_cluster(stack: ExitStack, directory: Path, count: int) -> list[Server]:
    servers = [stack.enter_context(Server(directory, f"node-{number + 1}")) for number in range(count)]
    for server in servers:
        server.settings += [f"cluster.nodes={','.join(each.member for each in servers)}", "log.segment_size=1MiB"]
    return servers


def append_through_new_connections(server: Server, count: int) -> list[int]:
    """Append with each kind of RPC. A private subchannel pool makes each channel open its own connection."""
    offsets = []
    for _ in range(count):
        with grpc.insecure_channel(server.grpc, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
            stub, request = log_pb2_grpc.LogStub(channel), log_pb2.AppendRequest(records=[b"record"])
            offsets.append(stub.Append(request, timeout=SECONDS_MAX).appended[0].first_offset)
            tail = stub.Tail(log_pb2.TailRequest(from_offset=offsets[-1]), timeout=SECONDS_MAX)
            assert next(tail).records == [b"record"]
            tail.cancel()
            with pytest.raises(grpc.RpcError) as refusal:
                list(stub.AppendStream(iter([log_pb2.AppendRequest(log=7, records=[b""])]), timeout=SECONDS_MAX))
            assert refusal.value.code() is grpc.StatusCode.NOT_FOUND
            assert "grpc-status-details-bin" in dict(refusal.value.trailing_metadata())
    return offsets


@pytest.mark.slow(15)
@pytest.mark.timeout(600)
def test_two_processes_serve_and_report_as_one_server_and_survive_a_crash(tmp_path, stack):
    server = stack.enter_context(Server(tmp_path))
    server.settings.append("log.segment_size=1MiB")
    server.start(2)
    assert server.wait_until_ready()["processes"] == {"node-1": "ready", "node-1+1": "ready"}
    counters = Counters(tmp_path, server, stack)
    server.wait_for_placement({"node-1": 2, "node-1+1": 2})
    counters.add_to_all(server)
    assert append_through_new_connections(server, 6) == list(range(6))

    def both_are_scraped() -> bool:
        families = list(text_string_to_metric_families(server.get("/metrics")[1]))
        assert len({family.name for family in families}) == len(families)
        samples = [sample for family in families for sample in family.samples]
        assert len({(sample.name, *sorted(sample.labels.items())) for sample in samples}) == len(samples)
        leading = [
            each.labels["process"] for each in samples if each.name == "holdfast_partition_leading" and each.value
        ]
        return {sample.labels["process"] for sample in samples} == {"0", "1"} and sorted(leading) == list("0011")

    eventually(both_are_scraped, "the metrics cover both processes")

    def status_covers_both() -> bool:
        status = json.loads(CliRunner().invoke(cli, ["status", "--json", "--address", server.grpc]).stdout)
        assert status["node"] == "node-1"
        return [(each["partition"], each["leader"]) for each in status["partitions"]] == [(n, True) for n in range(4)]

    eventually(status_covers_both, "the status lists the partitions of both processes")
    os.kill(server.pids()["node-1+1"], signal.SIGKILL)
    counters.add_to_all(server)
    assert server.stop() == 0

    recover = ["cluster", "recover", str(server.data), "--data-dir", str(tmp_path / "new"), "--dry-run", "--json"]
    report = CliRunner().invoke(cli, [*recover, "--set", "node.cluster=new", "--set", "log.segment_size=1MiB"])
    assert Counter(group["node"] for group in json.loads(report.stdout)["groups"]) == {"node-1": 3, "node-1+1": 2}


@pytest.mark.long
@pytest.mark.slow(30)
@pytest.mark.timeout(600)
def test_a_single_node_grows_to_two_processes_survives_crashes_and_shrinks_again(tmp_path, stack):
    server = stack.enter_context(Server(tmp_path))
    server.settings.append("log.segment_size=1MiB")
    server.start()
    assert "processes" not in server.wait_until_ready()
    assert "process=" not in server.get("/metrics")[1]
    counters = Counters(tmp_path, server, stack)
    counters.add_to_all(server)
    assert append_through_new_connections(server, 1) == [0]
    assert server.stop() == 0

    server.start(2)
    assert server.wait_until_ready()["processes"] == {"node-1": "ready", "node-1+1": "ready"}
    counters.add_to_all(server)
    server.wait_for_placement({"node-1": 2, "node-1+1": 2})
    assert append_through_new_connections(server, 12) == list(range(1, 13))

    second = subprocess.run(server.command(2), capture_output=True, text=True, timeout=SECONDS_MAX)
    assert second.returncode == 2
    assert "another process uses the data directory" in second.stderr

    for name, pid in server.pids().items():
        os.kill(pid, signal.SIGKILL)
        counters.add_to_all(server)
        server.wait_until_ready()
        assert server.pids()[name] != pid

    server.process.kill()
    eventually(lambda: not any(map(is_running, server.pids().values())), "no process outlives the supervisor")
    server.start(2)
    server.wait_until_ready()
    counters.add_to_all(server)
    assert server.stop(signal.SIGINT) == 0

    server.start(1)
    counters.add_to_all(server)
    eventually(lambda: "process node-1+1 has retired" in server.log(), "the second process retires", SECONDS_MAX)
    assert list(server.wait_until_ready()["processes"]) == ["node-1"]
    assert server.stop() == 0
    assert not (server.data / "processes").exists()
    server.start(1)
    assert "processes" not in server.wait_until_ready()
    counters.add_to_all(server)
    assert append_through_new_connections(server, 1) == [13]


@pytest.mark.slow
def test_a_server_whose_first_process_cannot_start_exits_with_code_2(tmp_path, stack):
    server = stack.enter_context(Server(tmp_path))
    server.data.mkdir()
    (server.data / "identity.json").write_text("{")
    refused = subprocess.run(server.command(2), capture_output=True, text=True, timeout=SECONDS_MAX)
    assert refused.returncode == 2
    assert "identity.json" in refused.stderr
    assert not (server.data / "processes").exists()


@pytest.mark.long
@pytest.mark.slow(15)
@pytest.mark.timeout(600)
def test_a_stopping_server_finishes_calls_that_another_process_runs(tmp_path, stack):
    server = stack.enter_context(Server(tmp_path))
    server.settings.append("node.stop_grace=60s")
    server.start(2)
    counters = Counters(tmp_path, server, stack)
    server.wait_for_placement({"node-1": 2, "node-1+1": 2})
    counters.add_to_all(server)

    def outstanding() -> float:
        return sum(
            map(float, re.findall(r"^holdfast_ingress_requests_outstanding\S+ (\S+)", server.get("/metrics")[1], re.M))
        )

    def add(key: int) -> object:
        request = urllib.request.Request(
            f"http://{server.http}/counter/{key}/add", b"1", {"content-type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=SECONDS_MAX) as response:
            return json.load(response)

    os.kill(counters.app.pid, signal.SIGSTOP)
    with ThreadPoolExecutor(KEYS) as pool:
        results = pool.map(add, range(KEYS))
        eventually(lambda: outstanding() == KEYS, "all calls are in flight")
        os.kill(server.process.pid, signal.SIGTERM)
        eventually(lambda: server.log().count("is stopping") == 2, "both processes are stopping")
        os.kill(counters.app.pid, signal.SIGCONT)
        assert list(results) == [2] * KEYS
    assert server.stop() == 0


@pytest.mark.long
@pytest.mark.slow(90)
@pytest.mark.timeout(900)
def test_three_machines_upgrade_to_two_processes_each_and_survive_the_loss_of_one(tmp_path, stack):
    first, second, third = servers = run_cluster(stack, tmp_path, 3)
    previous = environment_of(PREVIOUS, tmp_path)
    for server in servers:
        server.process.environment = previous
        server.start()
    for server in servers:
        server.wait_until_ready()
    counters = Counters(tmp_path, first, stack)
    for server in servers:
        assert server.stop() == 0
        server.process.environment = {}
        server.start(2)
        server.wait_until_ready()
        counters.add_to_all(server)
    everywhere = {name: 2 for server in servers for name in (server.name, f"{server.name}+1")}
    first.wait_for_placement(everywhere)

    async def append() -> int:
        async with LogClient(second.grpc) as log:
            return await log.append(b"record")

    assert [asyncio.run(append()) for _ in range(6)] == list(range(6))

    third.process.kill()
    counters.add_to_all(first)
    shutil.rmtree(third.data)
    third.start(1)  # with an empty disk and fewer processes
    first.wait_for_placement({"node-1": 2, "node-1+1": 2, "node-2": 2, "node-2+1": 2, "node-3": 4})
    eventually(lambda: len(first.status().nodes) == 5, "the vanished process is forgotten")
    counters.add_to_all(third)

    assert first.cli("cluster", "drain", "node-2+1").returncode != 0
    assert first.cli("cluster", "drain", "node-2").returncode == 0
    first.wait_for_placement({"node-1": 2, "node-1+1": 2, "node-3": 4})
    assert second.stop() == 0
    assert first.cli("cluster", "remove", "node-2").returncode == 0
    counters.add_to_all(first)


@pytest.mark.long
@pytest.mark.slow(20)
@pytest.mark.timeout(600)
def test_a_server_with_two_processes_is_backed_up_and_restored(tmp_path, stack):
    server, url = stack.enter_context(Server(tmp_path)), f"file://{tmp_path}/backups"
    server.settings += ["log.segment_size=1MiB", f"backup.url={url}"]
    server.start(2)
    counters = Counters(tmp_path, server, stack)
    server.wait_for_placement({"node-1": 2, "node-1+1": 2})
    counters.add_to_all(server)
    assert server.cli("backup", "now").returncode == 0
    groups = json.loads(server.cli("backup", "status", "--json").stdout)["groups"]
    assert {group["node"] for group in groups} == {"node-1", "node-1+1"}
    assert server.stop() == 0
    shutil.rmtree(server.data)

    restored = CliRunner().invoke(cli, ["restore", url, "--data-dir", str(server.data)])
    assert restored.exit_code == 0, restored.output
    server.start(2)
    server.wait_until_ready()
    assert server.cli("cluster", "resume").returncode == 0
    server.wait_for_placement({"node-1": 2, "node-1+1": 2})
    counters.add_to_all(server)


@pytest.mark.long
@pytest.mark.slow(40)
@pytest.mark.timeout(900)
def test_a_cluster_is_recovered_from_the_processes_of_one_machine(tmp_path, stack):
    first, second = servers = run_cluster(stack, tmp_path, 2)
    for server in servers:
        server.start(2)
    for server in servers:
        server.wait_until_ready()
    everywhere = {name: 2 for server in servers for name in (server.name, f"{server.name}+1")}
    first.wait_for_placement(everywhere)
    counters = Counters(tmp_path, first, stack)
    counters.add_to_all(first)  # With two replicas, both have whatever is acknowledged.
    for server in servers:
        server.process.kill()
        eventually(lambda server=server: not any(map(is_running, server.pids().values())), "its processes end")
        server.settings.append("node.cluster=recovered")
    survivor = second.data.rename(tmp_path / "survivor")
    shutil.rmtree(first.data)

    settings = [word for each in (*first.settings, "node.name=node-1", "node.processes=2") for word in ("--set", each)]
    recovered = CliRunner().invoke(
        cli, ["cluster", "recover", str(survivor), "--data-dir", str(first.data), "--yes", *settings]
    )
    assert recovered.exit_code == 0, recovered.output
    first.start(2)
    first.wait_until_ready()
    assert first.cli("cluster", "resume").returncode == 0
    counters.add_to_all(first)
    second.start(2)
    first.wait_for_placement(everywhere)
    counters.add_to_all(second)


@pytest.mark.long
@pytest.mark.slow(20)
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("machines", "transport"), [(1, "tcp"), (2, "tcp"), (2, "grpc")])
def test_processes_use_the_certificates_and_tokens_of_their_server(tmp_path, stack, machines, transport):
    servers = run_cluster(stack, tmp_path, machines) if machines > 1 else [stack.enter_context(Server(tmp_path))]
    authority, tokens = Authority(tmp_path), tmp_path / "tokens.toml"
    token = subprocess.check_output([HOLDFAST, "token", "ada", "--role", "admin", "--file", tokens], text=True).strip()
    for server in servers:
        clients, nodes = authority.files("127.0.0.1"), authority.files(server.name)
        server.settings += [f"security.certificate={clients.certificate}", f"security.key={clients.key}"]
        server.settings += [f"security.tokens={tokens}", f"listen.fabric_transport={transport}"]
        if machines > 1:
            server.settings += [f"security.node_certificate={nodes.certificate}", f"security.node_key={nodes.key}"]
            server.settings.append(f"security.node_ca={nodes.ca}")
        server.tls = ssl.create_default_context(cafile=authority.file)
        server.start(2)
    first = servers[0]
    hosting = re.compile(r'^holdfast_raft_term\{partition="\d",process="1"\}', re.M)
    eventually(lambda: hosting.search(first.get("/metrics", token)[1]), "the second process has replicas", SECONDS_MAX)
    assert len(first.wait_until_ready()["processes"]) == 2
    assert first.get("/metrics")[0] == 401
    credentials = grpc.ssl_channel_credentials(Path(authority.file).read_bytes())
    for _ in range(12):
        with grpc.secure_channel(first.grpc, credentials, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            find_tail, request = log_pb2_grpc.LogStub(channel).FindTail, log_pb2.FindTailRequest(local=True)
            assert (
                find_tail(request, metadata=[("authorization", f"Bearer {token}")], timeout=SECONDS_MAX).tail_offset
                == 0
            )
            with pytest.raises(grpc.RpcError) as refusal:
                find_tail(request, timeout=SECONDS_MAX)
            assert refusal.value.code() is grpc.StatusCode.UNAUTHENTICATED
