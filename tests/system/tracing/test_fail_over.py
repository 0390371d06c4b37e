"""After a fail-over, the new leader exports the rest of each trace under the same ids."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.waiting import eventually

pytest.importorskip("opentelemetry.exporter.otlp.proto.http", reason="make install brings it")

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import app_process, free_ports, register
from tests.system.tracing.collector import collecting
from tests.system.tracing.test_traces import CLIENT, QUICK, complete, post

pytestmark = pytest.mark.slow

CALLS = 8
"""Enough calls that the killed node leads some of them."""


@pytest.mark.long
def test_a_new_leader_continues_the_traces_of_the_old_one(tmp_path: Path) -> None:
    with collecting() as collector:
        where = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, **QUICK}
        cluster, port = Cluster(tmp_path, [Machine()] * 3), free_ports(1)
        for node in cluster.nodes:
            node.environment = where
        app = app_process(
            "tests.system.tracing.app", tmp_path, port, PLACE=str(tmp_path), OTEL_SERVICE_NAME="app", **where
        )
        try:
            app.start()
            cluster.start()
            register(cluster.grpc[0], f"127.0.0.1:{port}")
            lost = cluster.leader_of_most()
            entrance = cluster.ports[lost]  # a node prefers its own partitions for calls without a key
            traces = [f"{number + 1:032x}" for number in range(CALLS)]
            for trace_id in traces:
                traceparent = f"00-{trace_id}-{CLIENT}-01"
                assert post(entrance, "shop/patient/send", trace_id, traceparent=traceparent)[0] == 202
            for trace_id in traces:
                complete(collector, trace_id, 3)  # the request, and the step that has run
                # A step's span ends before its result is sent, so a kill in between correctly runs it again. Each call
                # therefore has its own gate, which shows that this call is past that point.
                eventually((tmp_path / f"{trace_id}.awaited").exists, "the next step begins, so that one is durable")
            cluster.nodes[lost].kill()
            for trace_id in traces:
                (tmp_path / trace_id).touch()
            start = "ingress shop/patient > invocation-start shop/patient"
            attempt = f"{start} > invocation-attempt shop/patient"
            expected = [
                "ingress shop/patient",
                start,
                attempt,
                f"{attempt} > run charge",
                f"{attempt} > run charge > ask the bank",
                f"{start} > invocation-end shop/patient",
            ]
            for trace_id in traces:
                eventually(
                    lambda t=trace_id: f"{start} > invocation-end shop/patient" in collector.tree(t), "its end", 40
                )
                spans = [path for path in complete(collector, trace_id, 7) if not path.endswith("run wait_for")]
                assert sorted(spans) == sorted(expected)
        finally:
            app.kill()
            cluster.close()
            print(cluster.logs())
