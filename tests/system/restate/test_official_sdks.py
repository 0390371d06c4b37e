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
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import ROOT, Process, free_ports, node_process, wait_until_healthy
from holdfast_partition_processor.endpoints.http.request_identity import make_key, public_key
from holdfast_proto import admin_pb2, admin_pb2_grpc
from holdfast_proto.endpoint_pb2 import Options
from tests.durations import short_and_long
from tests.shared_nodes import shared
from tests.system.restate.sdks import HERE, MODES, endpoint, node_sdk, python_sdk
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.discards_work]

SECONDS_MAX = 60
TYPESCRIPT_ONLY = "TypeScript"
QUESTIONS: list[tuple[str, Any, Any, str]] = [
    ("Calls/echo", {"a": [1, None, "ü"]}, {"a": [1, None, "ü"]}, ""),
    ("Calls/fail", {"code": 418, "message": "tea"}, 418, ""),
    ("Calls/steps", 5, [0, 1, 4, 9, 16], ""),
    ("Calls/parallelSteps", 5, [0, 1, 2, 3, 4], ""),
    ("Calls/stepFails", None, "terminal: again", ""),
    ("Calls/stepRetries", None, 3, TYPESCRIPT_ONLY),
    ("Calls/handlerRetries", "K", 3, ""),
    ("Calls/call", "x", "x", ""),
    ("Calls/callObject", {"key": "K", "by": 2}, 2, ""),
    ("Calls/callFails", "m", "418: m", ""),
    ("Calls/callWithHeaders", "h", "h", ""),
    ("Calls/callTwice", "K2", [1, 1], ""),
    ("Calls/sendAndAttach", "K3", "K3", ""),
    ("Calls/sendLater", "K4", [5, 5], TYPESCRIPT_ONLY),
    ("Calls/cancelCallee", None, "409: Cancelled", ""),
    ("Calls/sleep", 50, "awake", ""),
    ("Calls/completeOwn", "v", ["v", "refused"], ""),
    ("Calls/signalOther", "sent", "sent", ""),
    ("Calls/timeout", None, "timed out", TYPESCRIPT_ONLY),
    ("Calls/all", None, ["a", "b", "c"], ""),
    ("Calls/allFails", None, "broken", TYPESCRIPT_ONLY),
    ("Calls/race", None, "fast", ""),
    ("Calls/any", None, "good", TYPESCRIPT_ONLY),
    ("Calls/allSettled", None, ["good", "!broken"], TYPESCRIPT_ONLY),
    ("Calls/nested", None, ["a", "b"], TYPESCRIPT_ONLY),
    ("Calls/same", None, True, ""),
    ("Calls/large", 3_000_000, 3_000_000, ""),
    ("Counter/K5/fill", ["b", "a", "cc"], ["a", "b", "cc"], ""),
    ("Counter/K5/clearAll", None, [None, []], ""),
    ("Counter/K5/slowAdd", 3, 3, ""),
    ("Lazy/K/add", 1, [1, ["value"]], ""),
    ("More/unnamedSteps", None, [1, None, ""], TYPESCRIPT_ONLY),
    ("More/binaryStep", None, [0, 255, 10], TYPESCRIPT_ONLY),
    ("More/stepIsTerminal", None, [402, "no money", {"account": "7"}], ""),
    ("More/seesMetadata", None, [409, "with metadata", {"a": "1", "b ü": "2"}], ""),
    ("More/dates", None, True, TYPESCRIPT_ONLY),
    ("More/sends", "K6", [True, 1], ""),
    ("More/workflows", "K7", [None, ["Ada said yes", "Ada"]], ""),
    ("More/runsTwice", "K8", "409 the workflow method was already invoked", ""),
    ("More/refusedPromise", None, "410 closed", ""),
    ("More/emptyPromise", None, None, TYPESCRIPT_ONLY),
    ("More/mapped", None, [2, 418, "slept"], TYPESCRIPT_ONLY),
    ("More/inTime", None, "in time", TYPESCRIPT_ONLY),
    ("More/many", 20, 190, ""),
    ("More/byName", "K9", 4, TYPESCRIPT_ONLY),
    ("More/rawBytes", None, ["More/about", "[1]", None, None, None, None], TYPESCRIPT_ONLY),
    ("Store/K/edit", None, ["K", 2, None, ["a", "b", "never there"]], ""),
    ("Store/K/failsAfterSet", None, 500, ""),
    ("Store/K/see", None, ["K", 3, None, ["a"]], ""),
]
"""Each case's path, input and expected response, which is restate-server's.

K stands for a key that no other test uses. The cases of one object run in order.
"""
SINCE_6 = ("More/stepIsTerminal", "More/seesMetadata")
"""The cases that need version 6 of the protocol. Before it, the SDKs refuse metadata on failures."""

runs = itertools.count(1)


class Ingress:
    def __init__(self, port: int) -> None:
        self.port = port

    def ask(self, path: str, body: Any = None, method: str = "POST", **headers: str) -> Any:
        """Send a request, and return the decoded response, or the status if it is an error."""
        data = None if body is None else json.dumps(body).encode()
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        if data is not None:
            given["content-type"] = "application/json"
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}/{path}", data, given, method=method)
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX) as answer:
                text = answer.read()
                return json.loads(text) if text else None
        except urllib.error.HTTPError as error:
            return error.code

    def raw(self, path: str, text: str) -> bytes | int:
        """Send a request, and return the raw response, or the status if it is an error."""
        url = f"http://127.0.0.1:{self.port}/{path}"
        request = urllib.request.Request(url, text.encode(), {"content-type": "application/json"}, method="POST")
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX) as answer:
                found: bytes = answer.read()
                return found
        except urllib.error.HTTPError as error:
            return error.code

    def check(self, mode: str, without: Sequence[str] = ()) -> None:
        """Run all cases concurrently, except that those of one object run in order."""
        mine = f"run{next(runs)}-"
        language = mode.partition(",")[0]
        asked = [each for each in QUESTIONS if each[3] in ("", language) and each[0] not in without]

        def of(name: str) -> list[tuple[str, Any, Any]]:
            def own(value: Any) -> Any:
                return json.loads(json.dumps(value).replace('"K', f'"{mine}K'))

            found = [(path.replace("/K", f"/{mine}K"), own(body), own(right)) for path, body, right, _ in asked]
            return [each for each in found if each[0].startswith(name)]

        def in_order(cases: list[tuple[str, Any, Any]]) -> list[str]:
            answers = [(path, self.ask(path, body), right) for path, body, right in cases]
            return [f"{path}: {given} instead of {right}" for path, given, right in answers if given != right]

        groups = [[each] for each in of("Calls") + of("More")] + [of("Counter"), of("Lazy"), of("Store")]
        with ThreadPoolExecutor(len(groups)) as threads:
            wrong = [line for lines in threads.map(in_order, groups) for line in lines]
        assert not wrong, f"{mode}: {wrong}"


def register(port: int, mode: str, target: int, **more: Any) -> admin_pb2.Deployment:
    http = admin_pb2.HttpEndpoint(http_1=mode.endswith("HTTP/1.1"))
    address = f"http://127.0.0.1:{target}"
    request = admin_pb2.RegisterDeploymentRequest(address=address, http=http, **more)
    deadline = time.monotonic() + SECONDS_MAX
    with grpc.insecure_channel(f"127.0.0.1:{port + 1}") as channel:
        while True:
            try:
                return admin_pb2_grpc.AdminStub(channel).RegisterDeployment(request, timeout=15).deployment
            except grpc.RpcError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)


@contextmanager
def asking(port: int) -> Iterator[admin_pb2_grpc.AdminStub]:
    with grpc.insecure_channel(f"127.0.0.1:{port + 1}") as channel:
        yield admin_pb2_grpc.AdminStub(channel)


@contextmanager
def serving(mode: str, directory: Path, **environment: str) -> Iterator[tuple[Process, int]]:
    port = free_ports(1)
    process = endpoint(mode, directory, port, **environment)
    process.start()
    try:
        yield process, port
    finally:
        process.kill()
        print(process.log.read_text(errors="replace")[-4_000:])


@contextmanager
def node(
    directory: Path, *settings: str, environment: dict[str, str] | None = None
) -> Iterator[tuple[Process, Ingress]]:
    port = free_ports(4)
    process = node_process(directory, port, *(part for each in settings for part in ("--set", each)))
    process.environment = environment or {}
    process.start()
    try:
        wait_until_healthy(process, port)
        yield process, Ingress(port)
    finally:
        process.kill()
        print(process.log.read_text(errors="replace")[-4_000:])


AWS = {
    "AWS_ACCESS_KEY_ID": "AKIAnode", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null", "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
}  # fmt: skip
"""The tests also set AWS_ENDPOINT_URL, so no request leaves this machine."""


@pytest.fixture(scope="module")
def ingress(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ingress]:
    """The ingress of a node that is shared by tests that don't disturb it. The latest deployment gets new calls."""
    with node(tmp_path_factory.mktemp("node")) as (_, ingress):
        yield shared(ingress, f"127.0.0.1:{ingress.port + 1}")


@pytest.mark.parametrize("mode", [mode for mode in MODES if not mode.endswith("Lambda")])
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


@pytest.mark.parametrize("version", [5, 6])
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
