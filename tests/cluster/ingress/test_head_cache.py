"""A request whose head resembles a cached one is read exactly as the parser would read it."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest

from holdfast_cluster.core.http import head_cache
from holdfast_cluster.core.http.http1_connection import Http1Connection
from holdfast_cluster.core.http.server_state import ServerState
from tests.cluster.ingress.raw_http import LIMITS

REST = b" HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer secret\r\ncontent-length: 2\r\n\r\nhi"


class Listener:
    """Records the requests that reach the handler, and the statuses of all responses."""

    def __init__(self):
        self.state = ServerState("test", self._handle, LIMITS)

    def _handle(self, request, responder):
        self._seen.append((request.method, request.target, dict(request.headers), request.body))
        self._seen.append(responder.connection_header)
        request.headers.pop(b"authorization", None)  # The guard of tokens does this.
        responder.respond(200, b"")

    def read(self, data):
        self._seen = []
        self.state.answers.clear()
        connection = Http1Connection(self.state)
        connection.connection_made(Mock())
        connection.data_received(data)
        connection.connection_lost(None)
        return self._seen, dict(self.state.answers)


def warmed(rest=REST, method=b"POST"):
    listener = Listener()
    for target in (b"/one", b"/two"):
        listener.read(method + b" " + target + rest)
    return listener


async def test_a_new_target_with_known_headers_is_not_parsed(monkeypatch):
    listener, expected = warmed(), Listener().read(b"POST /orders/17/run?delay=1s" + REST)
    monkeypatch.setattr(Http1Connection, "_feed", Mock(side_effect=AssertionError))
    for _ in range(3):
        assert listener.read(b"POST /orders/17/run?delay=1s" + REST) == expected
    assert expected[1] == {200: 1}


@pytest.mark.parametrize("pattern", [b"%b", b"/%b", b"/a%bb", b"/a?%b", b"/a?b=%b#c"])
async def test_each_byte_in_a_target_is_treated_as_the_parser_treats_it(pattern):
    listener = warmed()
    for byte in range(256):
        data = b"POST " + pattern % bytes((byte,)) + REST
        assert listener.read(data) == Listener().read(data), data


async def test_a_long_target_is_refused_although_its_headers_are_cached():
    listener = warmed()
    for size in range(LIMITS.header_bytes_max - 100, LIMITS.header_bytes_max + 10):
        data = b"POST /" + b"a" * size + REST
        assert listener.read(data) == Listener().read(data)
    assert listener.read(data)[1] == {431: 1}


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.slow
async def test_random_requests_are_read_alike_with_and_without_the_cache(seed, monkeypatch):
    monkeypatch.setattr(head_cache, "HEADS_MAX", 20)
    rng, listener = random.Random(seed), Listener()
    lines = [
        *(b"connection: close", b"connection: keep-alive", b"connection: upgrade\r\nupgrade: h2c", b"host: y"),
        *(b"content-length: 2", b"content-length: 3", b"transfer-encoding: chunked", b"expect: 100-continue", b"a: b"),
    ]
    sections = [
        b"\r\n".join([rng.choice((b" HTTP/1.1", b" HTTP/1.1", b" HTTP/1.0")), b"host: x", *rng.sample(lines, k=count)])
        for count in (0, 1, 1, 2, 2)
    ]
    for _ in range(500):
        method = rng.choice((b"POST", b"POST", b"GET", b"HEAD", b"CONNECT", b"FETCH"))
        target = rng.choice((b"/a", b"/%d" % rng.randrange(100), b"http://x/a", b"*", b"/a b"))
        body = rng.choice((b"", b"hi", b"hi", b"hi!", b"2\r\nhi\r\n0\r\n\r\n", b"hiGET /next" + REST))
        data = method + b" " + target + rng.choice(sections) + b"\r\n\r\n" + body
        assert listener.read(data) == Listener().read(data), data
    assert len(listener.state.head_cache.heads) <= 20
