"""Signs in with each row of the manual's table of providers, against that provider's mock."""

import asyncio
import json
import re
import socket
import tomllib
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from benchmarks.harness.processes import free_ports
from holdfast_cluster.cli.node import login
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.tokens import Refusal
from tests.cluster.admin.live_node import live_node
from tests.cluster.real_node import RealNode
from tests.cluster.security.fake_provider import (
    AUDIENCE,
    PAGE,
    PROVIDERS_PAGE,
    fake_provider,
    manual_example,
    write_sign_on,
)
from tests.cluster.security.provider_mocks import EMAIL, MOCKS, SECRET, Dex, Entra, Kubernetes, ResourceServer
from tests.cluster.security.tenants import http
from tests.cluster.security.test_sign_on import accepting, provider, verdict  # noqa: F401 - a fixture
from tests.waiting import SECONDS_MAX

UI_CALLBACK = "https://holdfast.example.com/ui/callback"


def rows():
    """Return the settings and the claims of each provider, as TOML."""
    lines = [line.split(" | ") for line in PROVIDERS_PAGE.read_text().splitlines() if "| `issuer = " in line]
    return {each[0][2:]: ("\n".join(re.findall("`(.*?)`", each[1])), each[2].strip("`")) for each in lines}


def test_the_manual_has_a_row_for_each_mock_and_the_redirect_uri_of_the_command_line():
    assert rows().keys() == MOCKS.keys()
    assert f"`http://127.0.0.1:{login.DEFAULT_PORT}{login.CALLBACK_PATH}`" in PAGE.read_text()


class Site:
    """A node, its provider, and a browser that follows redirects."""

    def __init__(self, live, mock):
        self.live, self.mock = live, mock
        self.commands = RealNode(Path(), None, grpc=live.node.grpc.port)

    async def cli(self, *arguments):
        return await asyncio.to_thread(self.commands.done, *arguments)

    async def sign_in_to_ui(self):
        """Return the last response of the node, as the page's script would get it."""
        url, body = f"http://127.0.0.1:{self.live.node.admin.port}/ui/sign-on", {"redirect_uri": UI_CALLBACK}
        async with httpx.AsyncClient(timeout=SECONDS_MAX, trust_env=False, verify=False) as browser:
            answer = await browser.post(url, json=body)
            for _ in range(2):
                if "url" in answer.json():
                    back = await browser.get(answer.json()["url"])
                    assert back.status_code == 302, back.text
                    answer = await browser.put(url, json=body | {"query": urlsplit(back.headers["location"]).query})
            return answer


@pytest.fixture
def site(tmp_path, monkeypatch):
    def browse(url):
        httpx.get(url, follow_redirects=True, timeout=SECONDS_MAX, trust_env=False, verify=False).raise_for_status()

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr("webbrowser.open", browse)
    monkeypatch.setattr(login, "DEFAULT_PORT", free_ports(1))  # Other tests may run at the same time.

    @asynccontextmanager
    async def start(kind, settings, claims):
        """Use the manual's file with these settings in place of its first lines, and these claims for its admins."""
        issuer = tomllib.loads(settings)["issuer"]
        redirect_uris = (UI_CALLBACK, f"http://127.0.0.1:{login.DEFAULT_PORT}/callback")
        with fake_provider(kind(urlsplit(issuer).path, redirect_uris)) as mock:
            rest = manual_example("issuer =").split("\n", 5)[5].replace('{ groups = "platform" }', claims)
            (tmp_path / "secret").write_text(SECRET)
            (file := tmp_path / "sign-on.toml").write_text(f"{settings.replace(issuer, mock.issuer)}\n{rest}")
            file.chmod(0o600)
            async with live_node(tmp_path, {"security.sign_on": str(file)}, has_app=False) as live:
                yield Site(live, mock)

    return start


async def use_every_way(site, directory):
    assert (await site.sign_in_to_ui()).json()["role"] == "admin"
    await site.cli("login", "--timeout", "2m")
    first = await site.cli("login", "--print-token")
    (stored,) = directory.glob("holdfast/logins/*.json")
    stored.write_text(json.dumps(json.loads(stored.read_text()) | {"expires_s": 0}))
    await site.cli("limits", "set", "bank", "--at-once", "1")
    renewed = await site.cli("login", "--print-token")
    assert renewed != first
    assert (await asyncio.to_thread(http, site.live.node.admin.port, "GET", "/services", None, renewed)).status == 200
    records = (await site.live.poll("/audit?outcome=done", lambda found: len(found["records"]) >= 3))["records"]
    assert sorted(each["operation"] for each in records) == ["SetLimit", "SignedIn", "SignedIn"]
    assert all(EMAIL in each["caller"] for each in records)
    name = records[0]["caller"].split()[0]
    assert len((await site.live.ok("GET", f"/audit?caller={name}"))["records"]) == 3
    assert (await site.live.ok("GET", "/audit?operation=AccessDenied"))["records"] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", MOCKS)
async def test_the_row_of_a_provider_works_in_the_ui_in_commands_and_as_a_bearer_token(name, site, tmp_path):
    async with site(MOCKS[name], *rows()[name]) as started:
        await use_every_way(started, tmp_path)
        assert "offline_access" not in started.mock.authorized[0]["scope"], "the UI needs no refresh token"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "settings", "claims", "named_resource"),
    [
        (
            Entra,
            'audience = "api://holdfast"\nscopes = ["api://holdfast/use", "offline_access"]\n'
            'client_secret_file = "secret"\ncli_client_id = "APP_ID"',
            '{ roles = "platform" }',
            [False, False],
        ),
        (
            ResourceServer,
            f'audience = "{AUDIENCE}"\nscopes = ["offline_access"]',
            '{ groups = "platform" }',
            [False, True, False, True],
        ),
    ],
    ids=["refused", "needed"],
)
async def test_a_resource_is_named_only_to_a_provider_that_needs_it(
    kind, settings, claims, named_resource, site, tmp_path
):
    async with site(kind, f'issuer = "https://HOST"\nclient_id = "APP_ID"\n{settings}', claims) as started:
        await use_every_way(started, tmp_path)
        assert ["resource" in each for each in started.mock.authorized] == named_resource


@pytest.mark.slow
async def test_a_refused_sign_in_is_explained_even_if_the_usual_port_is_taken(site):
    async with site(Dex, rows()["Dex"][0], '{ groups = "owners" }') as started:
        told = (await started.sign_in_to_ui()).json()["message"]
        started.mock.redirect_uris = type("AnyPort", (), {"__contains__": lambda *_: True})()
        with socket.create_server(("127.0.0.1", login.DEFAULT_PORT)):
            result = await asyncio.to_thread(started.commands.cli, "login", "--timeout", "2m")
        assert all("groups is ['platform']" in each and "owners" not in each for each in (told, result.err))
        found = await started.live.poll("/audit?operation=AccessDenied", lambda found: str(found).count("owners") == 2)
        assert [each["caller"] for each in found["records"]] == [f"oidc:{EMAIL}"] * 2


@pytest.mark.slow
async def test_a_login_without_a_browser_only_prints_the_url(site, monkeypatch):
    opened = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    async with site(Dex, rows()["Dex"][0], '{ groups = "platform" }') as started:
        result = await asyncio.to_thread(started.commands.cli, "login", "--no-browser", "--timeout", "100ms")
        assert ("redirect_uri=" in result.err, opened) == (True, []), result


async def test_service_accounts_are_accepted_beside_people_and_only_by_their_own_grants(provider, tmp_path):  # noqa: F811
    with fake_provider(Kubernetes("")) as cluster:
        added = re.sub(r"\nca = .*", "", manual_example("[providers.kubernetes]"))
        added = added.replace("https://kubernetes.default.svc.cluster.local", cluster.issuer)
        added = added.replace("/var/run/secrets/kubernetes.io/serviceaccount/", "")
        (tmp_path / "token").write_text("token-of-the-node")
        file = write_sign_on(tmp_path, provider.issuer, after=added)
        async with accepting(file) as tokens:
            web = cluster.token_of("shop", "web")
            claims = {"kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web"}}}
            for token, expected in [
                (web, "oidc.kubernetes:system:serviceaccount:shop:web"),
                (provider.token("platform"), f"oidc:{EMAIL}"),
                (cluster.token_of("other", "web"), Refusal.NO_GRANT),
                (cluster.token_of("other", "web", groups=["platform"]), Refusal.NO_GRANT),
                (cluster.token_of("shop", "web", aud=[AUDIENCE]), Refusal.WRONG_AUDIENCE),
                (cluster.token_of("shop", "web", iss=provider.issuer), Refusal.UNKNOWN_KEY),
                (provider.signed(claims), Refusal.NO_GRANT),
            ]:
                assert await verdict(tokens, token, Permission.CALL) == expected
            access = tokens.authenticate(f"Bearer {web}")
            assert tokens.resolve(access.reference) == access
            write_sign_on(tmp_path, provider.issuer)
            assert await verdict(tokens, web, Permission.CALL) is Refusal.NO_GRANT
