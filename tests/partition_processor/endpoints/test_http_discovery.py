"""Discovery of endpoints over HTTP: accepted manifests, and the errors for all other responses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from holdfast_partition_processor.catalog.handler_options import YEAR_MS
from holdfast_partition_processor.endpoints import discovery
from holdfast_partition_processor.endpoints.discovery import DiscoveryError, Manifest
from holdfast_partition_processor.endpoints.http.client import HttpOptions
from holdfast_partition_processor.endpoints.http.discovery import discover_http
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.endpoints.http.uri import as_uri, normal_http_address
from holdfast_partition_processor.model.command import HandlerType, HttpEndpoint, ServiceType
from holdfast_proto.http2 import Head, Http2Protocol, Http2Stream, Receiver, response_block

KIND = "application/vnd.restate.endpointmanifest.v4+json"


def service(name: str = "Greeter", **more: Any) -> dict[str, Any]:
    return {"name": name, "ty": "SERVICE", "handlers": [{"name": "greet"}], **more}


def manifest(*services: object, **more: Any) -> dict[str, Any]:
    return {
        "protocolMode": "BIDI_STREAM", "minProtocolVersion": 5, "maxProtocolVersion": 7,
        "services": list(services) or [service()], **more,
    }  # fmt: skip


class ManifestServer:
    """A server that sends the same response to each request."""

    def __init__(self) -> None:
        self.status, self.kind, self.body = 200, KIND, b""
        self.ends, self.endless, self.silent = True, False, False
        self.heads: list[Head] = []
        self.http = HttpEndpoints(HttpEnvironment(options=HttpOptions(connect_timeout_s=2)))

    async def start(self) -> None:
        self.server = await asyncio.get_running_loop().create_server(
            lambda: Http2Protocol(self._answer), "127.0.0.1", 0
        )
        self.address = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    def _answer(self, stream: Http2Stream, head: Head, ended: bool) -> None:
        self.heads.append(head)
        stream.receiver = writer = Receiver() if not self.endless else Endless(stream)
        if self.silent:
            return
        server = (b"x-restate-server", b"restate-sdk-test/1")
        stream.send_head(response_block(self.status, [(b"content-type", self.kind.encode()), server]))
        stream.send(self.body, self.ends)
        if isinstance(writer, Endless):
            writer.on_writable()

    async def ask(self, body: object = None, timeout_s: float = 5.0, **wanted: Any) -> Manifest:
        if body is not None:
            self.body = body if isinstance(body, bytes) else json.dumps(body).encode()
        return await discover_http(self.http, self.address, HttpEndpoint(**wanted), timeout_s=timeout_s)


class Endless(Receiver):
    def __init__(self, stream: Http2Stream) -> None:
        self.stream = stream

    def on_writable(self) -> None:
        if not self.stream.closed:
            self.stream.send(bytes(300_000))


@pytest.fixture
async def server() -> AsyncIterator[ManifestServer]:
    made = ManifestServer()
    await made.start()
    yield made
    await made.http.close()
    made.server.close()


async def test_every_field_of_a_manifest_is_read(server: ManifestServer) -> None:
    schema = {"type": "string"}
    found = await server.ask(manifest(
        service(documentation="says hello", metadata={"team": "a"}, inactivityTimeout=1000, enableLazyState=None),
        {
            "name": "Cart", "ty": "VIRTUAL_OBJECT", "eagerStateKeysWhitelist": ["total"], "unknown": {"x": 1},
            "retryPolicyExponentiationFactor": 1.5, "retryPolicyMaxAttempts": 9, "retryPolicyOnMaxAttempts": "KILL",
            "handlers": [
                {"name": "add", "ty": "EXCLUSIVE", "input": {"required": True, "contentType": "application/json",
                 "jsonSchema": schema}, "output": {"setContentTypeIfEmpty": True, "contentType": "text/plain"}},
                {"name": "total", "ty": "SHARED", "input": {"required": False}, "ingressPrivate": True},
            ],
        },
        {"name": "Signup", "ty": "WORKFLOW", "handlers": [
            {"name": "run", "workflowCompletionRetention": 5000}, {"name": "answer", "ty": "SHARED"}]},
        lambdaCompression="zstd",
    ), headers=(("X-Key", "k"),))  # fmt: skip
    greeter, cart, signup = found.services
    assert (found.sdk, found.min_protocol_version, found.max_protocol_version) == ("restate-sdk-test/1", 5, 7)
    assert found.http == HttpEndpoint(bidirectional=True, headers=(("X-Key", "k"),), compression="zstd")
    assert (greeter.type, greeter.documentation, greeter.metadata) == (
        ServiceType.SERVICE, "says hello", (("team", "a"),)
    )  # fmt: skip
    assert greeter.options.inactivity_timeout_ms == 1000
    assert greeter.handlers[0].input.content_type == "*/*"
    assert greeter.handlers[0].output.content_type == "application/json"
    assert (cart.options.retry_factor, cart.options.retry_max_attempts, cart.options.retry_on_max_attempts) == (
        1.5, 9, "kill"
    )  # fmt: skip
    assert cart.options.eager_state == ("total",)
    add, total = cart.handlers
    assert (add.type, add.input.required, json.loads(add.input.json_schema)) == (HandlerType.EXCLUSIVE, True, schema)
    assert (total.type, total.input.content_type, total.options.ingress_private) == (HandlerType.SHARED, None, True)
    assert [each.type for each in signup.handlers] == [HandlerType.WORKFLOW_RUN, HandlerType.WORKFLOW_SHARED]
    (head,) = server.heads
    assert (head.method, head.path, head.headers[b"x-key"]) == (b"GET", b"/discover", b"k")
    assert head.headers[b"accept"].count(b"endpointmanifest.v") == 5


WRONG: dict[str, tuple[object, str, str]] = {
    "no JSON": (b"<html>", "not JSON", "META0013"),
    "nothing": (b"", "not JSON", "META0013"),
    "a list": ([], "a list where an object", "META0013"),
    "deep JSON": (b"[" * 100_000, "not JSON", "META0013"),
    "without services": (manifest() | {"services": None}, "services is missing", "META0013"),
    "without a mode": (manifest(protocolMode=None), "protocolMode is missing", "META0013"),
    "an unknown mode": (manifest(protocolMode="SMOKE"), 'protocolMode is "SMOKE"', "META0013"),
    "a version as text": (manifest(minProtocolVersion="5"), 'minProtocolVersion is "5"', "META0013"),
    "a version that is true": (manifest(minProtocolVersion=True), "minProtocolVersion is true", "META0013"),
    "old versions": (manifest(minProtocolVersion=1, maxProtocolVersion=4), "this node supports 5 to 7", "META0012"),
    "new versions": (manifest(minProtocolVersion=8, maxProtocolVersion=9), "this node supports 5 to 7", "META0012"),
    "versions upside down": (manifest(minProtocolVersion=7, maxProtocolVersion=5), "this node supports", "META0012"),
    "a service twice": (manifest(service(), service()), "'Greeter' is listed twice", "META0013"),
    "a handler twice": (manifest(service(handlers=[{"name": "a"}, {"name": "a"}])), "'a' is listed twice", "META0013"),
    "a service that is none": (manifest(7), "services[0] is 7, it must be an object", "META0013"),
    "a name that is none": (manifest(service("a b")), "service name 'a b'", "META0013"),
    "a reserved name": (manifest(service("RestateThing")), "is reserved", "META0005"),
    "a nameless handler": (manifest(service(handlers=[{}])), "services[0].handlers[0].name is missing", "META0013"),
    "an unknown type": (manifest(service(ty="THING")), 'services[0].ty is "THING"', "META0013"),
    "a handler's type that can't be": (
        manifest(service(handlers=[{"name": "a", "ty": "EXCLUSIVE"}])), "a SERVICE allows", "",
    ),
    "a retention that does nothing": (
        manifest(service(handlers=[{"name": "a", "workflowCompletionRetention": 5}])), "for a workflow's main", "",
    ),
    "a body of no type": (
        manifest(service(handlers=[{"name": "a", "input": {"contentType": "json"}}])),
        'services[0].handlers[0].input.contentType is "json"', "",
    ),
    "a negative time": (manifest(service(abortTimeout=-1)), "services[0].abortTimeout is -1", "META0013"),
    "metadata of numbers": (manifest(service(metadata={"a": 1})), "services[0].metadata.a is 1", "META0013"),
    "half a character": (b'{"protocolMode": "\\ud800"}', "", "META0013"),
    "1,001 services": (manifest(*(service(f"S{n}") for n in range(1_001))), "allowed are 1 to 1000", "META0013"),
}  # fmt: skip


async def test_options_beyond_the_limits_are_clamped(server: ManifestServer) -> None:
    wide = {"abortTimeout": 2**62, "retryPolicyMaxAttempts": 0, "retryPolicyExponentiationFactor": 0.5}
    found = await server.ask(manifest(service(**wide, handlers=[{"name": "greet", "ty": "SHARED"}])))
    (greeter,) = found.services
    options = greeter.options
    assert (options.abort_timeout_ms, options.retry_max_attempts, options.retry_factor) == (YEAR_MS, 1, 1.0)
    assert greeter.handlers[0].type is HandlerType.SERVICE


@pytest.mark.parametrize("name", WRONG)
async def test_an_invalid_manifest_is_refused_with_its_cause(server: ManifestServer, name: str) -> None:
    body, expected, code = WRONG[name]
    with pytest.raises(DiscoveryError) as refused:
        await server.ask(body)
    assert expected in str(refused.value)
    assert refused.value.code == code


async def test_a_response_that_is_no_manifest_is_refused(server: ManifestServer) -> None:
    server.status, server.kind = 404, "text/plain"
    with pytest.raises(DiscoveryError, match="status 404") as refused:
        await server.ask(b"nope")
    assert refused.value.code == discovery.UNREACHABLE
    server.status = 401
    with pytest.raises(DiscoveryError, match="does it expect signed requests"):
        await server.ask(b"")
    server.status = 415
    with pytest.raises(DiscoveryError, match=r"holdfast.serve is registered as 127.0.0.1:\d+"):
        await server.ask(b"this port speaks gRPC")
    server.status, server.kind = 200, "text/html"
    with pytest.raises(DiscoveryError, match="text/html, which is not an SDK"):
        await server.ask(b"<html>")


async def test_registering_has_a_deadline_and_a_limit(server: ManifestServer) -> None:
    server.silent = True
    with pytest.raises(DiscoveryError, match=r"did not answer within 0\.2 s"):
        await server.ask(manifest(), timeout_s=0.2)
    server.silent, server.ends, server.endless = False, False, True
    with pytest.raises(DiscoveryError, match=f"more than {discovery.MANIFEST_BYTES_MAX} bytes"):
        await server.ask(b"[")


async def test_an_http_1_server_is_distinguished_from_an_unreachable_one(closed_port: int) -> None:
    async def old(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        if b"HTTP/2.0" in head:
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        else:
            mode = "REQUEST_RESPONSE" if b"/rr/" in head else "BIDI_STREAM"
            body = json.dumps(manifest(protocolMode=mode)).encode()
            writer.write(
                f"HTTP/1.1 200 OK\r\nContent-Type: {KIND}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
            )
        writer.close()

    listener = await asyncio.start_server(old, "127.0.0.1", 0)
    address = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    http = HttpEndpoints(HttpEnvironment(options=HttpOptions(connect_timeout_s=2)))
    with pytest.raises(DiscoveryError, match=r"HTTP/1\.1, not in HTTP/2") as refused:
        await discover_http(http, address, HttpEndpoint())
    assert refused.value.code == discovery.OVER_HTTP_1
    with pytest.raises(DiscoveryError, match=r"which HTTP/1\.1 can't do") as refused:
        await discover_http(http, address, HttpEndpoint(http_1=True))
    assert refused.value.code == discovery.HALF_DUPLEX
    found = await discover_http(http, f"{address}/rr", HttpEndpoint(http_1=True))
    assert found.http == HttpEndpoint(bidirectional=False, http_1=True)
    listener.close()
    with pytest.raises(DiscoveryError, match="can't be reached") as refused:
        await discover_http(http, f"http://127.0.0.1:{closed_port}", HttpEndpoint())
    assert refused.value.code == discovery.UNREACHABLE
    await http.close()


@pytest.mark.parametrize(
    "header", [("x-restate-id", "1"), ("Host", "a"), ("a b", "c"), ("a", "b\r\nc: d"), ("a", " b")]
)
async def test_headers_that_would_break_a_request_are_refused(server: ManifestServer, header: tuple[str, str]) -> None:
    with pytest.raises(DiscoveryError, match="additional header"):
        await server.ask(manifest(), headers=(header,))


@pytest.mark.parametrize(
    ("given", "normal"),
    [
        ("HTTP://Example.COM:80/", "http://example.com"),
        ("https://example.com:443/a/b/", "https://example.com/a/b"),
        ("http://[::1]:9080", "http://[::1]:9080"),
        ("http://bücher.example/ä", "http://xn--bcher-kva.example/%C3%A4"),
        ("arn:aws:lambda:eu-central-1:123456789012:function:f:1",) * 2,
    ],
)
def test_addresses_are_normalised(given: str, normal: str) -> None:
    assert normal_http_address(given) == normal
    assert normal_http_address(as_uri(normal)) == normal


def test_an_address_is_shown_with_a_path() -> None:
    shown = {"http://app:9080": "http://app:9080/", "http://app/x": "http://app/x", "grpcs://app:1": "grpcs://app:1"}
    assert {address: as_uri(address) for address in shown} == shown


@pytest.mark.parametrize(
    "address",
    [
        "http://", "http://h:0", "http://h:99999", "http://u:p@h", "http://h/?a=1", "http://h/#a", "http://h h/",
        "http://[::1", "arn:aws:lambda:eu-central-1:123456789012:function:f", "arn:aws:s3:::b", "http://" + "a" * 3_000,
    ],
)  # fmt: skip
def test_malformed_addresses_are_refused(address: str) -> None:
    with pytest.raises(ValueError, match=r"URI|ARN|version"):
        normal_http_address(address)
