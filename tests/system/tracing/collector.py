"""A trace collector for OTLP over HTTP, which decodes spans with OpenTelemetry's own protobuf classes."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)


@dataclass(frozen=True)
class ReceivedSpan:
    service: str
    trace_id: str
    id: str
    parent: str
    name: str
    kind: int
    start_ns: int
    end_ns: int
    attributes: dict[str, Any]
    events: tuple[str, ...]
    state: str
    is_error: bool
    words: str  # the message of the span's status


class Collector:
    def __init__(self) -> None:
        self.spans: list[ReceivedSpan] = []
        self.requests: list[dict[str, str]] = []
        """The headers of each request received."""
        self.status = 200
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["content-length"]))
                collector.requests.append({"path": self.path} | {k.lower(): v for k, v in self.headers.items()})
                if collector.status == 200:
                    collector.take(body)
                answer = ExportTraceServiceResponse().SerializeToString()
                self.send_response(collector.status)
                self.send_header("content-type", "application/x-protobuf")
                self.send_header("content-length", str(len(answer)))
                self.end_headers()
                self.wfile.write(answer)

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self._server.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def take(self, body: bytes) -> None:
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            service = _plain(resource.resource.attributes)["service.name"]
            for scope in resource.scope_spans:
                for span in scope.spans:
                    self.spans.append(
                        ReceivedSpan(
                            service, span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex(), span.name,
                            span.kind, span.start_time_unix_nano, span.end_time_unix_nano, _plain(span.attributes),
                            tuple(event.name for event in span.events), span.trace_state, span.status.code == 2,
                            span.status.message,
                        )
                    )  # fmt: skip

    def tree(self, trace_id: str) -> list[str]:
        """Return the spans of one trace in the order of their start, each as its path from the root."""
        mine = sorted((span for span in self.spans if span.trace_id == trace_id), key=lambda span: span.start_ns)
        found = {span.id: span for span in mine}
        assert len(found) == len(mine), f"a span came twice: {[span.name for span in mine]}"

        def path(span: ReceivedSpan) -> str:
            parent = found.get(span.parent)
            return span.name if parent is None else f"{path(parent)} > {span.name}"

        return [path(span) for span in mine]


def _plain(attributes: Any) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}


@contextmanager
def collecting() -> Iterator[Collector]:
    collector = Collector()
    try:
        yield collector
    finally:
        collector.close()
