"""Access control of the web UI: the cookie, roles, and cross-origin requests."""

from __future__ import annotations

import os
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.cluster.real_node import RealNode, start_node
from tests.cluster.security.tenants import session_cookie
from tests.shared_nodes import shared
from tests.ui.conftest import open_page

pytestmark = pytest.mark.slow


def http_request(port: int, method: str, path: str, body: bytes = b"", **headers: str) -> tuple[int, bytes, str]:
    """Send a request and return the status, the body and the Set-Cookie header."""
    connection = HTTPConnection("127.0.0.1", port, timeout=20)
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    found = response.status, response.read(), response.getheader("set-cookie", "")
    connection.close()
    return found


@pytest.fixture(scope="module")
def guarded() -> Iterator[tuple[RealNode, dict[str, str]]]:
    """A node that requires tokens, and a token for each role."""
    with TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name:
        os.chmod(name, 0o700)
        file = Path(name) / "tokens.toml"
        outside = RealNode(Path(name), None)  # type: ignore[arg-type]
        tokens = {
            role: outside.done("token", role, "--role", role, "--file", str(file))
            for role in ("read-only", "operator", "admin", "ingress")
        }
        node = start_node(Path(name), "--set", f"security.tokens={file}")
        app = node.app(Path(name) / "app.sock", "-m tests.ui.shop")
        node.environment["HOLDFAST_TOKEN"] = tokens["admin"]
        node.done("deployments", "register", f"unix:{name}/app.sock")
        yield shared((node, tokens), node.address, token=tokens["admin"])
        app.stop()
        node.process.stop()


def test_the_cookie_grants_the_permissions_of_its_token_only_below_ui(
    guarded: tuple[RealNode, dict[str, str]],
) -> None:
    node, tokens = guarded
    assert http_request(node.admin, "GET", "/ui/")[0] == 200
    assert http_request(node.admin, "GET", "/ui/api/services")[0] == 401
    assert http_request(node.admin, "POST", "/ui/session", b"hf_no_aaaaaaaaaaaaaaaaaaaaaaaaaa")[0] == 401
    cookie = http_request(node.admin, "POST", "/ui/session", tokens["read-only"].encode())[2]
    assert {"HttpOnly", "SameSite=Strict"} <= {part.strip() for part in cookie.split(";")}
    assert "Path" not in cookie, "the browser's default is the pages' directory, wherever a proxy serves them"
    sent = {"cookie": cookie.partition(";")[0]}
    assert http_request(node.admin, "GET", "/ui/api/services", **sent)[0] == 200
    assert http_request(node.admin, "GET", "/services", **sent)[0] == 401, "only below /ui"
    kill_path = "/ui/api/invocations/inv_1/kill"
    assert http_request(node.admin, "PATCH", kill_path, **sent)[0] == 403, "the role does not allow it"
    assert http_request(node.admin, "POST", "/ui/call/stock/a/left", **sent)[0] == 403
    token_as_cookie = {"cookie": f"holdfast={tokens['operator']}"}
    assert http_request(node.admin, "GET", "/ui/api/services", **token_as_cookie)[0] == 401
    operator = {"cookie": session_cookie(node.admin, tokens["operator"])}
    assert http_request(node.admin, "PATCH", kill_path, **operator)[0] == 400, "it may; there is no such id"
    assert http_request(node.admin, "POST", "/ui/call/stock/a/left", **operator)[1] == b"1000"
    assert http_request(node.admin, "PATCH", "/ui/api/services/stock/state", b"{}", **operator)[0] == 403


@pytest.mark.parametrize("header", [{"origin": "http://evil.example"}, {"sec-fetch-site": "cross-site"}])
def test_pages_of_other_origins_are_refused(guarded: tuple[RealNode, dict[str, str]], header: dict[str, str]) -> None:
    node, tokens = guarded
    sent = {"cookie": session_cookie(node.admin, tokens["admin"]), **header}
    for method, path in (("GET", "/ui/api/services"), ("POST", "/ui/call/stock/a/left"), ("POST", "/ui/session")):
        assert http_request(node.admin, method, path, **sent)[0] == 403


def test_after_sign_in_forbidden_actions_are_not_offered(guarded: tuple[RealNode, dict[str, str]], page: Any) -> None:
    node, tokens = guarded
    open_page(page, node, "services/stock/left")
    page.get_by_label("Token").fill("hf_wrong_aaaaaaaaaaaaaaaaaaaaaaaa")
    page.get_by_role("button", name="Sign in").click()
    page.get_by_text("unknown token").wait_for()
    page.get_by_label("Token").fill(tokens["read-only"])
    page.get_by_role("button", name="Sign in").click()
    page.get_by_text("Effective settings").wait_for()
    assert not page.get_by_role("button", name="Call", exact=True).count()
    assert page.evaluate("document.cookie") == ""
    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("Token").wait_for()


def test_the_sign_in_form_retains_its_input_beyond_the_retry_interval(
    guarded: tuple[RealNode, dict[str, str]], page: Any
) -> None:
    node, tokens = guarded
    open_page(page, node)
    page.get_by_label("Token").fill(tokens["read-only"])
    page.wait_for_timeout(3_500)  # pages that fail are loaded again after 3 s
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("heading", name="Home").wait_for()
