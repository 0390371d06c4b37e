"""What is measured of whole invocations, whatever system runs them: the workloads, one row of the table, and how."""

from __future__ import annotations

import asyncio
import itertools
import random
import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks._accounting import cpu_seconds, resident_mib
from benchmarks._load import ConnectingLoad, GrpcLoad, HttpLoad, LoadFailed, Samples
from examples.demo.cluster import Machine, serving
from holdfast_proto import ingress_pb2

COUNTER_KEYS = 1_000


@dataclass(frozen=True)
class Workload:
    service: str
    handler: str
    body: bytes
    keys: int = 0
    bodies: int = 0
    """So many different ones, by number."""
    idempotent: bool = False
    """Each has an idempotency key of its own; over HTTP."""
    connecting: bool = False
    """Each has a connection of its own."""


WORKLOADS = {
    "greet": Workload("bench", "greet", b'"Ada"'),
    "counter": Workload("counter", "add", b"1", COUNTER_KEYS),
    "steps3": Workload("bench", "steps3", b'"Ada"'),
    "call": Workload("bench", "call", b'"Ada"'),
}
OVER_HTTP = {
    "send": Workload("bench", "greet/send", b'"Ada"'),
    "large": Workload("bench", "greet", b'"%b"' % (b"a" * 1_000_000)),
    "idempotent": Workload("bench", "greet", b'"Ada"', idempotent=True),
    "connecting": Workload("bench", "greet", b'"Ada"', connecting=True),
}
"""Over HTTP. The answer to a send says only that it is durable, and the handler runs meanwhile."""
Mix = tuple[Workload, ...]
MIXED: dict[str, Mix] = {"varied": (*[WORKLOADS["greet"]] * 8, WORKLOADS["steps3"], WORKLOADS["counter"])}
"""Each call is drawn from these, with any of its keys, or with a name of 1 to 200 letters."""
LIMITED = {
    "limited": Workload("bench", "limited", b'"Ada"'),
    "named": Workload("bench", "named", b'{"tenant": "%d"}', bodies=1_000),
    "scoped": Workload("restate/scope/acme/call/bench", "greet", b'"Ada"'),
}
"""Under a limit that has room; the last one over HTTP, as clients of Restate do it."""


@dataclass(frozen=True)
class Row:
    """CPU is that of all nodes together, in microseconds per call; memory that of the largest node."""

    workload: str
    transport: str
    nodes: int
    in_flight: int
    calls_per_s: float
    p50_ms: float
    p95_ms: float
    p99_ms: float
    node_cpu_us: float
    app_cpu_us: float
    node_rss_mib: float


@dataclass(frozen=True)
class Running:
    """A system under load: each node's port for HTTP, and for gRPC the next."""

    ports: Sequence[int]
    node_pids: Sequence[int]
    app_pid: int


@contextmanager
def holdfast(directory: Path, nodes: int) -> Iterator[Running]:
    """Logs are in ``directory``."""
    with serving("benchmarks._app", directory, [Machine()] * nodes) as (cluster, app):
        yield Running(cluster.ports, [node.pid for node in cluster.nodes], app.pid)


def calls_of(workload: Workload | Mix) -> list[tuple[Workload, str | None, bytes]]:
    """Each with its key and body."""
    if isinstance(workload, Workload):
        keys: list[str | None] = [f"key-{number}" for number in range(workload.keys)]
        bodies = [workload.body % number for number in range(workload.bodies)] or [workload.body]
        return [(workload, key, body) for key in keys or [None] for body in bodies]
    rng = random.Random(1)
    return [
        (kind, f"key-{rng.randrange(kind.keys)}", kind.body)
        if kind.keys
        else (kind, None, b'"%b"' % (b"a" * rng.randint(1, 200)))
        for kind in rng.choices(workload, k=10_000)
    ]


def http_requests(workload: Workload | Mix) -> Iterator[bytes]:
    head = "POST /{} HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n"
    prepared = [
        head.format("/".join(filter(None, (kind.service, key, kind.handler))), len(body)).encode() + body
        for kind, key, body in calls_of(workload)
    ]
    if isinstance(workload, Workload) and workload.idempotent:
        line, _, rest = prepared[0].partition(b"\r\n")
        first = random.getrandbits(100)
        return (b"%b\r\nidempotency-key: %x\r\n%b" % (line, number, rest) for number in itertools.count(first))
    return itertools.cycle(prepared)


def grpc_requests(workload: Workload | Mix) -> Iterator[bytes]:
    """Encoded InvokeRequests without their correlation id, which the generator adds."""
    prepared = []
    for kind, key, body in calls_of(workload):
        target = ingress_pb2.Target(service=kind.service, handler=kind.handler, key=key)
        prepared.append(ingress_pb2.InvokeRequest(target=target, body=body).SerializeToString())
    return itertools.cycle(prepared)


def generators(
    running: Running, transport: str, workload: Workload | Mix, in_flight: int, samples: Samples
) -> list[HttpLoad | GrpcLoad]:
    """One for each node, the calls in flight shared out among them."""
    shares = [len(range(number, in_flight, len(running.ports))) for number in range(len(running.ports))]
    if transport == "http":
        requests = http_requests(workload)
        load = ConnectingLoad if isinstance(workload, Workload) and workload.connecting else HttpLoad
        return [load(port, requests, n, samples) for port, n in zip(running.ports, shares, strict=True) if n]
    requests = grpc_requests(workload)
    return [GrpcLoad(port + 1, requests, n, samples) for port, n in zip(running.ports, shares, strict=True) if n]


SECONDS_MAX = 30.0
"""For the two answers that a figure needs, on a machine that has other things to do."""


async def measure(
    running: Running, name: str, transport: str, in_flight: int, *, warm_up: float, seconds: float
) -> Row:
    samples = Samples()
    loads = generators(running, transport, (WORKLOADS | OVER_HTTP | LIMITED | MIXED)[name], in_flight, samples)
    loop = asyncio.get_running_loop()
    for load in loads:
        await load.start()
    await asyncio.sleep(warm_up)
    node_before, app_before = sum(map(cpu_seconds, running.node_pids)), cpu_seconds(running.app_pid)
    began = loop.time()
    samples.recording = True
    await asyncio.sleep(seconds)
    while len(samples.seconds) < 2 and not samples.failure and loop.time() < began + SECONDS_MAX:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    samples.recording = False
    took = loop.time() - began
    node_used = sum(map(cpu_seconds, running.node_pids)) - node_before
    app_used = cpu_seconds(running.app_pid) - app_before
    samples.stopping = True
    for load in loads:
        await load.finish()
    if samples.failure:
        raise LoadFailed(f"{name} over {transport} with {in_flight} in flight: {samples.failure}")
    calls = len(samples.seconds)
    if calls < 2:
        raise LoadFailed(f"{name} over {transport}: {calls} answers in {took:.1f} s")
    cuts = statistics.quantiles(samples.seconds, n=100)
    return Row(
        workload=name,
        transport=transport,
        nodes=len(running.ports),
        in_flight=in_flight,
        calls_per_s=round(calls / took, 1),
        p50_ms=round(cuts[49] * 1e3, 3),
        p95_ms=round(cuts[94] * 1e3, 3),
        p99_ms=round(cuts[98] * 1e3, 3),
        node_cpu_us=round(node_used / calls * 1e6, 1),
        app_cpu_us=round(app_used / calls * 1e6, 1),
        node_rss_mib=round(max(map(resident_mib, running.node_pids)), 1),
    )
