"""Nodes that keep public logs together, each a process of its own on one machine, which can be killed and restarted."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import grpc

from examples.demo.cluster import Cluster, Machine
from examples.demo.processes import READY_SECONDS_MAX
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogStub

ASK_SECONDS = 1.0


class LogCluster(Cluster):
    """``logs``: how many public logs."""

    def __init__(
        self, directory: Path, machines: Sequence[Machine] = (Machine(),) * 3, *, logs: int = 1,
        settings: Sequence[str] = (),
    ) -> None:  # fmt: skip
        super().__init__(directory, machines, settings=["node.role=log", f"log.public_logs={logs}", *settings])

    @property
    def addresses(self) -> list[str]:
        """For clients."""
        return self.grpc

    def start(self, seconds: float = READY_SECONDS_MAX) -> None:
        for node in self.nodes:
            node.start()
        self.wait_for_leader(seconds=seconds)

    def wait_for_leader(self, log: int = 0, seconds: float = READY_SECONDS_MAX) -> int:
        """The number of the node that leads, once it answers as one."""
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
                    continue  # it is not there, or sees no leader
            if found.leader == self.names[number]:
                return number
        return None
