"""`holdfast log` during leader changes and node restarts."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import grpc
import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.public_log.errors import refusal_of
from holdfast_log.public.errors import LogNotLed
from holdfast_log.types import LogError
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogServicer, add_LogServicer_to_server


class Follower(LogServicer):
    """A node that redirects the first two appends to a dead node, and then becomes the leader."""

    def __init__(self, dead_address: str) -> None:
        self.dead_address = dead_address
        self.appends = 0
        self.capacity = 3

    def Append(self, request: pb.AppendRequest, context: grpc.ServicerContext) -> pb.AppendResponse:
        self.appends += 1
        if self.appends <= 2:
            self._refuse(context, LogNotLed(0, "node-2"))
        if request.first_sequence >= self.capacity:
            context.abort(grpc.StatusCode.INTERNAL, "no more")
        span = pb.Appended(first_sequence=request.first_sequence, count=len(request.records), first_offset=0)
        return pb.AppendResponse(appended=[span])

    def FindTail(self, request: pb.FindTailRequest, context: grpc.ServicerContext) -> pb.FindTailResponse:
        return pb.FindTailResponse(tail_offset=7)

    def Tail(self, request: pb.TailRequest, context: grpc.ServicerContext) -> Iterator[pb.ReadResponse]:
        """Send one record, then fail as a stopping node does."""
        yield pb.ReadResponse(first_offset=request.from_offset, records=[b"record"])
        context.abort(grpc.StatusCode.UNAVAILABLE, "the node is stopping")

    def _refuse(self, context: grpc.ServicerContext, error: LogError) -> NoReturn:
        refusal = refusal_of(error, lambda _: self.dead_address)
        context.set_trailing_metadata(refusal.metadata())
        context.abort(refusal.status, refusal.message)
        raise AssertionError("abort raises")


@pytest.fixture
def follower() -> Iterator[str]:
    """Serve a `Follower` and return its address."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # The port is reserved, but refuses connections.
        server = grpc.server(ThreadPoolExecutor(2))
        dead_address = f"127.0.0.1:{unused.getsockname()[1]}"
        add_LogServicer_to_server(Follower(dead_address), server)  # type: ignore[abstract]
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None)


def test_the_configured_node_is_retried_when_the_leader_is_down(follower: str) -> None:
    result = CliRunner().invoke(cli, ["log", "append", "a", "--address", follower])
    assert (result.exit_code, result.stdout) == (0, "appended 1 at offset 0\n"), result.stderr


def test_a_failed_append_explains_how_to_resume(follower: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_cluster.cli.data.log.BATCH_RECORDS", 1)
    result = CliRunner().invoke(cli, ["log", "append", "--address", follower], input="a\nb\nc\nd\n")
    assert result.exit_code == 1
    assert "appended so far: 3;" in result.stderr
    assert re.search(r"--producer \S+ --sequence 3\b", result.stderr)


def test_tail_resumes_at_its_offset_after_a_reconnect(follower: str) -> None:
    result = CliRunner().invoke(cli, ["log", "tail", "--count", "3", "--offsets", "--address", follower])
    assert result.stdout.splitlines() == ["7\trecord", "8\trecord", "9\trecord"], result.stderr
