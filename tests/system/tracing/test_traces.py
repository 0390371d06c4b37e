"""A call yields one trace from the client to the response, with no span missing or duplicated."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from tests.waiting import eventually

pytest.importorskip("opentelemetry.exporter.otlp.proto.http", reason="make install brings it")

from holdfast_proto import admin_pb2, ingress_pb2, ingress_pb2_grpc
from tests.shared_nodes import shared
from tests.system.harness.site import Site, create
from tests.system.tracing.collector import Collector, ReceivedSpan, collecting

pytestmark = pytest.mark.slow

TRACE, CLIENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
QUICK = {"OTEL_BSP_SCHEDULE_DELAY": "20"}
MS_NS = 1_000_000
"""The log's clock counts milliseconds, so a span timed by it may appear to start up to 1 ms early."""


@pytest.fixture(scope="module")
def collector() -> Iterator[Collector]:
    with collecting() as collector:
        yield collector


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, collector: Collector) -> Iterator[Site]:
    with create(tmp_path_factory.mktemp("traced")) as site:
        site.node.environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, **QUICK}
        site.start_node()
        site.start_endpoint(
            "tests.system.tracing.app",
            PLACE=str(site.directory),
            OTEL_SERVICE_NAME="app",
            OTEL_EXPORTER_OTLP_ENDPOINT=collector.url,
        )
        yield shared(site, site.address)


def ask(site: Site, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
    return post(site.port, path, body, **headers)


def post(port: int, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
    """Send a request, and return the status and the decoded response."""
    data = None if body is None else json.dumps(body).encode()
    if data is not None:
        headers["content-type"] = "application/json"
    request = urllib.request.Request(f"http://127.0.0.1:{port}/{path}", data, headers, method="POST")
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.status, json.loads(answer.read() or b"null")
    except urllib.error.HTTPError as error:
        return error.code, json.loads(error.read())


def trace_of(collector: Collector, name: str) -> str:
    """Return the id of the only trace that has a span with this name."""
    eventually(lambda: any(span.name == name for span in collector.spans), f"a span {name}")
    (found,) = {span.trace_id for span in collector.spans if span.name == name}
    return found


def complete(collector: Collector, trace_id: str, count: int) -> list[str]:
    eventually(lambda: len(collector.tree(trace_id)) >= count, f"{count} spans: {collector.tree(trace_id)}")
    return collector.tree(trace_id)


def only(collector: Collector, trace_id: str, name: str) -> ReceivedSpan:
    (found,) = [span for span in collector.spans if span.trace_id == trace_id and span.name == name]
    return found


def test_a_call_is_one_trace_from_the_client_to_the_handlers_that_are_called(site: Site, collector: Collector) -> None:
    status, answer = ask(site, "shop/order", 5, traceparent=f"00-{TRACE}-{CLIENT}-01", tracestate="vendor=x")
    assert (status, answer) == (200, 6)
    start = "ingress shop/order > invocation-start shop/order"
    attempt = f"{start} > invocation-attempt shop/order"
    callee = f"{attempt} > invocation-start stock/{{key}}/take"
    assert sorted(complete(collector, TRACE, 9)) == sorted(
        [
            "ingress shop/order",
            start,
            attempt,
            f"{attempt} > run charge",
            f"{attempt} > run charge > ask the bank",
            callee,
            f"{callee} > invocation-attempt stock/{{key}}/take",
            f"{callee} > invocation-end stock/{{key}}/take",
            f"{start} > invocation-end shop/order",
        ]
    )
    ingress = only(collector, TRACE, "ingress shop/order")
    assert (ingress.parent, ingress.service) == (CLIENT, "holdfast")
    assert only(collector, TRACE, "run charge").service == "app"
    mine = [span for span in collector.spans if span.trace_id == TRACE]
    assert {span.state for span in mine} == {"vendor=x"}
    assert all(span.start_ns <= span.end_ns for span in mine)
    assert all(ingress.start_ns - MS_NS < span.start_ns for span in mine)
    assert {span.attributes["restate.invocation.id"] for span in mine if "shop" in span.name} == {
        ingress.attributes["restate.invocation.id"]
    }


def test_a_call_without_a_trace_gets_a_new_one_and_a_failure_is_marked(site: Site, collector: Collector) -> None:
    assert ask(site, "shop/refuse")[0] == 418
    trace_id = trace_of(collector, "ingress shop/refuse")
    assert len(complete(collector, trace_id, 4)) == 4
    end = only(collector, trace_id, "invocation-end shop/refuse")
    assert (end.is_error, end.words) == (True, "no")
    assert (end.attributes["restate.invocation.result"], end.attributes["restate.invocation.error.code"]) == (
        "failure",
        418,
    )
    assert only(collector, trace_id, "ingress shop/refuse").parent == ""


def test_each_attempt_is_exported_once(site: Site, collector: Collector) -> None:
    assert ask(site, "shop/flaky", "first")[0] == 200
    trace_id = trace_of(collector, "ingress shop/flaky")
    spans = complete(collector, trace_id, 5)
    assert [path.rpartition(" > ")[2] for path in spans].count("invocation-attempt shop/flaky") == 2
    attempts = [span for span in collector.spans if span.name == "invocation-attempt shop/flaky"]
    assert sorted((span.attributes["restate.invocation.attempt"], span.is_error) for span in attempts) == [
        (1, True),
        (2, False),
    ]


def test_an_invocation_stays_in_its_trace_after_a_checkpoint(site: Site, collector: Collector) -> None:
    assert ask(site, "shop/count_down", 2) == (200, 0)
    trace_id = trace_of(collector, "ingress shop/count_down")
    start = "ingress shop/count_down > invocation-start shop/count_down"
    attempt = f"{start} > invocation-attempt shop/count_down"
    step = f"{attempt} > run charge"
    assert sorted(complete(collector, trace_id, 12)) == sorted(
        [
            "ingress shop/count_down", start, f"{start} > invocation-end shop/count_down",
            *(3 * [attempt, step, f"{step} > ask the bank"]),
        ]
    )  # fmt: skip


def test_an_unsampled_call_exports_no_spans(site: Site, collector: Collector) -> None:
    trace_id = "1" * 32
    assert ask(site, "shop/order", 5, traceparent=f"00-{trace_id}-{CLIENT}-00")[0] == 200
    assert ask(site, "shop/order", 5, traceparent=f"00-{'2' * 32}-{CLIENT}-01")[0] == 200
    complete(collector, "2" * 32, 9)
    assert not collector.tree(trace_id)


def test_a_restarted_node_continues_the_same_trace(site: Site, collector: Collector) -> None:
    """The interrupted attempt is exported once, by the node process that completes it."""
    trace_id = "3" * 32
    assert ask(site, "shop/patient/send", "gate", traceparent=f"00-{trace_id}-{CLIENT}-01")[0] == 202
    complete(collector, trace_id, 3)  # the ingress, and the step that has run
    eventually((site.directory / "gate.awaited").exists, "the next step begins, so that one is durable")
    site.node.kill()
    site.start_node()
    (site.directory / "gate").touch()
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
    spans = [path for path in complete(collector, trace_id, 7) if not path.endswith("run wait_for")]
    assert sorted(spans) == sorted(expected)


def test_a_grpc_client_propagates_its_trace_in_the_metadata(site: Site, collector: Collector) -> None:
    trace_id = "4" * 32
    request = ingress_pb2.InvokeRequest(target=ingress_pb2.Target(service="shop", handler="order"), body=b"5")
    with grpc.insecure_channel(f"127.0.0.1:{site.port + 1}") as channel:
        metadata = [("traceparent", f"00-{trace_id}-{CLIENT}-01"), ("tracestate", "vendor=x")]
        answer = ingress_pb2_grpc.IngressStub(channel).Invoke(request, metadata=metadata, timeout=20)
    assert answer.value == b"6"
    assert len(complete(collector, trace_id, 9)) == 9
    assert only(collector, trace_id, "ingress shop/order").parent == CLIENT


@pytest.mark.parametrize("started", [True, False])
def test_killing_an_invocation_ends_its_trace(started: bool, site: Site, collector: Collector) -> None:
    trace_id = ("5" if started else "6") * 32
    path = "shop/patient/send" if started else "shop/patient/send?delay=1h"
    invocation = ask(site, path, "never", traceparent=f"00-{trace_id}-{CLIENT}-01")[1]["invocationId"]
    if started:
        complete(collector, trace_id, 3)  # its first step has run
    with site.admin() as admin:
        admin.KillInvocation(admin_pb2.InvocationRequest(id=invocation), timeout=10)
    start = "ingress shop/patient > invocation-start shop/patient"
    eventually(lambda: f"{start} > invocation-end shop/patient" in collector.tree(trace_id), "the last span")
    spans = complete(collector, trace_id, 6 if started else 3)
    assert (f"{start} > invocation-attempt shop/patient" in spans) is started
    assert only(collector, trace_id, "invocation-end shop/patient").words == "killed"


def test_an_unreachable_collector_delays_no_call(tmp_path: Path) -> None:
    """Spans are queued while they fit; the rest are dropped and counted."""
    with collecting() as collector, create(tmp_path) as site:
        collector.status = 503
        site.node.environment = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector.url,
            "OTEL_BSP_MAX_QUEUE_SIZE": "8",
            "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "4",
            **QUICK,
        }
        site.start_node()
        site.start_endpoint("tests.system.tracing.app", PLACE=str(tmp_path), OTEL_TRACES_EXPORTER="none")
        for _ in range(20):
            assert ask(site, "shop/refuse")[0] == 418

        def metric(name: str) -> float:
            with urllib.request.urlopen(f"http://127.0.0.1:{site.port + 2}/metrics", timeout=10) as answer:
                lines = answer.read().decode().splitlines()
            return float(next(line.split()[1] for line in lines if line.startswith(f"holdfast_{name} ")))

        assert metric("trace_spans_dropped_total") > 0
        assert metric("trace_spans_exported_total") == 0
        collector.status = 200
        eventually(lambda: metric("trace_spans_exported_total") > 0, "what has waited is exported")
        assert collector.spans
