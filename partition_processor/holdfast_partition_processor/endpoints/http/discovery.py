"""Fetches the manifest of an HTTP endpoint with ``GET {uri}/discover``.

The request is the same for every SDK. The response's content type shows which one the app uses: Restate's SDKs respond
with JSON, and Holdfast's with the DiscoverResponse that it also returns over gRPC.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.catalog.schedule_options import schedule_inputs
from holdfast_partition_processor.endpoints.address import MalformedAddress
from holdfast_partition_processor.endpoints.discovery import (
    HALF_DUPLEX,
    MANIFEST_BYTES_MAX,
    OVER_HTTP_1,
    UNFIT,
    UNREACHABLE,
    UNREADABLE,
    DiscoveryError,
    Manifest,
    check_release,
    validate,
)
from holdfast_partition_processor.endpoints.http.client import FetchedResponse, HttpFailed, fetch
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints
from holdfast_partition_processor.endpoints.http.manifest import ManifestError, MisplacedField, read_manifest
from holdfast_partition_processor.endpoints.http.uri import is_arn
from holdfast_partition_processor.model.command import HttpEndpoint, Service
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features import http_binding
from holdfast_proto.http2 import ErrorCode

HEADERS_MAX = 64
HEADER_BYTES_MAX = 8 * 1024
_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9a-zA-Z-]+")
_RESERVED_HEADERS = re.compile(
    r"(?i)(x-restate-.*|x-holdfast-(mode|log-level)|host|connection|content-length|content-type|accept"
    r"|transfer-encoding|te|upgrade)"
)
_MANIFEST_TYPE = re.compile(rb"application/vnd\.restate\.endpointmanifest\.v[1-5]\+json|application/json")


async def discover_http(
    endpoints: HttpEndpoints,
    address: str,
    wanted: HttpEndpoint,
    *,
    timeout_s: float = 10.0,
    registered: Iterable[Service] = (),
) -> Manifest:
    """Fetch and validate the manifest, connecting with the settings in ``wanted``. Raises DiscoveryError.

    The result's `http` field has the settings to use for invocations. ``registered`` are the services that the
    address offered before; see `DiscoverRequest`.
    """
    check_headers(wanted.headers)
    try:
        connections, prefix = endpoints.place(address, wanted)
    except MalformedAddress as error:
        raise DiscoveryError(str(error)) from error
    fields = endpoints.discovery_fields(wanted)
    path = f"{prefix}/discover".encode()
    inputs = schedule_inputs(registered)
    try:
        response = await fetch(
            connections, b"GET", path, fields, timeout_s=timeout_s, body_bytes_max=MANIFEST_BYTES_MAX
        )
        if inputs and response.content_type == http_binding.MANIFEST_TYPE:
            request = ep.DiscoverRequest(schedule_inputs=inputs).SerializeToString()
            response = await fetch(
                connections, b"POST", path, fields, request, timeout_s=timeout_s, body_bytes_max=MANIFEST_BYTES_MAX
            )
    except HttpFailed as error:
        raise _unreachable_error(address, error, wanted) from error
    return manifest_of(address, response, wanted)


def manifest_of(address: str, response: FetchedResponse, wanted: HttpEndpoint) -> Manifest:
    """Parse and validate a discovery response. Raises DiscoveryError."""
    if response.head.status != 200:
        text = response.body[:200].decode(errors="replace")
        detail = f"{address} answers GET /discover with HTTP status {response.head.status}: {text!r}"
        advice = "is that where an SDK listens?"
        if response.head.status in (401, 403):
            advice = "does it expect signed requests (security.identity_key), or a header with a token?"
        if response.head.status == 415:  # gRPC servers respond with this, including our own SDK.
            advice = f"an app that calls holdfast.serve is registered as {address.partition('://')[2].rstrip('/')}"
        raise DiscoveryError(f"{detail}; {advice}", UNREACHABLE)
    kind = response.content_type
    if kind == http_binding.MANIFEST_TYPE:
        return _native_manifest(address, response, wanted)
    if not _MANIFEST_TYPE.fullmatch(kind):
        shown = kind.decode(errors="replace")[:80] or "nothing"
        raise DiscoveryError(f"{address} answers GET /discover with {shown}, which is not an SDK's manifest")
    sdk = response.head.headers.get(b"x-restate-server", b"").decode(errors="replace")
    try:
        found = read_manifest(response.body, "".join(character for character in sdk if character.isprintable()))
        if found.bidirectional and response.half_duplex:
            raise DiscoveryError(
                f"{address} needs to receive results while its handlers run (BIDI_STREAM), which "
                f"{'Lambda' if is_arn(address) else 'HTTP/1.1'} can't do; serve it over HTTP/2, or have the SDK use "
                "request-response",
                HALF_DUPLEX,
            )
        http = replace(wanted, bidirectional=found.bidirectional, compression=found.compression, native=False)
        return validate(found.services, http)
    except ManifestError as error:
        code = UNFIT if isinstance(error, MisplacedField) else UNREADABLE
        raise DiscoveryError(f"the manifest of {address} is refused: {error}", code) from error
    except DiscoveryError as error:
        raise DiscoveryError(f"the manifest of {address} is refused: {error}", error.code) from error


def _native_manifest(address: str, response: FetchedResponse, wanted: HttpEndpoint) -> Manifest:
    """Read the response of Holdfast's SDK, which can use request-response mode wherever it offers the other one."""
    is_offered = response.head.headers.get(http_binding.MODE_HEADER) == http_binding.BIDIRECTIONAL
    http = replace(wanted, bidirectional=is_offered and not response.half_duplex, compression="", native=True)
    try:
        manifest = ep.DiscoverResponse.FromString(response.body)
    except DecodeError as error:
        raise DiscoveryError(f"the manifest of {address} is not a DiscoverResponse: {error}") from error
    check_release(address, manifest)
    try:
        return validate(manifest, http)
    except DiscoveryError as error:
        raise DiscoveryError(f"the manifest of {address} is refused: {error}", error.code) from error


def _unreachable_error(address: str, error: HttpFailed, wanted: HttpEndpoint) -> DiscoveryError:
    if not wanted.http_1 and error.code == ErrorCode.HTTP_1_1_REQUIRED:
        advice = "register it with --http1, or serve it over HTTP/2"
        return DiscoveryError(f"{address} answers in HTTP/1.1, not in HTTP/2; {advice}", OVER_HTTP_1)
    return DiscoveryError(f"{address} can't be discovered: {error}", UNREACHABLE)


def check_headers(headers: Iterable[tuple[str, str]]) -> None:
    """Raise DiscoveryError if the additional headers are too many, malformed or reserved."""
    given = list(headers)
    if len(given) > HEADERS_MAX:
        raise DiscoveryError(f"there are {len(given)} additional headers, the limit is {HEADERS_MAX}")
    for name, value in given:
        if len(name) > HEADER_BYTES_MAX or not _NAME.fullmatch(name) or _RESERVED_HEADERS.fullmatch(name):
            raise DiscoveryError(f"{name[:80]!r} can't be an additional header")
        if len(name) + len(value) > HEADER_BYTES_MAX or not value.isprintable() or value != value.strip():
            limit = f"at most {HEADER_BYTES_MAX} characters, no line ends, no space around it"
            raise DiscoveryError(f"the value of the additional header {name[:80]} can't be sent: {limit}")
