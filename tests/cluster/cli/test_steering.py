"""How many invocations are asked for at once, by nodes that a test can't start: slow ones, and those of before."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from click.testing import CliRunner

from holdfast_cluster.admin import leader_requests
from holdfast_cluster.cli.invocations.bulk_actions import AT_ONCE
from holdfast_cluster.cli.main import cli
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc

GONE = "inv_gone"
IDS = [f"inv_{number}" for number in range(2 * AT_ONCE + 20)]


class OfBefore(admin_pb2_grpc.AdminServicer):
    """Knows no rpc for many."""

    def CancelInvocation(self, request, context):
        if request.id == GONE:
            context.abort(grpc.StatusCode.NOT_FOUND, f"there is no invocation {request.id}")
        return pb.InvocationResponse(outcome=pb.InvocationResponse.APPENDED)

    def RestartInvocation(self, request, context):
        assert request.keep_through == 3
        return pb.RestartInvocationResponse(invocation_id=f"{request.id}_again")


class Patient(admin_pb2_grpc.AdminServicer):
    """Answers when it has waited for a partition without a leader as long as it does."""

    def SteerInvocations(self, request, context):
        assert context.time_remaining() > leader_requests.SECONDS_MAX + 1
        return pb.SteerInvocationsResponse(invocations=[pb.SteeredInvocation(outcome=1) for _ in request.ids])


class WithoutOnePartition(admin_pb2_grpc.AdminServicer):
    """Answers queries without the rows of partition 1, and fails any request that would change something."""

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


@pytest.mark.parametrize("run", [OfBefore], indirect=True)
def test_a_node_of_an_earlier_release_is_asked_for_each(run: Run) -> None:
    """A cluster is upgraded node by node, and the command line with the first."""
    told = run("cancel", *IDS, GONE)
    assert told["appended"] == IDS
    assert told["failed"] == [{"id": GONE, "message": f"there is no invocation {GONE}"}]
    assert run("restart", "inv_1", "--keep-through", "3") == {
        "done": ["inv_1"], "appended": [], "failed": [], "new_ids": {"inv_1": "inv_1_again"},
    }  # fmt: skip


@pytest.mark.parametrize("run", [Patient], indirect=True)
def test_a_partition_without_a_leader_is_waited_for(run: Run) -> None:
    """Else all that were asked for together would be told to be in doubt."""
    assert run("cancel", *IDS)["done"] == IDS


@pytest.mark.parametrize("run", [WithoutOnePartition], indirect=True)
def test_a_selection_that_lacks_a_partition_changes_nothing(run: Run) -> None:
    error = run("kill", "--where", "attempt > 1", "--yes")["error"]
    assert error["exit_code"] == 4
    assert "partition 1" in error["message"]
