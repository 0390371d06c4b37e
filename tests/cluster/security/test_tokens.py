"""The file of tokens: which tokens are valid, including while the file has an error."""

import logging
import textwrap

import pytest

from holdfast_cluster.core.http.message import Head, Request
from holdfast_cluster.core.security import tokens as module
from holdfast_cluster.core.security.guards import guard_http
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.tokens import (
    Refusal,
    Tokens,
    TokensError,
    make_token,
)
from tests.cluster.security.token_files import ADA, BOB, entry, refusal


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "RELOAD_INTERVAL_SECONDS", 0.0)
    path = tmp_path / "tokens.toml"
    path.write_text(entry(ADA) + entry(BOB))
    return path


@pytest.mark.parametrize("remains", ["", textwrap.indent(entry(BOB), "# ")], ids=["deleted", "commented out"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be", "cp1252"])
def test_a_removed_token_is_revoked_even_if_the_file_is_invalid(file, remains, encoding):
    tokens = Tokens(str(file))
    file.write_text("# L'équipe\n" + entry(ADA).rstrip() + " # hers\n" + remains + "[carl\n", encoding)
    assert refusal(tokens, ADA) is None, "no outage because of a typing error"
    assert refusal(tokens, BOB) is Refusal.UNKNOWN
    file.write_text(entry(ADA) + entry(BOB), "utf-16")
    assert refusal(tokens, BOB) is Refusal.UNKNOWN, "a file that can't be decoded grants nothing"


@pytest.mark.parametrize(
    ("expires", "refused"),
    [("2020-01-31", Refusal.EXPIRED), ("2120-01-31T08:00:00Z", None), ("'2020-01-31'", Refusal.EXPIRED)],
)
def test_a_token_expires_at_the_time_in_its_entry(file, expires, refused):
    file.write_text(entry(ADA, "Read-Only", f"expires = {expires}"))
    assert refusal(Tokens(str(file)), ADA) is refused


def test_a_world_writable_file_is_refused(file):
    file.chmod(0o666)
    with pytest.raises(TokensError, match=r"every user of this machine may write it.*chmod o-w"):
        Tokens(str(file))


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("[ada]\nrole = 'admin'\n", r"\[ada\] has no sha256"),
        ("role = 'admin'\n", "role is outside of an entry"),
        (entry(ADA, "admin", "expires = 'soon'"), "expires = 'soon': expected a date, as in 2027-01-31"),
    ],
)
def test_errors_in_the_file_are_reported(file, content, words):
    file.write_text(content)
    with pytest.raises(TokensError, match=words):
        Tokens(str(file))


def test_a_request_with_a_cached_head_needs_a_token_that_is_still_valid(file):
    tokens, seen = Tokens(str(file)), []

    def handler(request, responder):
        request.head.remember(lambda body, responder: seen.append(body) or True, len(request.body))

    first = Request(b"POST", b"/", {b"authorization": f"Bearer {BOB}".encode()}, b"1")
    first.head = Head(first, b"")
    guard_http(handler, tokens, Permission.READ)(first, None)
    assert first.head.fast_path(b"2", None)
    file.write_text(entry(ADA))
    assert not first.head.fast_path(b"3", None)
    assert seen == [b"2"]
    assert not tokens.refused.total(), "the refusal is counted by the ordinary path, which handles the request next"


def test_refusals_are_logged_at_a_limited_rate_and_without_the_secret(file, caplog):
    caplog.set_level(logging.WARNING)
    tokens = Tokens(str(file))
    stranger = make_token("eve")
    for _ in range(100):
        refusal(tokens, stranger)
    assert tokens.refused[Refusal.UNKNOWN] == 100
    [line] = [record.getMessage() for record in caplog.records]
    assert "a request with a token of 'eve' was refused" in line
    assert stranger not in line
