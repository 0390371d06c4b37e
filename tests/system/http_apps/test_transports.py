"""Runs the programming model against a real node, with the app under each ASGI server and behind a mock of Lambda.

All requests are signed. A failing random program prints its seed; repeat it with ``HOLDFAST_SEED``.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from benchmarks.harness.processes import Process, free_ports
from holdfast import Client, IngressError, TerminalError
from holdfast_partition_processor.endpoints.http.request_identity import make_key, public_key
from holdfast_proto import admin_pb2
from tests.cluster.cli.test_exit_codes import SCRIPT
from tests.durations import short_and_long
from tests.programs.interpreter import layers
from tests.programs.model import ProgramGenerator, World
from tests.programs.operators import read_all
from tests.shared_nodes import shared
from tests.system.http_apps import services
from tests.system.model.test_programs_on_three_nodes import KEYS, stored_counts
from tests.system.restate.testbed import AWS, asking, node, serving
from tests.waiting import eventually, until

pytestmark = pytest.mark.slow

SECONDS_MAX = 100.0
PROGRAMS_SHORT = 6
"""The short run has a fixed seed, and so a fixed cost. The long run searches with a new seed."""
MODULE = services.__name__
ARN = "arn:aws:lambda:eu-central-1:123456789012:function"
COMMANDS = {
    "uvicorn": f"uvicorn {MODULE}:app --no-access-log --host 127.0.0.1 --port {{port}}",
    "hypercorn": f"hypercorn {MODULE}:app --workers 0 --bind 127.0.0.1:{{port}}",
    "gunicorn": f"gunicorn {MODULE}:app --preload -w 2 -k uvicorn_worker.UvicornWorker --bind 127.0.0.1:{{port}}",
    "lambda": MODULE,
}


@dataclass
class Deployed:
    transport: str
    node_port: int
    app_port: int

    def register(self, mount: str) -> admin_pb2.RegisterDeploymentResponse:
        request = admin_pb2.RegisterDeploymentRequest(
            address=f"{ARN}:{mount}:1" if self.transport == "lambda" else f"http://127.0.0.1:{self.app_port}/{mount}",
            http=admin_pb2.HttpEndpoint(http_1=self.transport in ("uvicorn", "gunicorn")),
        )

        def once() -> admin_pb2.RegisterDeploymentResponse | None:
            try:
                return admin.RegisterDeployment(request, timeout=SECONDS_MAX)
            except grpc.RpcError as error:
                print(error.details())
                return None

        with asking(self.node_port) as admin:
            return eventually(once, "the app is registered")


SERVERS = ["hypercorn", *(pytest.param(each, marks=pytest.mark.long) for each in ("uvicorn", "gunicorn"))]
on_servers = pytest.mark.parametrize("deployed", SERVERS, indirect=True, scope="module")


@pytest.fixture(scope="module", params=[*SERVERS, "lambda"])
def deployed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployed]:
    transport, directory, port = request.param, tmp_path_factory.mktemp("http"), free_ports(1)
    key = directory / "identity.pem"
    key.write_bytes(make_key())
    with ExitStack() as stack:
        aws = {}
        if transport == "lambda":
            _, mock_port = stack.enter_context(serving("TypeScript, Lambda", directory, FUNCTION_PORT=str(port)))
            aws = AWS | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{mock_port}"}
        _, ingress = stack.enter_context(node(directory, f"security.identity_key={key}", environment=aws))
        environment = {
            "HOLDFAST_IDENTITY_KEYS": public_key(key.read_bytes(), str(key)),
            "ADMIN": f"127.0.0.1:{ingress.port + 1}",
            "SECOND": "0.02",
            "FUNCTION_PORT": str(port),
            "XDG_RUNTIME_DIR": str(directory),  # for gunicorn's control socket
        }
        command = [sys.executable, "-m", *COMMANDS[transport].format(port=port).split()]
        app = Process("app", command, directory / "app.log", environment)
        app.start()
        stack.callback(lambda: print(app.log.read_text(errors="replace")[-4_000:]))
        stack.callback(app.stop if transport == "gunicorn" else app.kill)  # Only gunicorn can stop its workers.
        found = Deployed(transport, ingress.port, port)
        assert found.register("main").deployment.http.bidirectional == (transport == "hypercorn")
        yield shared(found, f"127.0.0.1:{ingress.port + 1}")


@pytest.fixture
async def client(deployed: Deployed) -> AsyncIterator[Client]:
    async with Client(f"127.0.0.1:{deployed.node_port + 1}", timeout=SECONDS_MAX) as connected:
        yield connected


@short_and_long("count", PROGRAMS_SHORT, 100)
@pytest.mark.discards_work
async def test_random_programs_match_the_model(client: Client, count: int, seed: int) -> None:
    rng, before = Random(seed), await stored_counts(client)
    generator, world = ProgramGenerator(rng, KEYS), World()
    programs = [(rng.random() < 0.3, generator.key(), generator.program()) for _ in range(count)]
    expected = [world.outcome(0, key, program) for _, key, program in programs]

    async def run(lazily: bool, key: str, program: Any) -> Any:
        try:
            return await client.call(layers[0].program(lazily, key), program)
        except TerminalError as error:
            return f"{error.code} {error}"

    assert await asyncio.gather(*(run(*each) for each in programs)) == expected
    async with asyncio.timeout(SECONDS_MAX):  # One-way calls may still be running.
        while await stored_counts(client) != before + world.counts:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def test_steps_under_a_limit_run_one_at_a_time_beside_a_retried_step(
    deployed: Deployed, client: Client, tmp_path: Path
) -> None:
    plain = await client.send(services.limited_in_thread, str(tmp_path))
    results = await asyncio.gather(*(client.call(services.limited, str(tmp_path)) for _ in range(3)))
    assert results == [[1, 2, 3, "retried"]] * 3
    assert await plain.result() == 7
    with asking(deployed.node_port) as admin:
        found = admin.GetInvocation(admin_pb2.GetInvocationRequest(id=plain.id), timeout=SECONDS_MAX).invocation
    assert dict(found.attributes) == {"kind": "plain"}


@on_servers
async def test_threads_that_have_timed_out_keep_their_permit(client: Client, tmp_path: Path) -> None:
    ledger = tmp_path / "ledger"
    await asyncio.gather(*(client.call(services.times_out, str(ledger)) for _ in range(3)))
    await client.call(services.lingers_under_limit, str(ledger))
    lines = ledger.read_text().split()
    assert lines == ["begins", "ends"] * (len(lines) // 2)


@on_servers
@pytest.mark.parametrize(
    "handler", ["lingers_under_limit", "lingers_in_limited_handler", "lingers_before_its_response"]
)
async def test_the_thread_of_a_killed_invocation_keeps_its_permit(client: Client, tmp_path: Path, handler: str) -> None:
    ledger = tmp_path / "ledger"
    killed = await client.send(getattr(services, handler), str(ledger))
    await until(ledger.exists)
    with suppress(IngressError):  # On a busy machine, it may have completed.
        await killed.kill()
    await client.call(getattr(services, handler), str(ledger))
    assert ledger.read_text().split() == ["begins", "ends"] * 2


async def test_the_items_of_a_list_reach_the_app_and_its_replays(client: Client) -> None:
    assert await client.call(services.laps["lists"], 700) == [*range(700), 699]


async def test_steps_run_at_most_once_under_weights_beside_one_with_progress(client: Client, tmp_path: Path) -> None:
    assert await client.call(services.careful, str(tmp_path)) == ["a", "b", "c", "d", 3]
    assert [(tmp_path / name).read_text() for name in "abcd"] == ["x"] * 4


async def test_a_saga_runs_each_step_and_each_undo_once(client: Client, tmp_path: Path) -> None:
    with pytest.raises(TerminalError, match="declined"):
        await client.call(services.undone, str(tmp_path))
    assert (tmp_path / "notes").read_text() == "abbbbbBA"


async def test_a_step_that_was_killed_does_not_run_again_in_a_restart(
    deployed: Deployed, client: Client, tmp_path: Path
) -> None:
    handle = await client.send(services.waits_once, str(tmp_path))
    await until((tmp_path / "started").exists)
    with asking(deployed.node_port) as admin:
        admin.KillInvocation(admin_pb2.InvocationRequest(id=handle.id), timeout=SECONDS_MAX)
        (tmp_path / "released").touch()
        request = admin_pb2.RestartInvocationRequest(id=handle.id, keep_through=1)
        restarted = admin_pb2.GetInvocationRequest(
            id=admin.RestartInvocation(request, timeout=SECONDS_MAX).invocation_id
        )
        await until(lambda: admin.GetInvocation(restarted, timeout=SECONDS_MAX).invocation.completed_at_ms)
        assert admin.GetInvocation(restarted, timeout=SECONDS_MAX).journal[-1].detail == '"unknown"'
    assert (tmp_path / "started").read_text() == "x"


async def test_a_step_gives_up_after_its_own_number_of_attempts(client: Client) -> None:
    with pytest.raises(TerminalError, match="failed 3 times"):
        await client.call(services.gives_up)


async def test_schedules_in_code_run(client: Client) -> None:
    async with asyncio.timeout(SECONDS_MAX):
        while not await client.call(services.has_ticked["main"]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_resources_stay_open_between_requests(deployed: Deployed, client: Client) -> None:
    opened = {await client.call(services.resource) for _ in range(4)}
    assert len(opened) <= (2 if deployed.transport == "gunicorn" else 1)


async def test_output_larger_than_windows_and_lambda_responses_arrives(deployed: Deployed, client: Client) -> None:
    handle = await client.send(services.chatty, 11)
    assert len(await read_all(handle.stream())) == 11
    with asking(deployed.node_port) as admin:
        detail = admin.GetInvocation(admin_pb2.GetInvocationRequest(id=handle.id, logs=True), timeout=SECONDS_MAX)
    assert "emitting 11 items" in [line.text for line in detail.logs]
    if deployed.transport == "lambda":
        with pytest.raises(TerminalError) as raised:
            await client.call(services.large, 5_000_000)
        assert raised.value.code == 413
    else:
        assert await client.call(services.large, 5_000_000) == 5_000_000


@pytest.mark.discards_work
async def test_codec_and_interceptor_apply_and_registering_again_changes_nothing(deployed: Deployed) -> None:
    first = await asyncio.to_thread(deployed.register, "coded")
    again = await asyncio.to_thread(deployed.register, "coded")
    assert again.deployment == first.deployment
    async with Client(f"127.0.0.1:{deployed.node_port + 1}", timeout=SECONDS_MAX, codec=services.Salted()) as client:
        assert await client.call(services.shout, "quiet") == "QUIET!"


async def test_a_timer_fires_while_a_step_is_queued_for_a_permit(
    deployed: Deployed, client: Client, tmp_path: Path
) -> None:
    command = [SCRIPT, "limits", "set", "closed", "--at-once", "0", "--address", f"127.0.0.1:{deployed.node_port + 1}"]
    await asyncio.to_thread(subprocess.run, command, check=True, timeout=SECONDS_MAX)
    assert await client.call(services.impatient, str(tmp_path)) == "gave up"


async def test_a_kill_ends_the_invocation_and_its_request(deployed: Deployed, client: Client, tmp_path: Path) -> None:
    handle = await client.send(services.hangs, str(tmp_path))
    await until((tmp_path / "started").exists)
    with asking(deployed.node_port) as admin:
        admin.KillInvocation(admin_pb2.InvocationRequest(id=handle.id), timeout=SECONDS_MAX)
    with pytest.raises(TerminalError):
        await handle.result()
    if deployed.transport != "lambda":  # A function can't be stopped.
        await until((tmp_path / "stopped").exists)


@pytest.mark.discards_work
async def test_a_large_object_is_sent_in_part_and_read_whole_in_few_requests(deployed: Deployed, client: Client):
    await client.call(services.fill["large"], 2_600)
    found = [await client.call(services.look_up["large"], str(number)) for number in range(5)]
    assert [value for value, _ in found] == list(range(5))
    assert found[-1][1] > 5 or deployed.transport == "gunicorn", "it has started again with the value"
    total, starts = await client.call(services.add_up["large"])
    assert total == sum(range(2_600))
    assert starts <= 2
