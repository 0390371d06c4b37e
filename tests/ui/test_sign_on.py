"""The web UI, `holdfast login` and the official MCP client sign on at npm's oidc-provider, in Chromium."""

import asyncio
import json
import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import AsyncMock
from urllib.parse import parse_qsl, urlsplit

import httpx2
import pytest
from mcp import Client
from mcp.client.auth import AuthorizationCodeResult, OAuthClientProvider
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.auth import OAuthClientMetadata

from benchmarks.harness.processes import Process, free_ports
from holdfast_cluster.core.security.tokens import make_token
from tests.cluster.real_node import start_node
from tests.cluster.security.fake_provider import write_sign_on
from tests.cluster.security.tenants import http
from tests.cluster.security.token_files import entry
from tests.shared_nodes import shared
from tests.system.mcp_gateway.gateways import APP, HttpGateway
from tests.tools import tool
from tests.ui.conftest import press
from tests.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.needs("node", "oidc-provider")]
SIGN_ON = "Continue with single sign-on"


@pytest.fixture(scope="module")
def site():
    """The UI is on localhost and the provider on 127.0.0.1, which are different sites to a browser."""
    with TemporaryDirectory(prefix="holdfast-", ignore_cleanup_errors=True) as name, ExitStack() as stack:
        directory, port, token = Path(name), free_ports(1), make_token("root")
        for file, text in (("secret", "s3cret+/:%"), ("root.token", token), ("tokens.toml", entry(token, "admin"))):
            (directory / file).write_text(text)
        clients = 'client_secret_file = "secret"\ncli_client_id = "cli"\n'
        file = write_sign_on(directory, f"http://127.0.0.1:{port}", before=clients)
        node = start_node(
            directory, "--set", f"security.sign_on={file}", "--set", f"security.tokens={name}/tokens.toml"
        )
        stack.callback(node.process.kill)
        ui = f"http://localhost:{node.admin}/ui/"
        command = ["node", str(Path(__file__).with_name("oidc_provider.cjs")), str(port), f"{ui}callback"]
        provider = Process("provider", command, directory / "provider.log", {"NODE_PATH": tool("oidc-provider")})
        provider.start()
        stack.callback(provider.kill)
        stack.callback(node.app(directory / "app.sock", f"-m {APP}").kill)
        as_root = ("--token-file", f"{name}/root.token")
        node.done("deployments", "register", f"unix:{name}/app.sock", "--namespace", "staging", *as_root)
        eventually(lambda: "listening" in provider.log.read_text(), "the provider listens", process=provider)
        yield shared(SimpleNamespace(node=node, ui=ui, file=file, as_root=as_root), node.address, token=token)


def identify(page, user):
    page.get_by_label("User").fill(user)
    page.get_by_label("User").press("Enter")


def test_the_ui_returns_to_its_page_and_only_activity_renews_the_session(site, page):
    renewals = []
    page.on("request", lambda request: request.method == "PATCH" and renewals.append(request))
    page.clock.install()
    page.goto(f"{site.ui}ns/production/invocations?status=running")
    press(page, SIGN_ON)
    identify(page, "developers")
    page.get_by_title("oidc:developers@example.com").wait_for()
    assert page.url == f"{site.ui}ns/production/invocations?status=running"
    session = page.evaluate("""async () => (await import("/ui/api.js")).session()""")
    assert (session["role"], session["namespaces"]) == ("read-only", ["staging", "production"])
    (cookie,) = page.context.cookies(site.ui)

    page.get_by_role("heading", name="Invocations").wait_for()
    page.clock.fast_forward("05:00")
    with page.expect_response(lambda response: len(renewals) > 1 and response.request == renewals[-1]) as renewed:
        page.keyboard.press("Shift")
    assert (renewed.value.status, len(renewals)) == (200, 2)

    press(page, "Sign out")
    page.get_by_role("button", name=SIGN_ON).wait_for()
    assert http(site.node.admin, "GET", "/ui/api/version", cookie=f"holdfast={cookie['value']}").status == 401


def test_the_ui_explains_a_failed_sign_in(site, page):
    page.goto(f"{site.ui}callback?code=a&state=b")
    page.get_by_text("another browser").wait_for()
    press(page, SIGN_ON)
    identify(page, "guests")
    page.get_by_text("no grant").wait_for()


def test_commands_use_and_renew_a_login_until_logout(site, page, tmp_path, monkeypatch):
    node, opened = site.node, queue.SimpleQueue()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr("webbrowser.open", opened.put)

    def log_in(user):
        page.context.clear_cookies()
        with ThreadPoolExecutor() as threads:
            result = threads.submit(node.cli, "login", "--timeout", "2m")
            page.goto(opened.get(timeout=SECONDS_MAX))
            identify(page, user)
            page.get_by_text("You can close this page").wait_for()
            return result.result()

    def services(*options):
        return node.cli("services", "list", "--namespace", "staging", *options)

    assert "no grant" in log_in("guests").err
    assert "holdfast login" in services().err
    assert log_in("developers").code == 0
    assert "shop" in services().out
    assert services("--address", f"localhost:{node.grpc}").code == 1, "the login is for one address"
    (stored,) = tmp_path.rglob("*.json")
    assert stored.stat().st_mode & 0o077 == 0

    assert all(node.done(command, "--dry-run").startswith("would") for command in ("login", "logout"))
    first = node.done("login", "--print-token")
    stored.write_text(json.dumps(json.loads(stored.read_text()) | {"expires_s": 0}))
    assert "shop" in services().out
    assert node.done("login", "--print-token") != first

    copy = json.dumps(json.loads(stored.read_text()) | {"expires_s": 0})
    node.done("logout")
    assert services().code == 1
    stored.write_text(copy)
    assert "invalid_grant" in services().err


def test_an_assistant_needs_only_the_url_of_the_gateway(site, page):
    opened, returned = queue.SimpleQueue(), queue.SimpleQueue()
    storage = AsyncMock(**{"get_tokens.return_value": None, "get_client_info.return_value": None})

    async def callback():
        return AuthorizationCodeResult(**await asyncio.to_thread(returned.get, timeout=SECONDS_MAX))

    async def call(url, redirect_uri):
        metadata = OAuthClientMetadata(redirect_uris=[redirect_uri], token_endpoint_auth_method="none")
        auth = OAuthClientProvider(url, metadata, storage, AsyncMock(side_effect=opened.put), callback)
        async with (
            httpx2.AsyncClient(auth=auth, timeout=SECONDS_MAX, trust_env=False) as connection,
            Client(streamable_http_client(url, http_client=connection), mode="legacy") as client,
        ):
            return await client.call_tool("shop-greet", {"input": "Ada"})

    gateway = HttpGateway(
        site.node.directory, site.node.grpc, *site.as_root, "--namespace", "staging", sign_on=site.file
    )
    with gateway, ThreadPoolExecutor() as threads:
        result = threads.submit(asyncio.run, call(gateway.url, f"http://127.0.0.1:{gateway.port}/health"))
        page.goto(opened.get(timeout=SECONDS_MAX))
        identify(page, "developers")
        page.wait_for_url(lambda url: "/health?" in url)
        returned.put(dict(parse_qsl(urlsplit(page.url).query)))
        assert "Hello Ada" in result.result().content[0].text
        token = storage.set_tokens.call_args.args[0].access_token
        assert http(site.node.admin, "GET", "/version", token=token, holdfast_namespace="staging").status == 401
