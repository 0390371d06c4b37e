"""What the observer concludes from the answers of a node, which is a fake here."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import grpc.aio
import pytest

from holdfast_cluster.admin.cluster.findings import observations
from holdfast_cluster.programs.bench.backlog import find_backlog
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.grpc_caller import SAMPLED_IDS_MAX, IdSample
from holdfast_cluster.programs.bench.load import InFlight, Load
from holdfast_cluster.programs.bench.observer import Observer
from holdfast_cluster.programs.bench.verdict import Facts, LoopUse, NodeUse, judge
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.ingress_pb2 import InvokeResponse, Target
from holdfast_proto.journal.framing import MessageType


class FakeAdmin:
    """Gives each rpc one answer, or raises it."""

    def __init__(self, **answers: Any) -> None:
        self.answers = {"GetStatus": pb.StatusResponse(), "GetInvocation": pb.InvocationDetail(), **answers}
        self.sampled = asyncio.Event()

    def __getattr__(self, name: str) -> Any:
        async def rpc(request: Any, timeout: float) -> Any:
            if name == "SampleWaits":
                self.sampled.set()
            if isinstance(self.answers[name], Exception):
                raise self.answers[name]
            return self.answers[name]

        return rpc


@pytest.mark.parametrize(("workers", "expected"), [([], "workers"), ([pb.Worker()], "failures")])
async def test_retries_for_want_of_a_worker_are_blamed_on_the_workers(workers: list[pb.Worker], expected: str):
    def version(service: str, connected: list[pb.Worker]) -> pb.WorkerVersion:
        return pb.WorkerVersion(deployment={"services": [{"name": service}]}, workers=connected)

    wait = pb.SampledWait(calls=1, kind=pb.Cause.BACKING_OFF, service="shop", handler="pay")
    versions = [version("shop", []), version("shop", workers), version("other", [pb.Worker()])]
    admin = FakeAdmin(
        SampleWaits=pb.WaitSample(waits=[wait] * 8), ListWorkers=pb.ListWorkersResponse(versions=versions)
    )

    async def call(_: int) -> None:
        await asyncio.sleep(0.6)
        await admin.sampled.wait()

    async with FunctionCaller(call) as caller:
        load = Load(caller, InFlight(8), seconds=60, calls=8)
        facts, _ = await asyncio.gather(Observer(admin, load, Target(), None).watch(), load.run())
    assert [each.bottleneck for each in judge(Facts(waits=facts.waits))] == [expected]


@pytest.mark.parametrize(("nodes", "remedy"), [(4, None), (6, "--partitions 12"), (9, "--partitions 36")])
async def test_too_few_partitions_are_reported_as_in_the_status(nodes: int, remedy: str | None):
    members = [pb.ClusterNode(name=f"n{number}") for number in range(nodes)]
    status = pb.ClusterStatus(nodes=[*members, pb.ClusterNode(state=pb.ClusterNode.DRAINING)], partitions=[{}] * 4)
    usage = pb.StatusResponse(usage=[{}] * nodes)
    admin = FakeAdmin(GetStatus=usage, GetClusterStatus=status, SampleWaits=pb.WaitSample(incomplete=True))
    async with FunctionCaller(lambda _: asyncio.sleep(0)) as caller:
        load = Load(caller, InFlight(1), seconds=60, calls=1)
        observer = Observer(admin, load, Target(), None)
        await observer.begin()
        facts, _ = await asyncio.gather(observer.watch(), load.run())
    if remedy is None:
        assert facts.idle_nodes is None
    else:
        assert remedy in str(facts.idle_nodes)
        assert facts.idle_nodes in observations(status, now_ms=0, replace_after_ms=0, seen_by={})
    saturated = [NodeUse(each.name, LoopUse(1, 0), 0, None) for each in members]
    assert "repartition" in judge(Facts(nodes=saturated, partitions=facts.partitions))[0].text


def test_the_sample_of_calls_is_bounded_and_covers_the_whole_load():
    sample = IdSample()
    for batch in range(100):
        sample.add([InvokeResponse(invocation_id=str(batch))] * 30 + [InvokeResponse(error={"code": 429})])
    assert (len(sample.ids), {int(each) // 50 for each in sample.ids}) == (SAMPLED_IDS_MAX, {0, 1})


def sent(state: str, kind: pb.Cause.Kind.ValueType = pb.Cause.RUNNING) -> dict[str, Any]:
    calls = pb.ListCallsResponse(groups=[{"state": state, "count": 1}], calls=[{"state": state}])
    return {"ListCalls": calls, "ExplainInvocation": pb.Explanation(invocations=[{"causes": [{"kind": kind}]}])}


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        (sent("pending", pb.Cause.PERMIT), "limit"),
        (sent("ready", pb.Cause.APP_FULL), "workers"),
        (sent("suspended", pb.Cause.SLEEP), "unknown"),
        (sent("succeeded"), "unknown"),
        (sent("unknown"), "not checked"),
        ({"ListCalls": grpc.aio.AioRpcError(grpc.StatusCode.NOT_FOUND, None, None)}, "not checked"),
        (
            {**sent("succeeded"), "GetInvocation": pb.InvocationDetail(journal=[{"type": MessageType.PUBLISH_EVENT}])},
            "not checked",
        ),
    ],
)
async def test_there_is_no_all_clear_unless_the_sent_calls_were_seen(answers: dict[str, Any], expected: str):
    backlog, not_checked = await find_backlog(FakeAdmin(**answers), [f"inv_{number}" for number in range(20)])
    (finding,) = judge(Facts(backlog=backlog))
    assert ("not checked" if not_checked else finding.bottleneck) == expected
