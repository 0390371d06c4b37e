"""`holdfast log` when nodes come and go under it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import grpc
import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from holdfast_cluster.public_log.errors import refusal_of
from holdfast_log.public.errors import LogNotLed
from holdfast_log.types import LogError
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogServicer, add_LogServicer_to_server


class Follower(LogServicer):
    """It leads after the second question; before that it names a node that has gone."""

    def __init__(self, gone: str) -> None:
        self.gone = gone
        self.asked = 0
        self.room = 3

    def Append(self, request: pb.AppendRequest, context: grpc.ServicerContext) -> pb.AppendResponse:
        self.asked += 1
        if self.asked <= 2:
            self._refuse(context, LogNotLed(0, "node-2"))
        if request.first_sequence >= self.room:
            context.abort(grpc.StatusCode.INTERNAL, "no more")
        place = pb.Appended(first_sequence=request.first_sequence, count=len(request.records), first_offset=0)
        return pb.AppendResponse(appended=[place])

    def FindTail(self, request: pb.FindTailRequest, context: grpc.ServicerContext) -> pb.FindTailResponse:
        return pb.FindTailResponse(tail_offset=7)

    def Tail(self, request: pb.TailRequest, context: grpc.ServicerContext) -> Iterator[pb.ReadResponse]:
        """One record, then it stops."""
        yield pb.ReadResponse(first_offset=request.from_offset, records=[b"record"])
        context.abort(grpc.StatusCode.UNAVAILABLE, "the node is stopping")

    def _refuse(self, context: grpc.ServicerContext, error: LogError) -> NoReturn:
        refusal = refusal_of(error, lambda _: self.gone)
        context.set_trailing_metadata(refusal.metadata())
        context.abort(refusal.status, refusal.message)
        raise AssertionError("abort raises")


@pytest.fixture
def follower() -> Iterator[str]:
    """Its address."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # and nobody listens
        server = grpc.server(ThreadPoolExecutor(2))
        gone = f"127.0.0.1:{unused.getsockname()[1]}"
        add_LogServicer_to_server(Follower(gone), server)  # type: ignore[abstract]
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None)


def test_the_named_node_is_asked_again_when_the_leader_is_gone(follower: str) -> None:
    told = CliRunner().invoke(cli, ["log", "append", "a", "--address", follower])
    assert (told.exit_code, told.stdout) == (0, "appended 1 at offset 0\n"), told.stderr


def test_who_appends_lines_is_told_how_to_go_on(follower: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_cluster.cli.data.log.BATCH_RECORDS", 1)
    told = CliRunner().invoke(cli, ["log", "append", "--address", follower], input="a\nb\nc\nd\n")
    assert told.exit_code == 1
    assert "appended before: 3; the same command with --producer " in told.stderr
    assert "--sequence 3 and only the rest appends none twice" in told.stderr


def test_a_tail_goes_on_where_it_was_when_its_node_is_back(follower: str) -> None:
    told = CliRunner().invoke(cli, ["log", "tail", "--count", "3", "--offsets", "--address", follower])
    assert told.stdout.splitlines() == ["7\trecord", "8\trecord", "9\trecord"], told.stderr
