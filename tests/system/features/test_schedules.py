"""Leaders are killed at the moment when schedules are due. Each due time still gets exactly one run."""

from __future__ import annotations

import json
import time
from pathlib import Path

import grpc
import pytest

from benchmarks.harness.cluster import serving
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from holdfast_proto import endpoint_pb2 as ep
from tests.waiting import eventually

SCHEDULES = 12
SECONDS = 14
KILLS = 4
RUNS = "SELECT idempotency_key, completion_result FROM sys_invocation WHERE invoked_by = 'schedule'"


@pytest.mark.slow(20)
@pytest.mark.long
def test_each_due_time_has_one_run_while_leaders_are_killed(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _), grpc.insecure_channel(cluster.grpc[0]) as channel:
        admin = admin_pb2_grpc.AdminStub(channel)
        end_ms = (int(time.time()) + SECONDS) * 1_000
        created_at_ms = {}
        for number in range(SCHEDULES):
            name = f"each-second-{number}"
            wanted = ep.Schedule(
                name=name, service="greeter", handler="due", every_ms=1_000, end_ms=end_ms,
                overlap=ep.Schedule.PARALLEL, missed=ep.Schedule.ALL,
            )  # fmt: skip
            created_at_ms[name] = admin.PutSchedule(pb.PutScheduleRequest(schedule=wanted), timeout=30).created_at_ms
        for _ in range(KILLS):
            time.sleep(1 - time.time() % 1 + 0.003)  # until just after the next full second, when all schedules are due
            leader = cluster.leader_of_most()
            cluster.nodes[leader].kill()
            time.sleep(0.5)
            cluster.nodes[leader].start()
            cluster.wait_until_ready(range(3))

        def due(name: str) -> list[str]:
            seconds = range(created_at_ms[name] // 1_000 + 1, end_ms // 1_000 + 1)
            return [f"{name} {time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime(second))}" for second in seconds]

        expected = sorted([key, "success"] for name in created_at_ms for key in due(name))

        def runs() -> list[list[str]]:
            answer = admin.Query(pb.QueryRequest(statement=RUNS), timeout=30, wait_for_ready=True)
            return [] if answer.missing else sorted(json.loads(answer.rows))  # missing while a leader changes

        def finished_runs() -> list[list[str]]:
            found = runs() if time.time() * 1_000 > end_ms else []
            return found if len(found) >= len(expected) and all(result for _, result in found) else []

        assert eventually(finished_runs, "all runs have finished") == expected
        for name in created_at_ms:
            state = admin.GetSchedule(pb.GetScheduleRequest(name=name, next=1), timeout=30)
            assert (state.started, state.failed, list(state.next_ms)) == (len(due(name)), 0, [])
