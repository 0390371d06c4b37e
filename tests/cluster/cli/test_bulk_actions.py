"""Bulk operations against mock nodes: a slow one, and one that lacks a partition."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from click.testing import CliRunner

from holdfast_cluster.admin import leader_requests
from holdfast_cluster.cli.invocations.bulk_actions import BATCH_SIZE
from holdfast_cluster.cli.main import cli
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from holdfast_proto.features.refusals import REASON_METADATA, Reason

IDS = [f"inv_{number}" for number in range(2 * BATCH_SIZE + 20)]


class SlowNode(admin_pb2_grpc.AdminServicer):
    """A node that needs as long as the longest wait for a leaderless partition."""

    def SteerInvocations(self, request, context):
        assert context.time_remaining() > leader_requests.SECONDS_MAX + 1
        return pb.SteerInvocationsResponse(invocations=[pb.SteeredInvocation(outcome=1) for _ in request.ids])


class WithoutOnePartition(admin_pb2_grpc.AdminServicer):
    """Answers queries without the rows of partition 1, and fails any request that would change something."""

    def CreateJob(self, request, context):
        context.set_trailing_metadata([(REASON_METADATA, Reason.NOTHING_CHANGED.value)])
        context.abort(grpc.StatusCode.UNAVAILABLE, "a job needs all partitions")

    def Query(self, request, context):
        rows = json.dumps([["inv_1", "2026-01-01T00:00:00.000Z"]]).encode()
        return pb.QueryResponse(rows=rows, missing=[pb.MissingPartition(partition=1, reason="it has no leader")])


Run = Callable[..., dict[str, object]]


@pytest.fixture
def run(request: pytest.FixtureRequest) -> Iterator[Run]:
    with ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads)
        admin_pb2_grpc.add_AdminServicer_to_server(request.param(), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()

        def document(*arguments: str) -> dict[str, object]:
            ended = CliRunner().invoke(cli, ["invocations", *arguments, "--json", "--address", f"127.0.0.1:{port}"])
            return json.loads(ended.stdout or ended.stderr)

        yield document
        server.stop(None).wait()


@pytest.mark.parametrize("run", [SlowNode], indirect=True)
def test_a_partition_without_a_leader_is_waited_for(run: Run) -> None:
    """With a shorter deadline, the outcome of the whole batch would be unknown."""
    assert run("cancel", *IDS)["done"] == IDS


@pytest.mark.parametrize("run", [WithoutOnePartition], indirect=True)
def test_a_selection_that_lacks_a_partition_changes_nothing(run: Run) -> None:
    """Without a job, the command selects a key's invocations by itself."""
    error = run("kill", "--service", "cart", "--key", "ada", "--where", "attempt > 1", "--yes")["error"]
    assert error["exit_code"] == 4
    assert "partition 1" in error["message"]
