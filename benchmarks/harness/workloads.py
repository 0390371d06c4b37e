"""The workloads of the end-to-end benchmarks. The peers' apps import them too, without Holdfast's dependencies."""

from __future__ import annotations

import itertools
import json
import os
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace

from benchmarks.harness.loads import post

COUNTER_KEYS = 1_000
RUN_ID = "#" * 16
"""In a key or a body, this is replaced by an id that is new for each run."""
SKU = "$" * 5
"""In the body of a run with a RUN_ID, this is replaced by one of the SKUS keys."""
SKUS = 100


@dataclass(frozen=True)
class Workload:
    service: str
    handler: str
    body: bytes
    keys: int = 0
    idempotent: bool = False
    """Whether each call has its own idempotency key (HTTP only)."""
    connecting: bool = False
    """Whether each call opens a new connection."""
    key: str | None = None
    """The key of all calls, unless there are several ``keys``."""
    in_flight: int = 256
    """The number of concurrent runs that `peers.py` uses by default."""

    def new_run(self, skus: int = SKUS) -> Workload:
        """Return the workload with a new id in the place of RUN_ID, and a random SKU."""
        if self.key != RUN_ID:
            return self
        run_id = f"{random.getrandbits(64):016x}"
        body = self.body.replace(RUN_ID.encode(), run_id.encode())
        return replace(self, key=run_id, body=body.replace(SKU.encode(), b"%05d" % random.randrange(skus)))


def _json(**fields: object) -> bytes:
    return json.dumps(fields).encode()


WORKLOADS = {
    "greet": Workload("bench", "greet", b'"Ada"'),
    "counter": Workload("counter", "add", b"1", COUNTER_KEYS),
    "steps3": Workload("bench", "steps3", b'"Ada"'),
    "call": Workload("bench", "call", b'"Ada"'),
}
OVER_HTTP = {
    "send": Workload("bench", "greet/send", b'"Ada"'),
    "idempotent": Workload("bench", "greet", b'"Ada"', idempotent=True),
    "connecting": Workload("bench", "greet", b'"Ada"', connecting=True),
}
"""Workloads for HTTP only. A send is acknowledged as soon as it is durable, and its handler runs afterwards."""
_ITEMS = [{"name": os.urandom(30).hex(), "count": 1, "cents": 1_999} for _ in range(9)]
_TASK = _json(text=os.urandom(500).hex())
PROGRAMS = {
    "checkout": Workload("checkout", "run", _json(id=RUN_ID, sku=SKU, items=_ITEMS), key=RUN_ID),
    "job": Workload("bench", "job", _TASK, in_flight=64),
    "agent": Workload("bench", "agent", _TASK, in_flight=128),
    "agentflow": Workload("agentflow", "run", _TASK, key=RUN_ID, in_flight=128),
    "fanout": Workload("bench", "fanout", b"100", in_flight=8),
    "approval": Workload("approval", "run", _json(id=RUN_ID), key=RUN_ID, in_flight=512),
    "hot": Workload("inventory", "reserve", b"1", key="hot", in_flight=64),
    "large": Workload("bench", "large", _json(text=os.urandom(500_000).hex()), in_flight=8),
}
"""Realistic programs, over HTTP. `peers.py` describes them."""
Mix = tuple[Workload, ...]
MIXED: dict[str, Mix] = {"varied": (*[WORKLOADS["greet"]] * 8, WORKLOADS["steps3"], WORKLOADS["counter"])}
"""Mixed workloads. Each call is drawn from the mix, with a random key or a name of 1 to 200 letters."""
ALL: dict[str, Workload | Mix] = {**PROGRAMS, **WORKLOADS, **OVER_HTTP, **MIXED}


def calls_of(workload: Workload | Mix) -> list[tuple[Workload, str | None, bytes]]:
    """Return the distinct calls of a workload, each with its key and body."""
    if isinstance(workload, Workload):
        keys: list[str | None] = [f"key-{number}" for number in range(workload.keys)]
        return [(workload, key, workload.body) for key in keys or [workload.key]]
    rng = random.Random(1)
    return [
        (kind, f"key-{rng.randrange(kind.keys)}", kind.body)
        if kind.keys
        else (kind, None, b'"%b"' % (b"a" * rng.randint(1, 200)))
        for kind in rng.choices(workload, k=10_000)
    ]


def http_requests(workload: Workload | Mix) -> Iterator[bytes]:
    prepared = [
        post("/" + "/".join(filter(None, (kind.service, key, kind.handler))), body)
        for kind, key, body in calls_of(workload)
    ]
    if isinstance(workload, Workload) and workload.idempotent:
        line, _, rest = prepared[0].partition(b"\r\n")
        first = random.getrandbits(100)
        return (b"%b\r\nidempotency-key: %x\r\n%b" % (line, number, rest) for number in itertools.count(first))
    if isinstance(workload, Workload) and workload.key == RUN_ID:
        models = [prepared[0].replace(SKU.encode(), b"%05d" % sku) for sku in range(SKUS)]
        run_id = RUN_ID.encode()
        return (random.choice(models).replace(run_id, b"%016x" % random.getrandbits(64)) for _ in itertools.count())
    return itertools.cycle(prepared)
