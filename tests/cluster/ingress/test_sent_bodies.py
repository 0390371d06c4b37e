"""JSON bodies as browsers, shells and spreadsheets send them, to a real node."""

import gzip
import zlib

import pytest

from holdfast_cluster.core.ingress.payloads import signal_value
from holdfast_cluster.core.routing.ingress_error import IngressError
from tests.cluster.ingress.raw_http import ask

JSON = "application/json"
NAME = '"Zoë"'
MIB = 1024 * 1024


@pytest.mark.parametrize(
    ("body", "headers"),
    [
        (NAME.encode("utf-8-sig"), {"content_type": JSON}),
        (NAME.encode("utf-16"), {"content_type": JSON}),
        (NAME.encode("utf-16-le"), {"content_type": JSON}),
        (f"\r\n{NAME}\r".encode(), {"content_type": JSON}),
        (NAME.encode("latin-1"), {"content_type": f"{JSON}; charset=ISO-8859-1"}),
        (NAME.encode(), {"content_type": f'{JSON};charset="utf8"'}),
        (gzip.compress(NAME.encode(), mtime=0), {"content_type": JSON, "content_encoding": "gzip"}),
        (zlib.compress(NAME.encode("utf-16")), {"content_type": JSON, "content_encoding": "Deflate"}),
    ],
)
async def test_the_handler_receives_plain_utf8_json(real, body, headers):
    answer = await ask(real.http, "POST", "/greeter/greet", body, **headers)
    assert (answer.status, answer.body.decode()) == (200, '"Hello Zoë"')


@pytest.mark.parametrize(
    ("encoding", "content_type"),
    [("utf-8", JSON), ("utf-8-sig", JSON), ("utf-16", JSON), ("latin-1", f"{JSON}; charset=latin1")],
)
async def test_a_signature_can_be_checked_over_the_bytes_as_they_were_sent(real, encoding, content_type):
    body = NAME.encode(encoding)
    answer = await ask(real.http, "POST", "/greeter/signed", body, content_type=content_type)
    assert (answer.status, answer.body) == (200, body)


async def test_a_handler_that_takes_bytes_receives_them_unchanged(real):
    sent = gzip.compress(b"signed", mtime=0)
    headers = {"content_type": "application/octet-stream", "content_encoding": "gzip"}
    assert (await ask(real.http, "POST", "/greeter/echo", sent, **headers)).body == sent


@pytest.mark.parametrize(
    ("body", "headers", "status", "expected_text"),
    [
        (b'"x"', {"content_encoding": "br"}, 415, "content-encoding 'br' is not supported"),
        (b'"x"', {"content_encoding": "gzip"}, 400, "not valid gzip data"),
        (gzip.compress(b'"x"' * 99, mtime=0)[:-9], {"content_encoding": "gzip"}, 400, "truncated gzip"),
        (
            gzip.compress(bytes(40 * MIB), mtime=0),
            {"content_encoding": "gzip"},
            413,
            "unpacked, the body has more",
        ),
        (b'"\xeb"', {"content_type": f"{JSON}; charset=utf-8"}, 400, "the body is not UTF-8"),
        (b'"\xeb"', {}, 400, "the body is not UTF-8: save it as UTF-8"),
        (b'"\xeb"', {"content_type": f"{JSON}; charset=klingon"}, 400, "unknown character set 'klingon'"),
    ],
)
async def test_an_undecodable_body_is_refused_with_the_reason(real, body, headers, status, expected_text):
    answer = await ask(real.http, "POST", "/greeter/greet", body, **{"content_type": JSON} | headers)
    assert (answer.status, expected_text in answer.json["message"]) == (status, True), answer


def test_a_signal_in_an_undeclared_charset_is_refused():
    with pytest.raises(IngressError, match="save it as UTF-8"):
        signal_value({}, b'"Zo\xeb"', MIB)


@pytest.mark.parametrize(
    ("encoding", "declared", "status", "expected_text"),
    [
        ("utf-8-sig", "", 200, "Zoë"),
        ("utf-16", "", 200, "Zoë"),
        ("latin-1", "; charset=latin1", 200, "Zoë"),
        ("latin-1", "", 400, "save it as UTF-8"),
    ],
)
async def test_the_admin_api_reads_bodies_like_the_ingress(real, encoding, declared, status, expected_text):
    body = """{"query": "SELECT 'Zoë' AS name"}""".encode(encoding)
    answer = await ask(real.admin, "POST", "/query", body, content_type=JSON + declared, accept=JSON)
    assert (answer.status, expected_text in str(answer.json)) == (status, True), answer


async def test_a_target_nested_too_deeply_is_a_bad_request(real):
    answer = await ask(real.http, "POST", "/restate/attach", b'{"target":' + b"[" * 2_000_000, content_type=JSON)
    assert (answer.status, "nested too deeply" in answer.json["message"]) == (400, True)
