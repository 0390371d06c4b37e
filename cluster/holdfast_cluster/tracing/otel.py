"""The variables by which OpenTelemetry is set up everywhere, as its specification words them.

Who has set none of them traces nothing. What can't be used is said in the log and left out: traces are no reason for a
node not to start.
"""

from __future__ import annotations

import logging
import math
import ssl
from collections.abc import Mapping
from importlib.metadata import version
from urllib.parse import unquote, urlsplit

import msgspec

from holdfast_proto.text import strip_input

logger = logging.getLogger(__name__)

SERVICE_NAME = "holdfast"
PATH = "/v1/traces"
QUEUE_MAX = 16_384
"""OpenTelemetry's own 2,048 are for one program: of a node under load they would hold a tenth of a second."""
BATCH_MAX = 512
DELAY_MS = 1_000
"""A node that is killed takes the spans of so long with it, so it is less than OpenTelemetry's 5 seconds."""
TIMEOUT_MS = 10_000

_ENDPOINT, _EXPORTER = "OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_TRACES_EXPORTER"
_SAMPLERS = ("always_on", "always_off", "traceidratio")


class TracingOptions(msgspec.Struct, frozen=True):
    endpoint: str = f"http://localhost:4318{PATH}"
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    resource: Mapping[str, str] = msgspec.field(default_factory=dict)
    ratio: float = 1.0
    """Of the calls that belong to no trace yet."""
    follows_client: bool = True
    """A call that belongs to a trace is sampled if the client's span is; else by the ratio, too."""
    compressed: bool = False
    timeout_seconds: float = TIMEOUT_MS / 1_000
    delay_seconds: float = DELAY_MS / 1_000
    queue_max: int = QUEUE_MAX
    batch_max: int = BATCH_MAX
    tls: ssl.SSLContext | None = None

    @property
    def place(self) -> str:
        """The endpoint as a log may show it: what stands around the host may be a secret."""
        parts = urlsplit(self.endpoint)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def from_environment(environment: Mapping[str, str], node: str, cluster: str) -> TracingOptions | None:
    """None: nothing is to be traced."""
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
        "service.version": version("holdfast"),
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
    if exporters != [""] and "otlp" not in exporters:
        return f"{_EXPORTER}={','.join(exporters)}: a node exports by otlp only"
    if given.of_traces("PROTOCOL") not in ("", "http/protobuf"):
        name = given.name_of_traces("PROTOCOL")
        why = "a node speaks http/protobuf, which collectors take on port 4318"
        return f"{name}={given.text(name)}: {why}; OTEL_EXPORTER_OTLP_TRACES_PROTOCOL is for traces alone"
    if endpoint and not urlsplit(endpoint).hostname:
        return f"{_ENDPOINT} names no host"
    return ""


def _endpoint(given: _Variables) -> str:
    """Empty: none is named."""
    own, shared = given.text("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"), given.text(_ENDPOINT)
    named = own or shared
    if named and "://" not in named:
        named = f"http://{named}"
    return named if own or not urlsplit(named).hostname else named.rstrip("/") + PATH


def _sampler(given: _Variables) -> tuple[float, bool]:
    """The ratio, and whether it is for calls without a trace only."""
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
    """None: as the system has it."""
    authority, certificate, key = map(given.of_traces, ("CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"))
    if not authority and not certificate:
        return None
    try:
        context = ssl.create_default_context(cafile=authority or None)
        if certificate:
            context.load_cert_chain(certificate, key or None)
    except OSError as error:  # what ssl raises is one, too
        given.ignore("OTEL_EXPORTER_OTLP_CERTIFICATE", str(error))
        return None
    return context


class _Variables:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment

    def text(self, name: str) -> str:
        return strip_input(self._environment.get(name, ""))

    def name_of_traces(self, what: str) -> str:
        """Of the variable that is for traces alone, if that is set, else of the one for all signals."""
        own = f"OTEL_EXPORTER_OTLP_TRACES_{what}"
        return own if self.text(own) else f"OTEL_EXPORTER_OTLP_{what}"

    def of_traces(self, what: str) -> str:
        return self.text(self.name_of_traces(what))

    def pairs(self, name: str) -> dict[str, str]:
        """``a=1,b=2``, percent-encoded."""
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
        self.ignore(name, f"it is no number from {at_least:g} to {at_most:g}")
        return default

    def ignore(self, name: str, why: str, *, secret: bool = False) -> None:
        """``secret``: it may hold a token, which does not belong into a log."""
        logger.warning("%s%s is ignored: %s", name, "" if secret else f"={self.text(name)}", why)
