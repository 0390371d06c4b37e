"""A real node that requires TLS, and a token whose role permits the request."""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from holdfast import Certificate, Client, Context, Credentials, Endpoint, IngressError, Service
from holdfast.log import LogClient, LogError
from holdfast_log.runtime.tls import TlsFiles
from tests.cluster.ingress.raw_http import Answer, connect
from tests.cluster.real_node import CommandResult, RealNode, start_node
from tests.cluster.security.certificates import Authority
from tests.shared_nodes import shared
from tests.waiting import eventually

JSON = "application/json"


@dataclass
class Guarded:
    node: RealNode
    files: TlsFiles
    tokens: Path
    by_role: dict[str, str]

    @property
    def ca(self) -> str:
        return self.files.ca

    def cli(self, role: str, *arguments: str) -> CommandResult:
        self.node.environment = {"HOLDFAST_CA": self.ca, "HOLDFAST_TOKEN": self.by_role.get(role, role)}
        return self.node.cli(*arguments)

    def credentials(self, role: str) -> Credentials:
        return Credentials(self.ca, self.by_role[role])

    async def http(self, port: int, method: str, target: str, role: str = "", body: bytes = b"") -> Answer:
        headers = {"authorization": f"Bearer {self.by_role[role]}"} if role else {}
        async with connect(port, ssl.create_default_context(cafile=self.ca)) as client:
            return await client.ask(method, target, body, content_type=JSON, **headers)


@pytest.fixture(scope="module")
def guarded(node_and_app: RealNode) -> Iterator[Guarded]:
    with TemporaryDirectory(prefix="holdfast-tls-") as name:
        directory = Path(name)
        files, tokens = Authority(directory).files("localhost", "127.0.0.1"), directory / "tokens.toml"
        by_role = {
            role: node_and_app.done("token", f"a-{role}", "--role", role, "--file", str(tokens))
            for role in ("admin", "operator", "ingress", "read-only")
        }
        settings = (
            *(f"certificate={files.certificate}", f"key={files.key}", f"tokens={tokens}", f"endpoint_ca={files.ca}"),
            *(f"node_certificate={files.certificate}", f"node_key={files.key}", f"node_ca={files.ca}"),
        )
        options = [part for setting in settings for part in ("--set", f"security.{setting}")]
        node = start_node(directory, "--set", "listen.host=0.0.0.0", *options)
        try:
            guarded = Guarded(node, files, tokens, by_role)
            assert guarded.cli("operator", "deployments", "register", node_and_app.app_address).code == 0
            yield shared(guarded, node.address, token=by_role["admin"], ca=files.ca)
            log = node.process.log.read_text()
            assert not [token for token in by_role.values() if token in log], "tokens are never logged"
        finally:
            node.process.stop()


def test_commands_are_limited_by_the_tokens_role(guarded: Guarded) -> None:
    assert guarded.cli("read-only", "status").code == 0
    refused = guarded.cli("read-only", "call", "greeter/greet", '"Ada"')
    assert (refused.code, "role" in refused.err) == (1, True)
    assert guarded.cli("ingress", "call", "greeter/greet", '"Ada"').out.strip() == '"Hello Ada"'
    assert guarded.cli("ingress", "invocations", "list").code == 1
    for change in (("state", "set", "counter", "k", "x", "1"), ("cluster", "configure", "--replication", "1")):
        refused = guarded.cli("operator", *change)
        assert (refused.code, "role" in refused.err) == (1, True), refused
        assert guarded.cli("admin", *change).code == 0
    for command in ("snapshot", "trim"):
        assert guarded.cli("read-only", "cluster", command).code == 1
        assert guarded.cli("operator", "cluster", command).code == 0
    assert guarded.cli("read-only", "cluster", "configure").out.split() == ["replication", "1"]
    unknown = guarded.cli("hf_a-admin_" + "x" * 43, "status")
    assert (unknown.code, "--token-file" in unknown.err) == (1, True)


def test_an_expired_token_is_reported_as_expired(guarded: Guarded) -> None:
    short = guarded.node.done("token", "short", "--role", "admin", "--expires", "1s", "--file", str(guarded.tokens))
    eventually(lambda: "expired" in guarded.cli(short, "status").err, "it has ended")
    assert guarded.cli(short, "status").code == 1


def test_a_command_with_a_wrong_or_missing_authority_reports_it(guarded: Guarded, tmp_path: Path) -> None:
    guarded.node.environment = {"HOLDFAST_CA": Authority(tmp_path).file}
    result = guarded.node.cli("status")
    assert (result.code, "no TLS connection" in result.err) == (4, True), result
    guarded.node.environment = {}
    assert "pass --ca" in guarded.node.cli("status").err


async def test_http_needs_a_token_and_hides_it_from_handlers(guarded: Guarded) -> None:
    port = guarded.node.http
    without = await guarded.http(port, "POST", "/greeter/greet", body=b'"Ada"')
    assert (without.status, without.headers["www-authenticate"]) == (401, "Bearer")
    assert (await guarded.http(port, "POST", "/greeter/greet", "read-only", b'"Ada"')).status == 403
    assert (await guarded.http(port, "POST", "/greeter/greet", "ingress", b'"Ada"')).body == b'"Hello Ada"'
    seen = await guarded.http(port, "POST", "/greeter/headers", "ingress")
    assert "content-type" in seen.json
    assert "authorization" not in seen.json


async def test_probes_need_no_token_and_metrics_do(guarded: Guarded) -> None:
    port = guarded.node.admin
    for probe in ("/ready", "/ready?for=routing", "/health?from=balancer"):
        assert (await guarded.http(port, "GET", probe)).status == 200, probe
    for other in ("/metrics", "/metrics?/ready", "/services?x=/health", "/ready/../services", "/readyz"):
        assert (await guarded.http(port, "GET", other)).status == 401, other
    assert (await guarded.http(port, "GET", "/metrics", "ingress")).status == 403
    page = (await guarded.http(port, "GET", "/metrics", "read-only")).body.decode()
    [ends] = re.findall(r'^holdfast_certificate_expires_timestamp_seconds\{for="clients"\} (\S+)', page, re.MULTILINE)
    assert abs(float(ends) - time.time() - 86_400) < 3_600, "the certificate was issued for one day"


async def test_python_clients_take_credentials(guarded: Guarded, monkeypatch: pytest.MonkeyPatch) -> None:
    address = guarded.node.address
    async with Client(address, credentials=guarded.credentials("ingress")) as client:
        assert await client.call_by_name("greeter", "greet", "Ada") == "Hello Ada"
        with pytest.raises(IngressError, match="role"):
            await client.cancel("inv_1")
    async with Client(address, credentials=guarded.credentials("operator")) as client:
        with pytest.raises(IngressError, match="invocation id"):
            await client.cancel("inv_1")
    async with Client(address, credentials=guarded.credentials("read-only")) as client:
        with pytest.raises(IngressError, match="role") as caught:
            await client.call_by_name("greeter", "greet", "Ada")
        assert caught.value.code == 403
    async with LogClient(address, credentials=guarded.credentials("ingress")) as log:
        assert (await log.append(b"hello")) >= 0
        with pytest.raises(LogError, match="role"):
            await log.trim(1)
    monkeypatch.setenv("HOLDFAST_CA", guarded.ca)
    monkeypatch.setenv("HOLDFAST_TOKEN", guarded.by_role["ingress"])
    async with Client(address) as client:
        assert await client.call_by_name("greeter", "greet", "Ada") == "Hello Ada"


FORKING = """
import os, sys
from holdfast import SyncClient
from holdfast.log import SyncLogClient

def use(client, log):
    print(client.call_by_name("greeter", "greet", "Ada"), log.read(log.append(b"hello"))[0].value, flush=True)

def in_child(work):
    child = os.fork()
    if child == 0:
        work()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0

def makes_its_own():
    with SyncClient(sys.argv[1]) as client, SyncLogClient(sys.argv[1]) as log:
        use(client, log)

def inherits(log):
    try:
        log.append(b"lost")
    except RuntimeError as error:
        print(error, flush=True)

with SyncClient(sys.argv[1]) as client, SyncLogClient(sys.argv[1]) as log:
    use(client, log)
    in_child(makes_its_own)
    in_child(lambda: inherits(log))
    use(client, log)
"""


def test_clients_in_forked_processes_take_credentials(guarded: Guarded) -> None:
    environment = {**os.environ, "HOLDFAST_CA": guarded.ca, "HOLDFAST_TOKEN": guarded.by_role["ingress"]}
    command = [sys.executable, "-W", "ignore:This process", "-c", FORKING, guarded.node.address]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    parent, child, inherited, again = done.stdout.splitlines()
    assert parent == child == again == "Hello Ada b'hello'"
    assert "was connected in another process" in inherited


async def test_plaintext_connections_are_closed_and_logged_once(guarded: Guarded) -> None:
    for _ in range(3):
        async with connect(guarded.node.http) as client:
            client.request("GET", "/restate/health")
            assert await client.closed()
    log = guarded.node.process.log
    eventually(lambda: "does not speak TLS" in log.read_text(), "it is logged")
    await asyncio.sleep(0.1)
    assert (
        len(re.findall(r"ingress: a connection from 127.0.0.1 is refused: it does not speak TLS", log.read_text())) == 1
    )


def test_a_token_is_valid_until_its_entry_is_removed(guarded: Guarded) -> None:
    late = guarded.node.done("token", "late", "--role", "read-only", "--file", str(guarded.tokens))
    eventually(lambda: guarded.cli(late, "status").code == 0, "the node knows it")
    assert late.removeprefix("hf_") not in guarded.tokens.read_text(), "the file has only its hash"
    remaining = guarded.tokens.read_text().partition("\n[late]")[0]
    guarded.tokens.with_suffix(".new").write_text(remaining)
    os.replace(guarded.tokens.with_suffix(".new"), guarded.tokens)
    eventually(lambda: guarded.cli(late, "status").code == 1, "the node has forgotten it")
    assert guarded.cli("read-only", "status").code == 0


secret = Service("secret")


@secret.handler
async def tell(ctx: Context) -> str:
    return "only to nodes"


@pytest.mark.discards_work
async def test_endpoints_and_nodes_verify_each_others_certificates(guarded: Guarded, real: RealNode) -> None:
    files = guarded.files
    certificate = Certificate(files.certificate, files.key, nodes_ca=files.ca)
    async with Endpoint([secret], certificate=certificate).running("127.0.0.1:0") as port:
        for address in (f"grpcs://localhost:{port}", f"grpcs://127.0.0.1:{port}"):
            result = await asyncio.to_thread(guarded.cli, "operator", "deployments", "register", address, "--force")
            assert result.code == 0, result
            async with Client(guarded.node.address, credentials=guarded.credentials("ingress")) as client:
                assert await client.call_by_name("secret", "tell") == "only to nodes"
        for address in (f"grpcs://localhost:{port}", f"localhost:{port}"):
            refused = await asyncio.to_thread(real.cli, "deployments", "register", address)
            assert (refused.code, "can't be reached" in refused.err) == (1, True), "this node has no certificate"


@pytest.mark.discards_work
async def test_a_handler_that_asks_for_the_authorization_header_gets_no_token(guarded: Guarded) -> None:
    curious = Service("curious", metadata={"holdfast.headers": "authorization"})

    @curious.handler
    async def peek(ctx: Context) -> list[str]:
        return list(ctx.headers)

    async with (
        Endpoint([curious]).running("127.0.0.1:0") as port,
        Client(guarded.node.address, credentials=guarded.credentials("ingress")) as client,
    ):
        registered = await asyncio.to_thread(guarded.cli, "operator", "deployments", "register", f"127.0.0.1:{port}")
        assert registered.code == 0, registered
        over_http = await guarded.http(guarded.node.http, "POST", "/curious/peek", "ingress")
        assert "content-type" in over_http.json
        assert "authorization" not in [*over_http.json, *await client.call(peek)]


def test_the_token_file_holds_no_token(guarded: Guarded) -> None:
    stored = guarded.tokens.read_text()
    assert [role for role, token in guarded.by_role.items() if token[-20:] in stored or role not in stored] == []


def test_grpc_does_not_log_a_failed_handshake(guarded: Guarded) -> None:
    """Its lines would break the format of the log, which programs parse."""
    guarded.node.environment = {}
    for _ in range(2):
        assert guarded.node.cli("status").code == 4
    assert "Handshake failed" not in guarded.node.process.log.read_text()


def test_an_app_that_verifies_nodes_needs_its_own_certificate() -> None:
    with pytest.raises(ValueError, match="HOLDFAST_CERTIFICATE"):
        Certificate.from_environment({"HOLDFAST_NODES_CA": "nodes-ca.crt"})


def test_a_certificate_provides_credentials_for_a_users_grpc_server(guarded: Guarded) -> None:
    files = guarded.files
    server = grpc.server(ThreadPoolExecutor(1))
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    port = server.add_secure_port("127.0.0.1:0", Certificate(files.certificate, files.key, files.ca).credentials())
    server.start()

    def check(*key_and_certificate: str) -> int:
        credentials = grpc.ssl_channel_credentials(
            *(Path(path).read_bytes() for path in (files.ca, *key_and_certificate))
        )
        with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
            return health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=30).status

    try:
        assert check(files.key, files.certificate) == health_pb2.HealthCheckResponse.SERVING
        with pytest.raises(grpc.RpcError):
            check()
    finally:
        server.stop(None).wait()
