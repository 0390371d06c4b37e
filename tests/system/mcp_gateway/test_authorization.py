"""The gateway as an OAuth resource server, and its callers' namespaces. tests/ui has a real provider and client."""

import httpx
import pytest
from starlette.datastructures import Headers

from holdfast_cluster.core.security.tokens import Tokens
from holdfast_cluster.programs.mcp.authorization import Authorizer
from tests.cluster.security.fake_provider import fake_provider, write_sign_on
from tests.system.mcp_gateway.gateways import HttpGateway, RawClient
from tests.waiting import SECONDS_MAX

pytestmark = pytest.mark.slow
ORIGIN = "https://chat.example"
TESTERS = '[[grants]]\nclaims = {groups = "testers"}\nrole = "ingress"\nnamespaces = ["staging"]\nservices = ["shop"]\n'


@pytest.fixture(scope="module")
def provider():
    with fake_provider() as server:
        yield server


@pytest.fixture(scope="module")
def gateway(deployed, provider):
    node, directory = deployed.node, deployed.node.directory
    (directory / "staging.sock").symlink_to(directory / "app.sock")
    node.done("deployments", "register", f"unix:{directory}/staging.sock", "--namespace", "staging")
    (directory / "root.token").write_text(deployed.tokens["root"])
    file = write_sign_on(
        directory, provider.issuer, after=TESTERS + TESTERS.replace("testers", "locals").replace("staging", "default")
    )
    with HttpGateway(
        directory, node.grpc, "--token-file", f"{directory}/root.token", "--allow-origin", ORIGIN, sign_on=file
    ) as gateway:
        yield gateway


async def test_a_refusal_leads_to_the_provider(gateway, provider):
    url = gateway.url.replace("/mcp", "/.well-known/oauth-protected-resource/mcp")
    for token, status, error in [
        (None, 401, ""),
        (provider.token("platform"), 401, 'error="invalid_token", '),  # It is meant for the nodes.
        (provider.token("developers", aud=gateway.url), 403, 'error="insufficient_scope", '),
    ]:
        response = await RawClient(gateway.url, token).post("tools/list", {"holdfast-namespace": "production"})
        assert response.status_code == status
        assert response.headers["www-authenticate"] == f'Bearer {error}resource_metadata="{url}", scope="email groups"'
    async with httpx.AsyncClient(timeout=SECONDS_MAX, trust_env=False) as client:
        metadata = (await client.get(url)).json()
    assert (metadata["resource"], metadata["authorization_servers"]) == (gateway.url, [provider.issuer])


@pytest.mark.discards_work
async def test_each_caller_stays_in_its_namespace_and_services(gateway, provider, deployed):
    tester, owner = (RawClient(gateway.url, provider.token(each, aud=gateway.url)) for each in ("testers", "platform"))
    tools = {tool["name"] for tool in (await tester.result("tools/list"))["tools"]}
    assert tools & {"shop-greet", "counter-increase"} == {"shop-greet"}
    task = await tester.start("shop-wait", input="staged")
    assert (await tester.get(task))["status"] == "working"
    deployed.node.done("invocations", "describe", task.partition(".")[0], "--namespace", "staging")
    assert "no such task" in (await owner.error("tasks/get", taskId=task))["message"], "same name, other namespace"
    assert (await tester.post("tools/list", {"holdfast-namespace": "default"})).status_code == 403
    assert (await owner.post("tools/list", {"holdfast-namespace": "unused"})).status_code == 404


async def test_a_user_with_two_namespaces_needs_no_header(gateway, provider):
    developer, both = (provider.token(*each, aud=gateway.url) for each in (["developers"], ["developers", "locals"]))
    for token, path, status, has_counter in [
        (developer, "", 200, True),  # They may call only in staging.
        (developer, "/production", 403, False),
        (both, "", 400, False),
        (both, "/staging", 200, True),
        (both, "/default", 200, False),
    ]:
        response = await RawClient(gateway.url + path, token).post("tools/list")
        assert (response.status_code, "counter-increase" in response.text) == (status, has_counter), path
    contradicted = await RawClient(f"{gateway.url}/staging", both).post("tools/list", {"holdfast-namespace": "default"})
    assert contradicted.status_code == 400


async def test_only_pages_of_allowed_origins_pass_a_browsers_checks(gateway):
    asked = {"access-control-request-method": "POST", "access-control-request-headers": "authorization, mcp-method"}
    async with httpx.AsyncClient(timeout=SECONDS_MAX, trust_env=False) as client:
        allowed = await client.options(gateway.url, headers=asked | {"origin": ORIGIN})
        other = await client.options(gateway.url, headers=asked | {"origin": "https://other.example"})
    assert (allowed.status_code, allowed.headers["access-control-allow-origin"]) == (200, ORIGIN)
    assert "authorization" in allowed.headers["access-control-allow-headers"]
    assert "access-control-allow-origin" not in other.headers
    refused = await RawClient(gateway.url).post("tools/list", {"origin": ORIGIN})
    assert (refused.status_code, refused.headers["access-control-allow-origin"]) == (401, ORIGIN)
    assert "www-authenticate" in refused.headers["access-control-expose-headers"]


async def test_a_gateway_with_a_namespace_or_without_tokens_serves_no_other(deployed):
    tokens = Tokens(str(deployed.node.directory / "tokens.toml"))
    root, ada = ({"authorization": f"Bearer {deployed.tokens[name]}"} for name in ("root", "ada"))
    other, staging = {"holdfast-namespace": "production"}, Authorizer(tokens, None, "staging")
    assert (await staging.identify(Headers(root))).namespace == "staging"
    for authorizer, headers in ((staging, root | other), (staging, ada), (Authorizer(None, None, None), other)):
        assert (await authorizer.identify(Headers(headers))).status_code == 403
