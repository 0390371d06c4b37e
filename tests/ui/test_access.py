"""Browsers on a node that requires tokens: restricted tokens, signed URLs, and the UI behind nginx and Traefik."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from benchmarks.harness.processes import ROOT, Process, free_ports
from holdfast import Credentials, SyncClient
from tests.cluster.security.tenants import FOREIGN, SECRET, Tenants, http, serving_tenants, session_cookie
from tests.shared_nodes import shared
from tests.tools import tool
from tests.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

HOST = "ops.example.test"
"""Over plain HTTP, browsers send this name no Sec-Fetch-Site, unlike localhost. The browser resolves it to loopback."""


@pytest.fixture(scope="module")
def app_port() -> Iterator[int]:
    """The port of a web app that serves an empty page."""
    with TemporaryDirectory() as directory:
        Path(directory, "index.html").write_text("<!doctype html><title>App</title>")
        with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)) as server:
            threading.Thread(target=server.serve_forever).start()
            yield server.server_port
            server.shutdown()


@pytest.fixture(scope="module")
def site(app_port: int) -> Iterator[Tenants]:
    settings = ("node.partitions=2", f"ingress.allowed_origins=http://localhost:{app_port}")
    with (
        TemporaryDirectory(prefix="holdfast-", ignore_cleanup_errors=True) as name,
        serving_tenants(Path(name), 1, *settings) as site,
    ):
        site.populate(site.own)
        site.populate(site.other)
        yield shared(site, site.node.address, token=site.tokens["admin"])


@pytest.fixture(scope="module")
def browser(browser: Any) -> Iterator[Any]:
    arguments = [f"--host-resolver-rules=MAP {HOST} 127.0.0.1", "--no-proxy-server"]
    launched = browser.browser_type.launch(executable_path=tool("chromium"), args=arguments)
    yield launched
    launched.close()


def code_block(document: str, language: str) -> str:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / document).read_text(), re.DOTALL)[0]


def sign_in(page: Any, url: str, token: str) -> None:
    page.goto(url)
    page.get_by_label("Token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Sign out").wait_for()


# ---------------------------------------------------------------- signing in


def test_a_link_runs_no_handler_with_the_cookie(site: Tenants) -> None:
    opened = {"cookie": session_cookie(site.node.admin, site.tokens["operator"]), "sec_fetch_site": "none"}
    for method in ("GET", "HEAD"):
        assert http(site.node.admin, method, "/ui/call/vault/linked/store", **opened).status == 405
    assert site.rows("admin", "SELECT id FROM sys_invocation WHERE target_service_key = 'linked'") == []
    assert site.ingress("ingress", "GET", "/vault/called/store").status != 405, "programs may still use GET"


def test_an_expired_token_is_refused_at_sign_in_with_the_reason(site: Tenants, page: Any) -> None:
    page.goto(f"http://127.0.0.1:{site.node.admin}/ui/")
    page.get_by_label("Token").fill(site.tokens["expired"])
    page.get_by_role("button", name="Sign in").click()
    page.get_by_text(re.compile("has expired.*2020-01-31")).wait_for()
    assert page.context.cookies() == []


def test_the_header_of_the_pages_does_not_help_another_origin(site: Tenants) -> None:
    cookie = session_cookie(site.node.admin, site.tokens["admin"])
    sent = {"cookie": f'other={{"a": 1}}; {cookie}', "origin": "http://other.example"}
    ask = partial(http, site.node.admin, path="/ui/api/services", **sent)
    assert ask("GET", x_holdfast_ui="1").status == 200
    assert ask("GET", x_holdfast_ui="1", sec_fetch_site="cross-site").status == 403
    assert ask("OPTIONS", access_control_request_headers="x-holdfast-ui").status == 403, "so browsers don't send it"


# ---------------------------------------------------------------- restricted tokens


@pytest.mark.parametrize("token", ["operator-limited", "status-only-limited"])
@pytest.mark.sampled(2)
def test_every_page_works_and_shows_only_what_the_token_may_see(site: Tenants, page: Any, token: str) -> None:
    root = f"http://127.0.0.1:{site.node.admin}/ui/"
    sign_in(page, root, site.tokens[token])
    menu = page.locator("#nav .pages a").evaluate_all("links => links.map(link => link.href)")
    invocations = [f"{root}invocations/{site.own.invocations[each]}" for each in ("store", "crash", "hold")]
    details = [root + each for each in ("services/shop", "objects/shop/own", f"schedules/{site.own.schedule}")]
    for url in (*menu, *invocations, *details):
        page.goto(url)
        page.locator("main .page :is(h1, .empty)").first.wait_for()
        text = page.locator("body").inner_text()
        assert "Request failed" not in text, (url, text)
        assert url in menu or "Not allowed" not in text, (url, text)
        assert "No response" not in text, (url, text)
        assert not token.endswith("-limited") or FOREIGN not in text, url
        if token.startswith("status-only"):
            assert SECRET not in text, url
            assert url not in (*invocations, details[1]) or "hidden" in text.lower(), (url, text)


def test_a_limited_token_is_offered_no_rule_for_a_limit_of_the_whole_cluster(site: Tenants, page: Any) -> None:
    def declare(route: Any) -> None:
        document = route.fetch().json()
        limits = '[{"name": "model", "at_once": 1}, {"name": "shop/own", "at_once": 1}]'
        document["services"][0]["metadata"] = {"holdfast.limits": limits}
        route.fulfill(json=document)

    root = f"http://127.0.0.1:{site.node.admin}/ui/"
    sign_in(page, root, site.tokens["operator-limited"])
    page.route("**/api/services", declare)
    page.goto(f"{root}limits")
    page.get_by_role("row").filter(has_text="shop/own").get_by_role("button", name="Set…").wait_for()
    shared = page.get_by_role("row").filter(has_text="model")
    assert (shared.count(), shared.get_by_role("button").count()) == (1, 0)
    page.unroute_all(behavior="ignoreErrors")


def test_the_sign_in_form_does_not_poll_the_node(site: Tenants, page: Any) -> None:
    """Each such request would be logged and counted as refused."""
    requested: list[str] = []
    page.on("request", lambda request: requested.append(request.url))
    page.goto(f"http://127.0.0.1:{site.node.admin}/ui/jobs")
    page.get_by_label("Token").wait_for()
    assert [url for url in requested if "/api/" in url and "/api/jobs" not in url] == []


# ---------------------------------------------------------------- signed URLs


def test_the_example_of_the_manual_reads_a_stream_across_a_restart(site: Tenants, page: Any, app_port: int) -> None:
    with SyncClient(site.node.address, credentials=Credentials(token=site.tokens["ingress-limited"])) as client:
        invocation_id = site.send("shop/story/narrate")
        url = client.invocation(invocation_id).stream_url().replace("localhost", "127.0.0.1")

    def say(word: str) -> None:
        path = f"/holdfast/invocation/{invocation_id}/signal/word"
        assert site.ingress("ingress", "POST", path, word).status == 202

    def open_in(origin: str) -> None:
        page.goto(origin)
        example = code_block("docs/handlers/events.md", "js")
        page.evaluate(f"url => {{ window.items = []; {example}; window.events = events; }}", url)

    say("one")
    open_in(f"http://127.0.0.1:{app_port}/")  # This origin is not allowed.
    page.wait_for_function("events.readyState === EventSource.CLOSED")
    assert page.evaluate("items") == []

    open_in(f"http://localhost:{app_port}/")
    page.wait_for_function("items.length > 0")
    site.node.process.kill()
    site.cluster.start()
    say("two")
    say("")
    page.wait_for_function("events.readyState === EventSource.CLOSED")
    assert page.evaluate("items") == ["one", "two"]


# ---------------------------------------------------------------- proxies


def nginx(directory: Path, port: int, upstream: int) -> list[str]:
    """Return the command for the manual's configuration, with two more ways to forward."""
    locations = code_block("deploy/ui-proxy.md", "nginx") + (
        "location / { proxy_pass http://127.0.0.1:9070; } location /pages/ { proxy_pass http://127.0.0.1:9070/ui/; }"
    )
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {} "
        f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port}; "
        f"{locations.replace('9070', str(upstream))} }} }}"
    )
    return [tool("nginx"), "-e", "stderr", "-p", str(directory), "-c", str(directory / "nginx.conf")]


def traefik(directory: Path, port: int, upstream: int) -> list[str]:
    """Return the command for the manual's configuration, with one more router, which has no prefix."""
    plain = '  routers:\n    plain: {rule: "PathPrefix(`/`)", service: holdfast}\n'
    routes = code_block("deploy/ui-proxy.md", "yaml").replace("9070", str(upstream)).replace("  routers:\n", plain)
    (directory / "routes.yml").write_text(routes)
    return [
        tool("traefik"),
        f"--entryPoints.web.address=127.0.0.1:{port}",
        f"--providers.file.filename={directory}/routes.yml",
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
    ]


@contextmanager
def proxy(command_of: Any, directory: Path, upstream: int) -> Iterator[int]:
    port = free_ports(1)
    process = Process("proxy", command_of(directory, port, upstream), directory / "proxy.log")

    def forwards() -> bool:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return False
        return http(port, "GET", "/holdfast/health").status == 200

    process.start()
    try:
        eventually(forwards, "the proxy forwards requests", SECONDS_MAX, process)
        yield port
    finally:
        process.kill()


@pytest.mark.parametrize(
    ("command_of", "entry", "root"),
    [
        (nginx, "/", "/ui/"),
        (nginx, "/holdfast/ui", "/holdfast/ui/"),
        (nginx, "/pages/", "/pages/"),
        (traefik, "/ui", "/ui/"),
        (traefik, "/holdfast/", "/holdfast/ui/"),
    ],
)
@pytest.mark.sampled(2)
def test_the_ui_works_behind_a_proxy(
    site: Tenants, page: Any, tmp_path: Path, command_of: Any, entry: str, root: str
) -> None:
    key = f"a/b ~2F%2F?{command_of.__name__}{root}.js"  # Proxies decode, merge or refuse some of this in a path.
    with proxy(command_of, tmp_path, site.node.admin) as port:
        origin, requested = f"http://{HOST}:{port}", []
        page.on("request", lambda request: requested.append(request.url))
        sign_in(page, origin + entry, site.tokens["operator"])
        assert page.url == origin + root
        assert [cookie["path"] for cookie in page.context.cookies()] == [root.removesuffix("/")]

        call = """async key => {
            const api = await import("./api.js");
            return (await api.call(`vault/${encodeURIComponent(key)}/store`, '"kept"')).text;
        }"""
        assert page.evaluate(call, key) == '"kept"'
        page.locator("#nav").get_by_role("link", name="Objects").click()
        page.get_by_role("link", name=key).first.click()
        assert '"kept"' in page.get_by_label("State as JSON").input_value()
        page.reload()
        assert '"kept"' in page.get_by_label("State as JSON").input_value()
        assert key in page.locator("h1").inner_text()

        page.get_by_role("button", name="Sign out").click()
        page.get_by_label("Token").wait_for()
        assert [url for url in requested if not url.startswith(origin + root) and url != origin + entry] == []
