"""A cluster of log-only nodes, each a local process that can be killed and restarted."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import grpc

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import READY_SECONDS_MAX
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogStub

ASK_SECONDS = 1.0


class LogCluster(Cluster):
    """A cluster that serves ``logs`` public logs."""

    def __init__(
        self, directory: Path, machines: Sequence[Machine] = (Machine(),) * 3, *, logs: int = 1,
        settings: Sequence[str] = (),
    ) -> None:  # fmt: skip
        super().__init__(directory, machines, settings=["node.role=log", f"log.public_logs={logs}", *settings])

    @property
    def addresses(self) -> list[str]:
        """The addresses to which log clients connect."""
        return self.grpc

    def start(self, seconds: float = READY_SECONDS_MAX) -> None:
        for node in self.nodes:
            node.start()
        self.wait_for_leader(seconds=seconds)

    def wait_for_leader(self, log: int = 0, seconds: float = READY_SECONDS_MAX) -> int:
        """Wait until a node reports itself as the log's leader, and return its number."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for node in self.nodes:
                node.check_alive()
            found = self.leader(log)
            if found is not None:
                return found
            time.sleep(0.05)
        raise RuntimeError(f"no node leads log {log}, see {self.directory}/*.log")

    def leader(self, log: int = 0) -> int | None:
        for number, address in enumerate(self.addresses):
            with grpc.insecure_channel(address) as channel:
                try:
                    found = LogStub(channel).FindTail(pb.FindTailRequest(log=log), timeout=ASK_SECONDS)
                except grpc.RpcError:
                    continue  # The node is down, or knows no leader.
            if found.leader == self.names[number]:
                return number
        return None
