"""Reads the standard OpenTelemetry environment variables, as its specification defines them.

Without them nothing is traced. An unusable value is logged and ignored, because tracing must not prevent a node from
starting.
"""

from __future__ import annotations

import logging
import math
import ssl
from collections.abc import Mapping
from urllib.parse import unquote, urlsplit

import msgspec

from holdfast_proto.notation.text import strip_input
from holdfast_proto.tls import client_context, load_identity
from holdfast_proto.version import VERSION

logger = logging.getLogger(__name__)

SERVICE_NAME = "holdfast"
PATH = "/v1/traces"
QUEUE_MAX = 16_384
"""OpenTelemetry's default of 2,048 suits a single program; on a loaded node it would hold a tenth of a second."""
BATCH_MAX = 512
DELAY_MS = 1_000
"""Export interval. A killed node loses the spans of one interval, so it is shorter than OpenTelemetry's 5 seconds."""
TIMEOUT_MS = 10_000

_ENDPOINT, _EXPORTER = "OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_TRACES_EXPORTER"
_SAMPLERS = ("always_on", "always_off", "traceidratio")


class TracingOptions(msgspec.Struct, frozen=True):
    """The configuration of sampling and of the export to the collector."""

    endpoint: str = f"http://localhost:4318{PATH}"
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    resource: Mapping[str, str] = msgspec.field(default_factory=dict)
    ratio: float = 1.0
    """The share of calls without a trace context that are sampled."""
    follows_client: bool = True
    """Whether a call with a trace context follows the client's sampling decision. If not, the ratio also applies to it.
    """
    compressed: bool = False
    timeout_seconds: float = TIMEOUT_MS / 1_000
    delay_seconds: float = DELAY_MS / 1_000
    queue_max: int = QUEUE_MAX
    batch_max: int = BATCH_MAX
    tls: ssl.SSLContext | None = None

    @property
    def safe_url(self) -> str:
        """The endpoint for log messages, without credentials and query, which may hold secrets."""
        parts = urlsplit(self.endpoint)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def from_environment(environment: Mapping[str, str], node: str, cluster: str) -> TracingOptions | None:
    """Return the options that the environment sets, or None if tracing is off."""
    given = _Variables(environment)
    if given.text("OTEL_SDK_DISABLED").lower() == "true":
        return None
    exporters = given.text(_EXPORTER).lower().replace(" ", "").split(",")
    endpoint = _endpoint(given)
    if "none" in exporters or (exporters == [""] and not endpoint):
        return None
    if problem := _problem(given, exporters, endpoint):
        logger.warning("nothing is traced: %s", problem)
        return None
    ratio, follows = _sampler(given)
    identity = {
        "service.name": SERVICE_NAME,
        "service.version": VERSION,
        "service.instance.id": node,
        "holdfast.cluster": cluster,
    }
    named = given.text("OTEL_SERVICE_NAME")
    resource = identity | given.pairs("OTEL_RESOURCE_ATTRIBUTES") | ({"service.name": named} if named else {})
    queue_max = int(given.number("OTEL_BSP_MAX_QUEUE_SIZE", QUEUE_MAX, at_least=1))
    return TracingOptions(
        endpoint=endpoint or TracingOptions().endpoint,
        headers=given.pairs(given.name_of_traces("HEADERS")),
        resource=resource,
        ratio=ratio,
        follows_client=follows,
        compressed=given.of_traces("COMPRESSION") == "gzip",
        timeout_seconds=given.number(given.name_of_traces("TIMEOUT"), TIMEOUT_MS, at_least=1) / 1_000,
        delay_seconds=given.number("OTEL_BSP_SCHEDULE_DELAY", DELAY_MS, at_least=1) / 1_000,
        queue_max=queue_max,
        batch_max=min(queue_max, int(given.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", BATCH_MAX, at_least=1))),
        tls=_tls(given),
    )


def _problem(given: _Variables, exporters: list[str], endpoint: str) -> str:
    """Return why the configured export is not supported, or an empty string if it is."""
    if exporters != [""] and "otlp" not in exporters:
        return f"{_EXPORTER}={','.join(exporters)}: a node exports by otlp only"
    if given.of_traces("PROTOCOL") not in ("", "http/protobuf"):
        name = given.name_of_traces("PROTOCOL")
        why = "a node exports only http/protobuf, which collectors accept on port 4318"
        return f"{name}={given.text(name)}: {why}; OTEL_EXPORTER_OTLP_TRACES_PROTOCOL is for traces alone"
    if endpoint and not urlsplit(endpoint).hostname:
        return f"{_ENDPOINT} names no host"
    return ""


def _endpoint(given: _Variables) -> str:
    """Return the URL for traces, or an empty string if none is configured."""
    own, shared = given.text("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"), given.text(_ENDPOINT)
    named = own or shared
    if named and "://" not in named:
        named = f"http://{named}"
    return named if own or not urlsplit(named).hostname else named.rstrip("/") + PATH


def _sampler(given: _Variables) -> tuple[float, bool]:
    """Return the sampling ratio, and whether the sampler is parent-based."""
    name = given.text("OTEL_TRACES_SAMPLER").lower() or "parentbased_always_on"
    own = name.removeprefix("parentbased_")
    if own not in _SAMPLERS:
        given.ignore("OTEL_TRACES_SAMPLER", f"it is none of {', '.join(_SAMPLERS)}, with or without parentbased_")
        return 1.0, True
    ratio = 1.0 if own == "always_on" else 0.0
    if own == "traceidratio":
        ratio = given.number("OTEL_TRACES_SAMPLER_ARG", 1.0, at_most=1.0)
    return ratio, own != name


def _tls(given: _Variables) -> ssl.SSLContext | None:
    """Return the TLS context for the configured certificates, or None to use the system's defaults."""
    authority, certificate, key = map(given.of_traces, ("CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"))
    if not authority and not certificate:
        return None
    try:
        context = client_context(authority)
        if certificate:
            load_identity(context, certificate, key or certificate)
    except OSError as error:
        given.ignore("OTEL_EXPORTER_OTLP_CERTIFICATE", str(error))
        return None
    return context


class _Variables:
    """Reads and parses the OTEL_ variables of an environment."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment

    def text(self, name: str) -> str:
        return strip_input(self._environment.get(name, ""))

    def name_of_traces(self, what: str) -> str:
        """Return the name of the traces-only variable if it is set, or else of the variable for all signals."""
        own = f"OTEL_EXPORTER_OTLP_TRACES_{what}"
        return own if self.text(own) else f"OTEL_EXPORTER_OTLP_{what}"

    def of_traces(self, what: str) -> str:
        """Return the value of an exporter option, preferring the variable for traces to the one for all signals."""
        return self.text(self.name_of_traces(what))

    def pairs(self, name: str) -> dict[str, str]:
        """Parse a variable of the form ``a=1,b=2`` with percent-encoded names and values."""
        parts = [part.partition("=") for part in self.text(name).split(",") if part.strip()]
        if any(not key.strip() or not sign for key, sign, _ in parts):
            self.ignore(name, "it is not of the form name=value,name=value", secret=True)
            return {}
        return {unquote(key.strip()): unquote(value.strip()) for key, _, value in parts}

    def number(self, name: str, default: float, *, at_least: float = 0.0, at_most: float = math.inf) -> float:
        text = self.text(name)
        try:
            number = float(text) if text else default
        except ValueError:
            number = math.nan
        if at_least <= number <= at_most and math.isfinite(number):
            return number
        self.ignore(name, f"it is not a number from {at_least:g} to {at_most:g}")
        return default

    def ignore(self, name: str, why: str, *, secret: bool = False) -> None:
        """Log that a variable is ignored. With ``secret`` its value is omitted, because it may hold a token."""
        logger.warning("%s%s is ignored: %s", name, "" if secret else f"={self.text(name)}", why)
