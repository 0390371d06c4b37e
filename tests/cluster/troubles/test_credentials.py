"""A file that can't be reloaded, and a credential in use that expires, are warnings until they are fixed."""

import time
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.security import tokens
from holdfast_cluster.core.security.security import Security, open_security
from holdfast_cluster.core.troubles.kinds import WARNING, kind_name
from holdfast_cluster.core.troubles.node_troubles import NodeTroubles
from holdfast_cluster.node.troubles.credential_troubles import find_credential_troubles
from holdfast_partition_processor.endpoints.http.request_identity import make_key
from holdfast_proto.system import followed_files
from tests.cluster.security.certificates import DAY, Authority
from tests.cluster.security.token_files import ADA, BOB, entry, refusal
from tests.cluster.troubles.test_certificates import issued

SETTINGS = ("certificate", "key", "node_certificate", "node_key", "node_ca", "endpoint_ca", "tokens", "identity_key")


@pytest.fixture
def files(tmp_path: Path) -> dict[str, Path]:
    authority = Authority(tmp_path)
    clients, nodes = (authority.files("n1", ends_in=90 * DAY) for _ in range(2))
    paths = (clients.certificate, clients.key, nodes.certificate, nodes.key, nodes.ca, Authority(tmp_path, "apps").file)
    found = dict(zip(SETTINGS, map(tmp_path.joinpath, (*paths, "tokens.toml", "identity.pem")), strict=True))
    found["tokens"].write_text(entry(ADA))
    found["identity_key"].write_bytes(make_key())
    return found


@pytest.fixture
def security(files: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> Security:
    monkeypatch.setattr(tokens, "RELOAD_INTERVAL_SECONDS", 0)
    return open_security(load(None, {}, {f"security.{name}": str(path) for name, path in files.items()}))


def warnings(security: Security) -> dict[str, str]:
    troubles = NodeTroubles("n1")
    troubles.add(partial(find_credential_troubles, security))
    assert all(each.severity == WARNING for each in troubles.find()), "`holdfast status` must still exit with 0"
    return {kind_name(each.kind): each.summary for each in troubles.find()}


@pytest.mark.parametrize("setting", SETTINGS)
def test_an_unusable_file_is_a_trouble_without_any_request_until_it_is_repaired(security, files, setting) -> None:
    path, original = files[setting], files[setting].read_bytes()
    for damage in (partial(path.write_text, "[unfinished"), path.unlink):
        damage()
        assert str(path) in warnings(security)["reload_failing"]
        path.write_bytes(original)
        assert warnings(security) == {}


def test_a_reload_is_repeated_although_the_file_has_not_changed_again(security, files, monkeypatch) -> None:
    monkeypatch.setattr(followed_files, "RETRY_SECONDS", 0)
    files["tokens"].write_text(entry(BOB, "operator"))
    with mock.patch.object(tokens, "read", side_effect=PermissionError):
        assert list(warnings(security)) == ["reload_failing"]
    assert (warnings(security), refusal(security.tokens, BOB)) == ({}, None)


def test_a_revoked_token_does_not_return_when_the_invalid_file_vanishes(security, files) -> None:
    for damage in (partial(files["tokens"].write_text, "[unfinished"), files["tokens"].unlink):
        damage()
        assert refusal(security.tokens, ADA) is tokens.Refusal.UNKNOWN


def test_a_token_that_was_pasted_into_the_file_is_not_quoted(security, files, caplog) -> None:
    files["tokens"].write_text(f"[{ADA}]\n")
    assert ADA not in warnings(security)["reload_failing"] + caplog.text


@pytest.mark.parametrize(("days", "words"), [(6, "'ada' is valid only until"), (-1, "'ada' expired"), (8, "")])
def test_only_a_token_in_use_warns_and_only_until_it_is_replaced(security, files, days, words) -> None:
    expires = f"expires = {(datetime.now(UTC) + days * DAY).isoformat()}"
    files["tokens"].write_text(entry(ADA, "admin", expires) + entry(BOB, "admin", expires))
    refusal(security.tokens, tokens.make_token("bob"))  # This one has only the name.
    assert warnings(security) == {}
    refusal(security.tokens, ADA)
    summary = warnings(security).get("token_expiring", "")
    assert (bool(summary), words in summary, "bob" in summary) == (bool(words), True, False)
    files["tokens"].write_text(entry(tokens.make_token("ada"), "admin", expires))
    assert warnings(security) == {}


def test_a_token_is_in_use_for_a_little_over_a_day(security, files) -> None:
    files["tokens"].write_text(entry(ADA, "admin", "expires = 2020-01-31"))
    refusal(security.tokens, ADA)
    for hours, expected in ((24, ["token_expiring"]), (26, [])):
        with mock.patch("time.time", return_value=time.time() + hours * 3_600):
            assert list(warnings(security)) == expected


@pytest.mark.parametrize(("days", "is_reported"), [([20], True), ([-1], True), ([-1, 40], False)])
def test_the_last_authority_for_apps_warns(security, files, days, is_reported) -> None:
    files["endpoint_ca"].write_bytes(b"".join(issued("apps", "apps", each) for each in days))
    assert list(warnings(security)) == ["certificate_expiring"] * is_reported
