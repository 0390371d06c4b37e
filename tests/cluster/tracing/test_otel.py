"""The OpenTelemetry environment variables, and the sampling that they configure."""

from __future__ import annotations

from random import Random

import pytest

from holdfast_cluster.core.ingress.spans import IngressTracing
from holdfast_cluster.core.tracing.otel import TracingOptions, from_environment
from holdfast_cluster.core.tracing.sampler import Sampler
from holdfast_partition_processor.model.command import HandlerType, Target
from holdfast_partition_processor.model.telemetry.trace import Span, TraceContext, context_headers, context_of
from holdfast_proto.journal.framing import MessageType, encode_frame

HERE = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4318/"}


def options(**environment: str) -> TracingOptions | None:
    return from_environment(HERE | environment, "node-1", "holdfast")


@pytest.mark.parametrize(
    "environment",
    [
        {"OTEL_EXPORTER_OTLP_ENDPOINT": ""},
        {"OTEL_SDK_DISABLED": "True"},
        {"OTEL_TRACES_EXPORTER": "none"},
        {"OTEL_TRACES_EXPORTER": "zipkin"},
        {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"},
        {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://"},
    ],
)
def test_nothing_is_traced_without_a_usable_collector(environment: dict[str, str]) -> None:
    assert options(**environment) is None


@pytest.mark.parametrize(
    ("environment", "endpoint"),
    [
        ({}, "http://collector:4318/v1/traces"),
        # Docker passes the quotes on.
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": '"collector:4318"'}, "http://collector:4318/v1/traces"),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "https://t.example/x"}, "https://t.example/x"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "", "OTEL_TRACES_EXPORTER": "otlp"}, "http://localhost:4318/v1/traces"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"},
         "http://collector:4318/v1/traces"),
    ],
)  # fmt: skip
def test_the_endpoint_is_derived_from_the_variables(environment: dict[str, str], endpoint: str) -> None:
    found = options(**environment)
    assert found is not None
    assert found.endpoint == endpoint


def test_valid_variables_are_used_and_invalid_ones_ignored(caplog: pytest.LogCaptureFixture) -> None:
    found = options(
        OTEL_EXPORTER_OTLP_HEADERS="authorization=Bearer%20x, tenant = a",
        OTEL_SERVICE_NAME="orders",
        OTEL_RESOURCE_ATTRIBUTES="service.name=other,deployment.environment=prod",
        OTEL_EXPORTER_OTLP_TIMEOUT="2500",
        OTEL_BSP_MAX_QUEUE_SIZE="many",
    )
    assert found is not None
    assert found.headers == {"authorization": "Bearer x", "tenant": "a"}
    assert (found.resource["service.name"], found.resource["deployment.environment"]) == ("orders", "prod")
    assert (found.timeout_seconds, found.queue_max) == (2.5, TracingOptions().queue_max)
    assert "OTEL_BSP_MAX_QUEUE_SIZE=many is ignored" in caplog.text
    caplog.clear()
    assert options(OTEL_EXPORTER_OTLP_HEADERS="a-secret-token") is not None
    assert "OTEL_EXPORTER_OTLP_HEADERS" in caplog.text
    assert "a-secret-token" not in caplog.text


@pytest.mark.parametrize(
    ("sampler", "ratio", "follows_client"),
    [
        ({}, 1.0, True),
        ({"OTEL_TRACES_SAMPLER": "always_off"}, 0.0, False),
        ({"OTEL_TRACES_SAMPLER": "parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.01"}, 0.01, True),
        ({"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "7"}, 1.0, False),
        ({"OTEL_TRACES_SAMPLER": "jaeger_remote"}, 1.0, True),
    ],
)
def test_samplers(sampler: dict[str, str], ratio: float, follows_client: bool) -> None:
    found = options(**sampler)
    assert found is not None
    assert (found.ratio, found.follows_client) == (ratio, follows_client)


@pytest.mark.parametrize("ratio", [0.0, 0.01, 0.3, 1.0])
def test_the_share_of_calls_that_begin_a_trace(ratio: float) -> None:
    sampler, started = Sampler(ratio, Random(7)), []
    for _ in range(100_000):
        if sampler.samples():
            assert sampler.samples(), "it stays true until the trace starts"
            started.append(sampler.start())
    assert len(started) == pytest.approx(100_000 * ratio, rel=0.1)
    assert all(sampler.takes(each.trace_id) for each in started), "sampling by trace id must agree"


class SpanRecorder:
    def __init__(self) -> None:
        self.spans: list[Span] = []

    def add(self, span: Span) -> None:
        self.spans.append(span)


@pytest.mark.parametrize("follows_client", [True, False])
@pytest.mark.parametrize("flags", [0, 1])
@pytest.mark.parametrize("ratio", [0.0, 1.0])
def test_a_client_trace_is_sampled_by_its_flag_and_the_sampler(follows_client: bool, flags: int, ratio: float) -> None:
    recorder = SpanRecorder()
    tracing = IngressTracing(Sampler(ratio), recorder, follows_client)
    client = TraceContext(b"t" * 16, b"s" * 8, flags)
    span, headers = tracing.start(context_headers(client), Target("a", "b", None, HandlerType.SERVICE))
    sampled = bool(flags) and (follows_client or ratio == 1.0)
    assert (span is not None) is sampled
    context = context_of(encode_frame(MessageType.INPUT, headers))
    assert context is not None
    assert (context.trace_id, context.sampled) == (client.trace_id, sampled), "the trace is always propagated"
    if span is not None:
        span.end(b"i" * 24, None)
        assert [(each.parent_id, each.context) for each in recorder.spans] == [(client.span_id, context)]
