"""Handlers of Restate's official SDKs take part in traces like all others."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.waiting import eventually

pytest.importorskip("opentelemetry.exporter.otlp.proto.http", reason="make install brings it")

from tests.system.restate.testbed import node, register, serving
from tests.system.tracing.collector import collecting

pytestmark = pytest.mark.slow

CLIENT = "b7ad6b7169203331"


@pytest.mark.parametrize("mode", ["TypeScript, both ways", "Python, both ways"])
def test_an_attempt_receives_its_span_and_its_callees_are_children(mode: str, tmp_path: Path) -> None:
    with collecting() as collector:
        environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "20"}
        with node(tmp_path, environment=environment) as (_, ingress), serving(mode, tmp_path) as (_, port):
            register(ingress.port, mode, port)
            received = ingress.ask("Calls/traceparent", traceparent=f"00-{'a' * 32}-{CLIENT}-01")
            unsampled = ingress.ask("Calls/traceparent", traceparent=f"00-{'b' * 32}-{CLIENT}-00")
            assert ingress.ask("Calls/call", "x", traceparent=f"00-{'c' * 32}-{CLIENT}-01") == "x"
            eventually(lambda: len(collector.tree("a" * 32)) == 4 and len(collector.tree("c" * 32)) == 7, "all spans")
        (attempt,) = [span for span in collector.spans if span.name == "invocation-attempt Calls/traceparent"]
        assert received == f"00-{'a' * 32}-{attempt.id}-01"
        assert unsampled.startswith(f"00-{'b' * 32}-")
        assert unsampled.endswith("-00")
        caller = "ingress Calls/call > invocation-start Calls/call > invocation-attempt Calls/call"
        assert f"{caller} > invocation-start Calls/echo > invocation-attempt Calls/echo" in collector.tree("c" * 32)
