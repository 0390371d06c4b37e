"""Events on three nodes: over HTTP and gRPC, and while the leaders change."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Machine, serving
from holdfast import SyncClient
from tests.system.features.events_app import booked, collect, pack, packed, paid
from tests.waiting import eventually

SECONDS_MAX = 120.0
KEYS, COUNT = ("a/1", "b", "c", "d"), 12


@pytest.mark.slow(15)
@pytest.mark.long
def test_each_event_arrives_once_although_a_node_is_killed(tmp_path: Path) -> None:
    with (
        serving("tests.system.features.events_app", tmp_path, [Machine()] * 3) as (cluster, _),
        SyncClient(cluster.grpc[1], timeout=SECONDS_MAX) as client,
        ThreadPoolExecutor(len(KEYS)) as threads,
    ):
        readers = [client.options(idempotency_key=key).send(collect, key, COUNT) for key in KEYS]
        http = Client(cluster.http[1:], time.monotonic() + SECONDS_MAX, SECONDS_MAX)
        bad = [("order.paid", 0), ("order.paid/%20a", 0), ("order.paid/a?retention=0s", 0), ("order.paid/a", None)]
        assert [http.request("POST", f"/holdfast/events/{path}", body).status for path, body in bad] == [400] * 4
        unheard = http.request("POST", "/holdfast/events/order.payed/a%2F1?retention=1h", 0)
        assert (unheard.status, unheard.json()) == (
            202,
            {"handlers": {}, "waiters": 0, "previouslyAccepted": False, "failed": {}},
        )
        first = http.request("POST", "/holdfast/events/order.paid/a%2F1", 0, idempotency_key="zero").json()
        for key in KEYS:  # The topic and the workflow are mostly in different partitions.
            assert [client.call(pack, key), client.call(pack, key)] == [True, False]
        # A receipt is wrong if it has to be sent during a stall of the workflow's partition.
        assert sum(client.publish(packed[key]).received for key in KEYS * 3) < 3

        def booked_now(key: str) -> list[int]:
            return client.call(booked[key], idempotency_key=uuid4().hex)

        def publish(key: str) -> list[int]:
            assert client.publish(paid[key], 0, idempotency_key="zero").previously_accepted == (key == KEYS[0])
            for number in range(1, COUNT):
                if (key, number) == (KEYS[0], 3):
                    cluster.nodes[0].kill()
                last = client.publish(paid[key], number)
            assert list(last.handlers) == ["ledger/book"]
            return eventually(lambda: (found := booked_now(key))[-1:] == [COUNT - 1] and found, "all are booked")

        assert list(first["handlers"]) == ["ledger/book"]
        expected = [list(range(COUNT))] * len(KEYS)
        assert list(threads.map(publish, KEYS)) == expected
        assert [reader.result() for reader in readers] == expected
