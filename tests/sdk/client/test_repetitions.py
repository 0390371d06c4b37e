"""A call or send whose response is lost is repeated, and runs once. It is never repeated where it could run twice."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from holdfast import Client, IngressError, TerminalError, Unavailable
from holdfast._client import submission
from holdfast_cluster.core.ingress.identity import identity_of
from holdfast_partition_processor.model.command import HandlerType, Target
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import IngressStub
from holdfast_proto.names.identifiers import decode_invocation_id
from holdfast_proto.names.namespaces import qualify
from tests.sdk.client.ledger_app import book, job, limited, place
from tests.sdk.client.relay import Relay, Route, relaying
from tests.shared_nodes import shared
from tests.system.harness.site import Site, create

APP = "tests.sdk.client.ledger_app"
Start = Callable[..., Awaitable[Any]]


@pytest.fixture(scope="module")
def ledger(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("ledger") / "ledger"
    path.touch()
    return path


@contextmanager
def serving(directory: Path, ledger: Path) -> Iterator[Site]:
    with create(directory) as site:
        site.start_node()
        site.start_endpoint(APP, LEDGER=str(ledger))
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, ledger: Path) -> Iterator[Site]:
    with serving(tmp_path_factory.mktemp("site"), ledger) as site:
        yield shared(site, site.address)


@pytest.fixture
async def relay(address: str) -> AsyncIterator[Relay]:
    async with relaying(address) as relay:
        yield relay


@pytest.fixture
async def client(relay: Relay) -> AsyncIterator[Client]:
    async with Client(relay.address, timeout=30) as client:
        yield client


@pytest.fixture(params=["call", "send"])
def start(request: pytest.FixtureRequest, client: Client) -> Start:
    """Start an invocation in one of the two ways, and return its result."""

    async def send(handler: Any, *args: Any, **options: Any) -> Any:
        handle = await client.send(handler, *args, **options)
        assert not handle.previously_accepted
        return await handle.result()

    return client.call if request.param == "call" else send


@pytest.fixture
def a_minute_passes(monkeypatch: pytest.MonkeyPatch) -> Callable[[], Awaitable[None]]:
    """Advance only the wall clock, as when the client's machine is suspended."""

    async def advance() -> None:
        clock = SimpleNamespace(time=lambda: time.time() + 61, monotonic=time.monotonic)
        monkeypatch.setattr(submission, "time", clock)

    return advance


def entries(ledger: Path) -> list[str]:
    return ledger.read_text().split()


def runs(ledger: Path, name: str) -> int:
    return entries(ledger).count(name)


async def finished() -> None:
    """Give a sent invocation time to end, so that its repetition must find a retained result."""
    await asyncio.sleep(0.2)


@pytest.mark.parametrize("arrives", [True, False], ids=["response lost", "request lost"])
@pytest.mark.parametrize("kind", ["service", "object", "workflow", "key without retention"])
async def test_a_lost_attempt_is_repeated_and_runs_once(
    kind: str, arrives: bool, start: Start, relay: Relay, ledger: Path, unique: str
) -> None:
    handler = {"object": book[unique], "workflow": place[unique]}.get(kind, job)
    options = {"idempotency_key": unique} if kind == "key without retention" else {}
    relay.routes += [Route(relay.default if arrives else None, True, finished)] * 2
    assert await start(handler, unique, **options) == unique
    assert runs(ledger, unique) == 1


async def test_a_repeated_rerun_starts_no_third_run(
    start: Start, client: Client, relay: Relay, ledger: Path, unique: str
) -> None:
    with pytest.raises(TerminalError):
        await client.call(place[unique], unique, True)
    relay.routes.append(Route(relay.default, True, finished))
    with pytest.raises(TerminalError):
        await start(place[unique], unique, True, rerun_failed=True)
    assert runs(ledger, unique) == 2


@pytest.mark.discards_work
async def test_a_repeated_send_reports_the_first_start_time(client: Client, relay: Relay, unique: str) -> None:
    lost_at_ms = []

    async def note_time() -> None:
        lost_at_ms.append(time.time() * 1000)

    relay.routes.append(Route(relay.default, True, note_time))
    handle = await client.options(delay=3_600).send(job, unique)
    assert 0 < handle.execution_time_ms - 3_600_000 <= lost_at_ms[0]


async def test_a_late_repetition_gets_the_result(
    start: Start, relay: Relay, ledger: Path, unique: str, a_minute_passes: Any
) -> None:
    relay.routes.append(Route(relay.default, True, a_minute_passes))
    assert await start(job, unique) == unique
    assert runs(ledger, unique) == 1


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_late_repetition_starts_nothing(
    has_key: bool, start: Start, relay: Relay, ledger: Path, unique: str, a_minute_passes: Any
) -> None:
    relay.routes.append(Route(None, meanwhile=a_minute_passes))
    with pytest.raises(Unavailable, match="may have been started"):
        await start(job, unique, **({"idempotency_key": unique} if has_key else {}))
    assert runs(ledger, unique) == 0


async def test_a_late_repetition_does_not_take_anothers_run_for_its_own(
    start: Start, client: Client, relay: Relay, unique: str, a_minute_passes: Any
) -> None:
    await client.call(place[unique], "first")
    relay.routes.append(Route(None, meanwhile=a_minute_passes))
    with pytest.raises(Unavailable):
        await start(place[unique], "second")


async def test_a_second_run_is_refused_although_the_first_refusal_was_lost(
    client: Client, relay: Relay, unique: str
) -> None:
    await client.call(place[unique], "first")
    relay.routes.append(Route(relay.default, True))
    with pytest.raises(IngressError) as error:
        await client.call(place[unique], "second")
    assert error.value.code == 409


async def test_calls_under_a_tight_limit_share_a_partition_and_keep_their_order(address: str, ledger: Path) -> None:
    names = [f"in-order-{number}" for number in range(20)]
    ids = []
    for name in names[:3]:
        async with Client(address) as client:
            ids.append(decode_invocation_id((await client.send(limited, name)).id))
    async with Client(address) as client:
        await asyncio.gather(*(client.call(limited, name) for name in names[3:]))
    assert len({each[:8] for each in ids}) == 1
    assert [name for name in entries(ledger) if name in names] == names


async def test_a_call_does_not_overtake_one_that_waits_for_the_connection(address: str, ledger: Path) -> None:
    async def second() -> None:
        time.sleep(0.5)  # noqa: ASYNC251 - gRPC's thread connects while the first call can't notice it
        await client.call(limited, "turn-2")

    async with Client(address) as client:
        await asyncio.gather(client.call(limited, "turn-1"), second())
    assert [name for name in entries(ledger) if name.startswith("turn-")] == ["turn-1", "turn-2"]


@pytest.mark.slow
async def test_a_release_that_changes_the_limits_does_not_move_a_repetition(
    tmp_path: Path, client: Client, relay: Relay, ledger: Path, unique: str
) -> None:
    with serving(tmp_path, ledger) as site:
        relay.default = f"127.0.0.1:{site.port + 1}"

        async def release() -> None:
            await asyncio.to_thread(site.start_endpoint, APP, LEDGER=str(ledger), UNLIMITED="1")

        relay.routes += [Route(relay.default), Route(relay.default, True, release)]  # The first is redirected.
        assert await client.options(timeout=120).call(limited, unique) == unique
    assert (runs(ledger, unique), len(relay.routes)) == (1, 0)


def test_an_identity_is_bound_to_its_namespace_and_target() -> None:
    given, kind = pb.CallIdentity(token=bytes(16), partition_key=bytes(8)), HandlerType.EXCLUSIVE
    names = [("a", "h", "k"), (qualify("other", "a"), "h", "k"), ("b", "h", "k"), ("a", "i", "k"), ("a", "h", "l")]
    targets = [Target(service=service, handler=handler, key=key, type=kind) for service, handler, key in names]
    assert len({identity_of(given, target).unique for target in targets * 2}) == len(targets)


@pytest.mark.parametrize(
    ("service", "token", "partition_key"),
    [("", b"short", bytes(8)), ("", bytes(16), b""), ("jobs", bytes(16), bytes(8))],
)
def test_a_malformed_identity_is_refused(address: str, service: str, token: bytes, partition_key: bytes) -> None:
    identity = pb.CallIdentity(service="jobs", token=token, partition_key=partition_key)
    request = pb.InvokeRequest(target=pb.Target(service=service, handler="chatty"), body=b"0", identity=identity)
    with grpc.insecure_channel(address) as channel, pytest.raises(grpc.RpcError, match="an identity"):
        IngressStub(channel).Invoke(request)
