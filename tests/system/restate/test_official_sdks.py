"""Handlers written with Restate's official SDKs run unchanged on a node.

Every operation of their contexts gives the right result in each HTTP mode and protocol version, with or without
suspension at every wait, and when the node is killed or the leader changes.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import ROOT, Process, free_ports, wait_until_healthy
from holdfast_partition_processor.endpoints.http.request_identity import make_key, public_key
from holdfast_proto import admin_pb2, admin_pb2_grpc
from holdfast_proto.endpoint_pb2 import Options
from tests.durations import short_and_long
from tests.shared_nodes import shared
from tests.system.restate.sdks import HERE, MODES, node_sdk, python_sdk
from tests.system.restate.testbed import (
    AWS,
    SECONDS_MAX,
    Ingress,
    asking,
    node,
    register,
    runs,
    serving,
)
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.discards_work]

SINCE_6 = ("More/stepIsTerminal", "More/seesMetadata")
"""The cases that need version 6 of the protocol. Before it, the SDKs refuse metadata on failures."""


@pytest.fixture(scope="module")
def ingress(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ingress]:
    """The ingress of a node that is shared by tests that don't disturb it. The latest deployment gets new calls."""
    with node(tmp_path_factory.mktemp("node")) as (_, ingress):
        yield shared(ingress, f"127.0.0.1:{ingress.port + 1}")


@pytest.mark.parametrize("mode", [mode for mode in MODES if not mode.endswith("Lambda")])
@pytest.mark.sampled(2)
def test_every_context_operation_gives_the_expected_result(mode: str, ingress: Ingress, tmp_path: Path) -> None:
    with serving(mode, tmp_path) as (_, port):
        register(ingress.port, mode, port)
        ingress.check(mode)


@pytest.mark.parametrize("mode", ["TypeScript, both ways", "Python, both ways"])
def test_a_handler_may_be_suspended_at_every_wait(mode: str, ingress: Ingress, tmp_path: Path) -> None:
    with serving(mode, tmp_path) as (_, port):
        register(ingress.port, mode, port)
        with grpc.insecure_channel(f"127.0.0.1:{ingress.port + 1}") as channel:
            admin = admin_pb2_grpc.AdminStub(channel)
            for service in ("Calls", "Counter", "Lazy", "Signup"):
                at_once = Options(inactivity_timeout_ms=0)
                admin.ConfigureService(admin_pb2.ConfigureServiceRequest(service=service, set=at_once), timeout=10)
            try:
                ingress.check(mode)
            finally:
                for service in ("Calls", "Counter", "Lazy", "Signup"):
                    reset = admin_pb2.ConfigureServiceRequest(service=service, reset=["inactivity_timeout_ms"])
                    admin.ConfigureService(reset, timeout=10)


@pytest.mark.parametrize("version", [5, pytest.param(6, marks=pytest.mark.long)])
@pytest.mark.long
def test_older_protocol_versions_give_the_same_results(version: int, tmp_path: Path) -> None:
    mode = "TypeScript, both ways"
    with node(tmp_path, f"invoker.protocol_max={version}") as (_, made), serving(mode, tmp_path) as (_, port):
        register(made.port, mode, port)
        made.check(mode, SINCE_6 if version < 6 else ())
        statement = (
            "select distinct pinned_service_protocol_version as v from sys_invocation where status = 'completed'"
        )
        spoken = Ingress(made.port + 2).ask("query", {"query": statement}, accept="application/json")
        assert spoken["rows"] == [{"v": version}]


def test_an_endpoint_that_is_rediscovered_is_reached_as_before(ingress: Ingress, tmp_path: Path) -> None:
    mode = "TypeScript, HTTP/1.1"
    with serving(mode, tmp_path) as (_, port), asking(ingress.port) as admin:
        register(ingress.port, mode, port)
        again = admin_pb2.RegisterDeploymentRequest(address=f"http://127.0.0.1:{port}", force=True)
        assert admin.RegisterDeployment(again, timeout=15).deployment.http.http_1
        assert ingress.ask("Calls/echo", 1) == 1


@pytest.mark.parametrize("mode", ["Python, both ways", "Python, request-response"])
def test_an_invalid_command_fails_alone_and_repeats_no_step(mode: str, ingress: Ingress, tmp_path: Path) -> None:
    key = f"m{next(runs)}"

    def rows(condition: str) -> list[dict[str, str]]:
        columns = "id, unconsumed, target_service_key as key"
        query = f"select {columns} from sys_invocation where target_service_key like '{key}-%' and {condition}"
        found: list[dict[str, str]] = Ingress(ingress.port + 2).ask(
            "query", {"query": query}, accept="application/json"
        )["rows"]
        return found

    with serving(mode, tmp_path) as (_, port), asking(ingress.port) as admin, ThreadPoolExecutor(1) as threads:
        register(ingress.port, mode, port)
        assert ingress.ask(f"Mistakes/{key}-answer/make", "answer") == [1, None]
        assert ingress.ask(f"Mistakes/{key}-cancel/make", "cancel") == [1, None]
        assert ingress.ask(f"Mistakes/{key}-attach/make", "attach") == [1, "400"]
        writing = threads.submit(ingress.ask, f"Mistakes/{key}-write/make", "write")
        eventually(lambda: rows("status = 'paused'"), "the write pauses its invocation")
        admin.ResumeInvocation(admin_pb2.ResumeInvocationRequest(id=rows("status = 'paused'")[0]["id"]), timeout=10)
        assert writing.result() == [1, None]
        listed = {row["key"].removeprefix(f"{key}-"): row["unconsumed"] for row in rows("unconsumed is not null")}
        assert listed == {"answer": "answer", "cancel": "signal", "write": "write"}
        entries = {"query": "select entry_json from sys_journal where entry_type like '%Attach%'"}
        assert Ingress(ingress.port + 2).ask("query", entries, accept="application/json")["rows"]


def test_a_workflow_is_called_signalled_and_queried(ingress: Ingress, tmp_path: Path) -> None:
    for mode in ("TypeScript, both ways", "Python, both ways"):
        with serving(mode, tmp_path) as (_, port):
            register(ingress.port, mode, port)
            key = f"w{next(runs)}"
            assert ingress.ask(f"Signup/{key}/run/send", "Ada")["status"] == "Accepted"
            assert ingress.ask(f"Signup/{key}/peek") is None
            assert ingress.ask(f"Signup/{key}/answer", "yes") == "yes"
            assert ingress.ask(f"Signup/{key}/done") == ["Ada said yes", "Ada"]
            assert ingress.ask(f"restate/workflow/Signup/{key}/attach", method="GET") == "yes"
            assert ingress.ask(f"Signup/{key}/answer", "no") == 409


def test_awakeables_are_completed_from_outside(ingress: Ingress, tmp_path: Path) -> None:
    mode = "TypeScript, both ways"
    with serving(mode, tmp_path) as (_, port), ThreadPoolExecutor(1) as threads:
        register(ingress.port, mode, port)
        key = f"a{next(runs)}"
        waiting = threads.submit(ingress.ask, "Calls/awakeable", key)
        deadline = time.monotonic() + SECONDS_MAX
        while (name := ingress.ask(f"Counter/{key}/noted")) is None:
            assert time.monotonic() < deadline
        ingress.ask(f"restate/awakeables/{name}/resolve", {"from": "outside"})
        assert waiting.result() == {"from": "outside"}


def test_a_call_to_the_callers_own_key_waits_until_it_is_cancelled(ingress: Ingress, tmp_path: Path) -> None:
    mode = "TypeScript, both ways"
    with serving(mode, tmp_path) as (_, port):
        register(ingress.port, mode, port)
        key = f"own{next(runs)}"
        sent = ingress.ask(f"Counter/{key}/callOwnKey/send", 1)["invocationId"]
        with grpc.insecure_channel(f"127.0.0.1:{ingress.port + 1}") as channel:
            admin = admin_pb2_grpc.AdminStub(channel)
            deadline = time.monotonic() + SECONDS_MAX
            while len(found := admin.ListInvocations(admin_pb2.ListInvocationsRequest(key=key)).invocations) < 2:
                assert time.monotonic() < deadline
            assert {each.status for each in found} == {admin_pb2.RUNNING, admin_pb2.PENDING}
            admin.CancelInvocation(admin_pb2.InvocationRequest(id=sent), timeout=10)
        assert ingress.ask(f"restate/invocation/{sent}/attach", method="GET") in (404, 409)
        assert ingress.ask(f"Counter/{key}/add", 1) == 1


def test_lambda_functions_work_as_endpoints(tmp_path: Path) -> None:
    """The SDK's adapter runs behind a mock of AWS, which checks the caller's identity and the size of requests."""
    mode = "TypeScript, Lambda"
    with serving(mode, tmp_path) as (_, port):
        aws = AWS | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}
        with node(tmp_path, environment=aws) as (_, made), asking(made.port) as admin:

            def add(arn: str, **http: str) -> admin_pb2.RegisterDeploymentResponse:
                address = f"arn:aws:lambda:eu-central-1:123456789012:function:{arn}"
                request = admin_pb2.RegisterDeploymentRequest(address=address, http=admin_pb2.HttpEndpoint(**http))
                return admin.RegisterDeployment(request, timeout=15, wait_for_ready=True)

            refused = {"shop": "no version", "missing:1": "ResourceNotFound", "restricted:1": "not for AKIAnode"}
            for arn, words in refused.items():
                with pytest.raises(grpc.RpcError, match=words):
                    add(arn)
            add("restricted:1", assume_role="arn:aws:iam::123456789012:role/invoker")
            made.check(mode)
            assert made.ask("Calls/large", 9_000_000) == 9_000_000, "compressed, it fits into what Lambda takes"


def test_signed_requests_are_accepted_and_others_refused(tmp_path: Path) -> None:
    key = tmp_path / "identity.pem"
    key.write_bytes(make_key())
    public = public_key(key.read_bytes(), str(key))
    mode = "TypeScript, both ways"
    with serving(mode, tmp_path, IDENTITY_KEY=public) as (_, port):
        with node(tmp_path, f"security.identity_key={key}") as (_, signing):
            register(signing.port, mode, port)
            assert signing.ask("Calls/echo", "me") == "me"
            assert signing.ask("Counter/%C3%BC%20%2F/add", 1) == 1
        other = tmp_path / "other"
        other.mkdir()
        with node(other) as (_, silent), grpc.insecure_channel(f"127.0.0.1:{silent.port + 1}") as channel:
            request = admin_pb2.RegisterDeploymentRequest(address=f"http://127.0.0.1:{port}")
            with pytest.raises(grpc.RpcError, match="401"):
                admin_pb2_grpc.AdminStub(channel).RegisterDeployment(request, timeout=15)


class Program:
    """A random program and its expected result. Each object in it is called once, so calls cannot deadlock."""

    def __init__(self, rng: Random, name: str) -> None:
        self._dice = rng
        self._name = name
        self._objects = itertools.count()

    def draw(self, depth: int = 0) -> tuple[list[Any], Any]:
        commands, results, count = [], [], 0
        for _ in range(self._dice.randrange(1, 5)):
            name = self._dice.choice(
                ["step", "sleep", "add", "promise", "fail"] + ["call", "all", "each"] * (depth < 3)
            )
            number = self._dice.randrange(30)
            if name in ("call", "all", "each"):
                parts = [self.draw(depth + 1) for _ in range(1 if name == "call" else self._dice.randrange(1, 4))]
                called = [[f"{self._name}-{next(self._objects)}", program] for program, _ in parts]
                given = [result for _, result in parts]
                failed = [each for each in given if isinstance(each, str)]
                commands.append([name, *called])
                results.append(given[0] if name == "call" else failed[0] if name == "all" and failed else given)
            elif name == "fail" and self._dice.random() < 0.5:
                commands.append([name, 444])
                return commands, "444 failed"
            elif name != "fail":
                count += number * (name == "add")
                commands.append([name, number])
                results.append({"step": 2 * number, "sleep": "slept", "add": count, "promise": number}[name])
        return commands, results


@pytest.mark.parametrize("mode", ["TypeScript, both ways", "TypeScript, request-response", "Python, both ways"])
@short_and_long("count", 40, 80)
@pytest.mark.sampled(3)
def test_random_programs_give_the_expected_results_while_their_endpoint_is_killed(
    mode: str, count: int, seed: int, ingress: Ingress, tmp_path: Path
) -> None:
    rng = Random(seed)
    drawn = [Program(rng, f"p{next(runs)}").draw() for _ in range(count)]
    with serving(mode, tmp_path) as (app, port), ThreadPoolExecutor(count) as threads:
        register(ingress.port, mode, port)
        paths = [f"Programs/top{next(runs)}/run" for _ in drawn]
        answers = [threads.submit(ingress.ask, path, program) for path, (program, _) in zip(paths, drawn, strict=True)]
        for _ in range(2):
            time.sleep(rng.uniform(0.05, 0.5))
            app.kill()
            app.start()
        for answer, (program, right) in zip(answers, drawn, strict=True):
            wanted = 444 if isinstance(right, str) else right
            assert answer.result() == wanted, f"{program}"


@pytest.mark.long
def test_waiting_invocations_continue_after_node_and_endpoint_are_killed(tmp_path: Path) -> None:
    mode = "TypeScript, both ways"
    with node(tmp_path) as (process, made), serving(mode, tmp_path) as (app, port):
        register(made.port, mode, port)
        calls = [(f"Calls/{name}", body, right) for name, body, right in (
            ("sleep", 1_500, "awake"), ("all", None, ["a", "b", "c"]), ("steps", 300, [n * n for n in range(300)]),
        )]  # fmt: skip
        sent = [(made.ask(f"{path}/send", body, idempotency_key=path), right) for path, body, right in calls]
        process.kill()
        app.kill()
        process.start()
        app.start()
        wait_until_healthy(process, made.port)
        for answer, right in sent:
            assert made.ask(f"restate/invocation/{answer['invocationId']}/attach", method="GET") == right


@pytest.mark.long
def test_handlers_continue_under_another_leader(tmp_path: Path) -> None:
    mode = "TypeScript, both ways"
    cluster = Cluster(tmp_path)
    with serving(mode, tmp_path) as (_, port):
        cluster.start()
        try:
            register(cluster.ports[0], mode, port)
            first = Ingress(cluster.ports[0])
            with ThreadPoolExecutor(8) as threads:
                keys = [f"k{number}" for number in range(8)]
                waiting = [threads.submit(first.ask, f"Counter/{key}/slowAdd", 1, idempotency_key=key) for key in keys]
                waiting += [threads.submit(first.ask, "Calls/steps", 200, idempotency_key=key) for key in keys]
                cluster.nodes[1].kill()  # it leads some of the partitions
                cluster.nodes[1].start()
                assert [each.result() for each in waiting[:8]] == [1] * 8
                assert [each.result() for each in waiting[8:]] == [[n * n for n in range(200)]] * 8
        finally:
            cluster.close()
            print(cluster.logs())


CLIENT = """
import asyncio, json, sys
from datetime import timedelta
import httpx
from restate.client import Client, HttpError
from services import add, echo, fail, give_answer, peek, run, value

async def main(address, key):
    async with httpx.AsyncClient(base_url=address, timeout=20) as connection:
        client = Client(connection)
        yield await client.service_call(echo, "x")
        yield [await client.object_call(add, key, 2, idempotency_key=key) for _ in range(2)]
        sent = await client.object_send(add, key, 3, send_delay=timedelta(milliseconds=20))
        (await connection.get(f"/restate/invocation/{sent.invocation_id}/attach")).raise_for_status()
        yield await client.object_call(value, key, None)
        await client.workflow_send(run, key, "Ada")
        yield await client.workflow_call(peek, key, None)
        await client.workflow_call(give_answer, key, "yes")
        yield (await connection.get(f"/restate/workflow/Signup/{key}/attach")).json()
        yield (await connection.get(f"/restate/workflow/Signup/{key}/status")).json()
        yield await client.scope("s").service_call(echo, "scoped")
        for call in (client.workflow_call(run, key, "Bob"), client.service_call(fail, {"code": 418, "message": "tea"})):
            try:
                yield await call
            except HttpError as error:
                yield error.status_code

async def collect():
    print(json.dumps([each async for each in main(*sys.argv[1:])]))

asyncio.run(collect())
"""


def test_restates_python_client_can_call_handlers(ingress: Ingress, tmp_path: Path) -> None:
    mode = "Python, both ways"
    with serving(mode, tmp_path) as (_, port):
        register(ingress.port, mode, port)
        command = [sys.executable, "-c", CLIENT, f"http://127.0.0.1:{ingress.port}/", f"run{next(runs)}"]
        environment = {**os.environ, "PYTHONPATH": f"{python_sdk()}:{HERE}"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == ["x", [2, 2], 5, None, "yes", {"stage": "completed"}, "scoped", 409, 418]


APP = re.search(r"```ts\n(.*?)```", (ROOT / "docs/integrations/typescript.md").read_text(), re.DOTALL)[1]  # type: ignore[index]


def test_dev_runs_a_nodejs_app_and_restarts_it_when_it_changes(tmp_path: Path) -> None:
    home, port = tmp_path / "app", free_ports(5)
    (home / "src").mkdir(parents=True)
    (home / "package.json").write_text('{"type": "module"}')
    (home / "node_modules").symlink_to(node_sdk() / "node_modules")
    source = home / "src" / "app.ts"
    source.write_text(APP)
    command = [str(Path(sys.executable).with_name("holdfast")), "dev", "src/app.ts", "--port-base", str(port)]
    dev = Process("dev", command, tmp_path / "dev.log", {"PORT": str(port + 4)}, home)
    dev.start()
    try:
        made = Ingress(port)
        wait_until_healthy(dev, port, services=1)
        assert made.ask("Greeter/greet", "Ada") == "Hello Ada"
        source.write_text(APP.replace("Hello", "Bye").replace("seconds: 5", "seconds: 0"))
        eventually(lambda: made.ask("Greeter/greet", "Ada") == "Bye Ada", "the change counts", SECONDS_MAX)
    finally:
        dev.stop()
        print(dev.log.read_text(errors="replace"))
