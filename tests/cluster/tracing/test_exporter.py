"""The exporter keeps within a collector's limits on request size and rate."""

import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from holdfast_cluster.core.tracing import exporter as module
from holdfast_cluster.core.tracing.exporter import Exporter
from holdfast_cluster.core.tracing.otel import TracingOptions
from holdfast_partition_processor.model.telemetry.trace import INTERNAL, Span, SpanEvent, TraceContext
from tests.waiting import eventually


class Collector(BaseHTTPRequestHandler):
    def do_POST(self):
        size = len(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append((time.monotonic(), size))
        self.send_response(self.server.status(size))
        self.send_header("Retry-After", "1")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def collector():
    with HTTPServer(("127.0.0.1", 0), Collector) as server:
        server.requests, server.status = [], lambda size: 200
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def export(collector, spans):
    """Export the spans as one batch; return how many were exported and how many dropped."""
    endpoint = f"http://127.0.0.1:{collector.server_port}/v1/traces"
    exporter = Exporter(TracingOptions(endpoint, delay_seconds=600, batch_max=len(spans)))
    for each in spans:
        exporter.add(each)
    eventually(lambda: exporter.exported + exporter.dropped == len(spans), "the batch is done")
    exporter.close()
    return exporter.exported, exporter.dropped


def span(text="", events=1):
    named = (SpanEvent(1, "step", (("name", text),)),) * events
    context = TraceContext(b"t" * 16, b"s" * 8, 1, "")
    return Span(context, b"", "call", INTERNAL, 1, 2, (("error.message", text),), text, named)


def test_long_texts_are_shortened_and_a_large_batch_is_split(collector):
    assert export(collector, [span("x" * 2_000_000)] * 200) == (200, 0)
    assert max(size for _, size in collector.requests) < 2**20


def test_after_413_only_a_span_that_is_too_large_by_itself_is_lost(collector):
    collector.status = lambda size: 413 if size > 50_000 else 200
    assert export(collector, [*[span("x" * 1_000)] * 30, span("x" * 1_000, events=100), span()]) == (31, 1)


@pytest.mark.parametrize("status", [429, 503])
def test_a_retry_waits_as_long_as_the_collector_asks(collector, monkeypatch, status):
    monkeypatch.setattr(module, "PAUSE_SECONDS", 0.001)
    collector.status = lambda size: status if len(collector.requests) == 1 else 200
    assert export(collector, [span()]) == (1, 0)
    (first, _), (second, _) = collector.requests
    assert second - first >= 1
