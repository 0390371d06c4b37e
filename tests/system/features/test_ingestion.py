"""Each record of a producer starts exactly one invocation, although nodes are killed and the producer resends."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path

import grpc
import pytest

from benchmarks.harness.cluster import serving
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import IngressStub
from tests.system.three_nodes.test_leader_changes import call
from tests.waiting import eventually

RECORDS = 6_000
KEYS = 10
BATCH = 20
RESENT_RECORDS = 50
SECONDS_MAX = 60.0


class Producer:
    """Sends records in a thread. When it loses its node, it connects to the next one and resends some records that were
    already acknowledged.
    """

    def __init__(self, addresses: list[str]) -> None:
        self.acknowledged = -1
        self.connections = 0
        self._addresses = addresses
        self._deadline = time.monotonic() + 4 * SECONDS_MAX
        self._allowed = 0
        self._allowance_changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def node(self) -> int:
        """The index of the node that the producer is connected to."""
        return (self.connections - 1) % len(self._addresses)

    def has_acknowledged(self, count: int) -> bool:
        return self.acknowledged >= count

    def allow(self, count: int) -> None:
        """Let the producer send this many records in total. Without a limit it could finish before the first kill."""
        with self._allowance_changed:
            self._allowed = count
            self._allowance_changed.notify_all()

    def join(self) -> None:
        self._thread.join(SECONDS_MAX)
        assert not self._thread.is_alive(), f"{self.acknowledged} of {RECORDS} are acknowledged"

    def _run(self) -> None:
        for number in count():
            if self.acknowledged == RECORDS - 1 or time.monotonic() > self._deadline:
                return
            self.connections += 1
            with grpc.insecure_channel(self._addresses[number % len(self._addresses)]) as channel:
                try:
                    for answer in IngressStub(channel).Ingest(
                        self._records(max(0, self.acknowledged - RESENT_RECORDS))
                    ):
                        self.acknowledged = max(self.acknowledged, answer.offset)
                except grpc.RpcError as error:
                    print(f"after {self.acknowledged}: {error}")

    def _records(self, first: int) -> Iterator[pb.IngestBatch]:
        for start in range(first, RECORDS, BATCH):
            with self._allowance_changed:
                self._allowance_changed.wait_for(lambda start=start: start < self._allowed)
            records = [
                pb.IngestRecord(
                    offset=offset,
                    target=pb.Target(service="counter", handler="add", key=f"key-{offset % KEYS}"),
                    body=b"1",
                )
                for offset in range(start, min(start + BATCH, RECORDS))
            ]
            yield pb.IngestBatch(producer="orders", records=records)


@pytest.mark.slow(20)
@pytest.mark.long
def test_each_record_counts_once_while_nodes_are_killed(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _):
        producer = Producer(cluster.grpc)
        for share in (1, 2, 3):
            producer.allow((share + 1) * RECORDS // 5)
            eventually(partial(producer.has_acknowledged, share * RECORDS // 5), "some more records", SECONDS_MAX)
            victim = producer.node if share == 1 else cluster.leader_of_most()
            cluster.nodes[victim].kill()
            cluster.nodes[victim].start()
            cluster.wait_until_ready([victim])
        producer.allow(RECORDS)
        producer.join()
        counted = [call(cluster.http[0], f"/counter/key-{key}/add", 0) for key in range(KEYS)]
        assert counted == [(200, RECORDS // KEYS)] * KEYS
        assert producer.connections > 1, "the producer never lost its node, so nothing was tested"
