"""A provider's tokens: their checks, the grants, key rotation and outages. tests/ui has a real provider."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext
from urllib.parse import parse_qsl

import click
import grpc
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from msgspec.structs import replace

from holdfast import Context, Endpoint, Service
from holdfast_cluster.cli.common.failure import FAILED, UNAVAILABLE, CommandFailed
from holdfast_cluster.cli.common.logins import Login, LoginFile
from holdfast_cluster.cli.node import login
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.security import denials
from holdfast_cluster.core.security.audit_access import may_read_record
from holdfast_cluster.core.security.caller import ForbiddenNamespace
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.security import Security, open_provider
from holdfast_cluster.core.security.sign_on import issuer, keys, threads, userinfo
from holdfast_cluster.core.security.sign_on import provider as provider_module
from holdfast_cluster.core.security.sign_on.oauth import CodeFlow, Issued, ProviderApi, SignOnFailed
from holdfast_cluster.core.security.sign_on.settings import Grant, claim, read_settings
from holdfast_cluster.core.security.tokens import Refusal, Tokens, TokensError
from holdfast_cluster.node.log_server import LogServer
from holdfast_cluster.node.troubles.credential_troubles import find_credential_troubles
from holdfast_log.runtime.tls import Tls, TlsFiles
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.cluster.admin.live_node import TOKENS, live_node
from tests.cluster.security.fake_provider import AUDIENCE, at_hash, fake_provider, write_sign_on
from tests.cluster.security.tenants import http
from tests.waiting import SECONDS_MAX, until

ADA = "oidc:ada@example.com"


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setattr(keys, "FETCH_INTERVAL_SECONDS_MIN", 0)
    monkeypatch.setattr(keys, "REQUEST_SECONDS_MAX", SECONDS_MAX)
    monkeypatch.setattr(provider_module, "RELOAD_INTERVAL_SECONDS", 0)
    with fake_provider() as server:
        yield server


@pytest.fixture
def file(provider, tmp_path):
    return write_sign_on(tmp_path, provider.issuer)


async def refresh_keys(sign_on):
    """Fetch the keys of all providers now, instead of waiting until they are due."""
    for each in sign_on._issuers:
        await each.keys.refresh()


@asynccontextmanager
async def accepting(file):
    sign_on = open_provider(str(file))
    await sign_on.start(file.parent)
    try:
        await refresh_keys(sign_on)
        yield Tokens(None, sign_on)
    finally:
        sign_on.close()


@pytest.fixture
async def tokens(file):
    async with accepting(file) as tokens:
        yield tokens


async def verdict(tokens, token, needed=Permission.READ, namespace=None):
    """Return the caller's name, or the refusal."""
    found = await tokens.admit_waiting(f"Bearer {token}", needed, namespace)
    return found if isinstance(found, Refusal) else found.choose(namespace).name


# ---------------------------------------------------------------- tokens and grants


async def test_stale_grants_and_keys_are_troubles_until_they_are_read_again(provider, file, tokens):
    security = Security(None, None, Tls(TlsFiles()), tokens, None, tokens.sign_on)

    async def reasons():
        await refresh_keys(tokens.sign_on)
        assert await verdict(tokens, provider.token("platform")) == before
        return [each.reason for each in find_credential_troubles(security)]

    before, original = await verdict(tokens, provider.token("platform")), file.read_text()
    assert await reasons() == []
    for broken in ("[unfinished", original.replace(provider.issuer, "http://127.0.0.1:1")):
        file.write_text(broken)
        assert [str(file) in each for each in await reasons()] == [True]
    file.write_text(original)
    provider.is_down = True
    assert [provider.issuer in each for each in await reasons()] == [True]
    provider.is_down = False
    assert await reasons() == []


async def test_only_a_current_token_of_the_provider_for_this_audience_is_accepted(provider, tokens):
    for changes, expected in [
        ({}, ADA),
        ({"aud": ["other", AUDIENCE], "iat": time.time() + 30, "exp": 10**30}, ADA),
        ({"email_verified": False}, "oidc-sub:u1"),
        ({"iss": provider.issuer + "/"}, Refusal.WRONG_ISSUER),
        ({"iss": None}, Refusal.WRONG_ISSUER),
        ({"aud": "holdfast"}, Refusal.WRONG_AUDIENCE),
        ({"exp": time.time() - 1}, Refusal.EXPIRED),
        ({"exp": 1}, Refusal.EXPIRED),
        ({"aud": None}, Refusal.WRONG_AUDIENCE),
        *(({name: None}, Refusal.INVALID) for name in ("exp", "sub")),
        *(({"exp": value}, Refusal.INVALID) for value in ("soon", [], float("inf"), float("nan"))),
        *(({"email": value}, Refusal.INVALID) for value in ("a\nb", "", 7, "a" * 300, "\ud800")),
        ({"nbf": time.time() + 3000}, Refusal.INVALID),
        ({"cnf": {"jkt": "a"}}, Refusal.INVALID),
        ({"algorithm": "none", "key": ""}, Refusal.INVALID),
        ({"algorithm": "HS256", "key": provider.published[0]["x"]}, Refusal.INVALID),
        ({"key": ec.generate_private_key(ec.SECP256R1())}, Refusal.INVALID),
        ({"padding": "a" * 20_000}, Refusal.TOO_LONG),
    ]:
        assert await verdict(tokens, provider.token("platform", **changes)) == expected, changes
    for token in (
        "",
        "a.b.c",
        "é.é.é",
        "W10.W10.",
        TOKENS["ada"],
        tokens.sign_on.verify(provider.token("platform")).reference,
    ):
        assert await verdict(tokens, token) is Refusal.UNKNOWN


async def test_only_strong_public_keys_sign_and_only_with_their_algorithm(provider, tokens):
    strong, weak = (rsa.generate_private_key(65537, bits) for bits in (2048, 2040))
    for key, algorithm, fields, is_accepted in [
        (strong, "PS256", {}, True),
        (strong, "PS256", {"alg": "RS256"}, False),
        (strong, "RS256", {"use": "enc"}, False),
        (ed25519.Ed25519PrivateKey.generate(), "EdDSA", {}, True),
        (weak, "RS256", {}, False),
    ]:
        provider.rotate()
        described = jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), True)
        provider.published = [{"kty": "RSA"}, {"kty": []}, described | fields | {"kid": provider.key_id}]
        with pytest.warns(jwt.InsecureKeyLengthWarning) if key is weak else nullcontext():
            token = provider.token("platform", key=key, algorithm=algorithm)
        assert (await verdict(tokens, token) == ADA) is is_accepted, (algorithm, fields)


async def test_each_namespace_has_the_role_of_its_own_grant(provider, tokens):
    token = provider.token("developers")
    assert await verdict(tokens, token, Permission.OPERATE, "staging") == ADA
    assert await verdict(tokens, token, Permission.READ, "production") == ADA
    assert await verdict(tokens, token, Permission.OPERATE, "production") is Refusal.FORBIDDEN
    assert await verdict(tokens, token) is Refusal.NO_NAMESPACE
    with pytest.raises(ForbiddenNamespace):
        await verdict(tokens, token, Permission.READ, "default")
    assert await verdict(tokens, provider.token("developers", "platform"), Permission.OPERATE, "production") == ADA
    assert await verdict(tokens, provider.token("platform-guests")) is Refusal.NO_GRANT


@pytest.mark.parametrize(
    ("wanted", "claims", "matches"),
    [
        ({"realm.roles": "a"}, {"realm": {"roles": ["a"]}}, True),
        ({"https://example.com/roles": "a"}, {"https://example.com/roles": ["a"]}, True),
        ({"kubernetes.io.pod.name": "a"}, {"kubernetes": {}, "kubernetes.io": {"pod": {"name": "a"}}}, True),
        ({"kubernetes.io.namespace": "a"}, {"kubernetes.io": "a"}, False),
        ({"scope": "a"}, {"scope": "b a"}, True),
        ({"team": "a"}, {"team": "b a"}, False),
        ({"team": "a", "staff": True}, {"team": "a"}, False),
        ({"email": "a"}, {"email": "a"}, False),
    ],
)
def test_a_grant_needs_all_of_its_claims(wanted, claims, matches):
    assert Grant(wanted, "admin").matches(claims) is matches


async def test_changed_grants_apply_to_known_tokens_and_to_sessions(provider, tokens, file):
    token, text = provider.token("platform"), file.read_text()
    reference = tokens.authenticate(f"Bearer {token}").reference
    file.write_text(text + "[")
    assert await verdict(tokens, token) == ADA
    file.write_text(text.replace('"admin"', '"ingress"'))
    assert await verdict(tokens, token) is Refusal.FORBIDDEN
    assert tokens.resolve(reference).entry.role == "ingress"
    file.write_text(text.replace("platform", "owners"))
    assert tokens.resolve(reference) is None


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("127.0.0.1", "login.example.com", "https://"),
        ('{ groups = "platform" }', "{}", "claims"),
        ('"admin"', '"root"', "grant 1: role"),
        ('["staging"]', "[]", "grant 2"),
        ("namespaces", "namespace", "unknown field"),
        ("name_claim", "client_secret_file", "client_secret_file"),
        ("name_claim", "token_file", "token_file"),
        ("name_claim", "cli_client_secret", "other than client_id"),
        ("name_claim", 'cli_client_id = "holdfast"\ncli_client_secret', "other than client_id"),
        ("grants_add_up", "userinfo", "userinfo needs grants_add_up"),
        ("name_claim", 'providers.a.issuer = "https://a"\nname_claim', "providers.a needs an audience"),
        ("name_claim", "ca", "ca can't be loaded"),
    ],
)
def test_a_file_with_a_mistake_is_refused(file, old, new, words):
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(TokensError, match=words):
        open_provider(str(file))


def test_the_missing_extra_is_named(file, monkeypatch):
    monkeypatch.setitem(sys.modules, "jwt", None)
    for module in (keys, issuer, provider_module):
        monkeypatch.delitem(sys.modules, module.__name__)
    with pytest.raises(TokensError, match=r"\[sign-on\]"):
        open_provider(str(file))


async def test_grants_add_up_only_while_the_file_says_so(provider, tokens, file):
    token, text = provider.token("developers", "platform"), file.read_text().replace('"admin"', '"status-only"')
    text = text.replace('"status-only"', '"status-only"\nnamespaces = ["*"]')
    file.write_text(text)
    assert await verdict(tokens, token, Permission.OPERATE, "staging") == ADA
    file.write_text(text.replace("grants_add_up = true", ""))
    assert await verdict(tokens, token, Permission.OPERATE, "staging") is Refusal.FORBIDDEN


async def test_a_refusal_tells_the_holder_what_was_found_and_only_the_administrator_what_would_do(provider, tokens):
    recorded = []
    tokens.denied.subscribe(lambda denial: recorded.append(denial.reason))
    forged = {"key": ec.generate_private_key(ec.SECP256R1())}
    overflow = {"groups": None, "_claim_names": {"groups": "src1"}}
    for token, told, only_recorded in [
        (provider.token(aud="api://other"), ["api://other", AUDIENCE], []),
        (provider.token(aud=None), ["aud is missing", AUDIENCE], []),
        (provider.token("guests"), ["groups is ['guests']"], ["platform", "developers"]),
        (provider.signed(overflow), ["200", "app roles"], ["platform"]),
        (provider.token(iss="https://other"), [], ["https://other", provider.issuer]),
        (provider.token("guests", aud="api://other", **forged), [], []),
    ]:
        given = f"Bearer {token}"
        tokens.report(given, None, "GET /services", "refused")
        for_holder = tokens.explain(given).for_holder
        assert bool(for_holder) is bool(told)
        assert all(each in for_holder for each in told), for_holder
        assert all(each in recorded[-1] and each not in for_holder for each in only_recorded), recorded
        assert not any(part in recorded[-1] for part in token.split("."))


async def test_a_refused_user_is_named_only_if_the_provider_has_signed_the_token(provider, tokens):
    names = []
    tokens.denied.subscribe(lambda denial: names.append(denial.caller.audit_name))
    for changes, name in [
        *((each, ADA) for each in ({}, {"aud": "other"}, {"exp": 1}, {"cnf": {"jkt": "a"}})),
        ({"email_verified": False}, "oidc-sub:u1 (ada@example.com)"),
        ({"email": "a\nb", "aud": "other"}, "(unidentified)"),
        ({"email": None, "sub": 7, "exp": 1}, "(unidentified)"),
        ({"iss": "https://other"}, "(unidentified)"),
    ]:
        for key in (None, ec.generate_private_key(ec.SECP256R1())):
            tokens.report(f"Bearer {provider.token('guests', key=key, **changes)}", None, "GET /", "refused")
        assert names[-2:] == [name, "(unidentified)"], changes


async def test_refused_users_have_their_own_limits_but_hide_nobody_who_has_a_role(provider, tokens, monkeypatch):
    monkeypatch.setattr(denials, "RECORDS_MAX", 1)
    monkeypatch.setattr(denials, "OUTSIDERS_MAX", 2, raising=False)
    names = []
    limiter = denials.DenialLimiter(lambda denial: names.append(denial.caller.name))
    tokens.denied.subscribe(limiter.report)
    for _ in range(2):
        tokens.report(None, None, "GET /", "refused")
        for token in [*(provider.token("guests", email=each) for each in "abcd"), provider.token("developers")]:
            tokens.report(f"Bearer {token}", None, "GET /", "refused")
        assert names == ["(unidentified)", "oidc:a", "oidc:b", ADA]
        limiter.close()
        names.clear()


async def test_a_label_is_readable_but_gives_nothing(provider, tokens, file):
    def caller(**claims):
        return tokens.authenticate(f"Bearer {provider.token('platform', email_verified=False, **claims)}").caller

    ada, impostor = caller(), caller(sub="u2")
    assert (ada.name, ada.audit_name) == ("oidc-sub:u1", "oidc-sub:u1 (ada@example.com)")
    assert tokens.resolve(ada.reference).caller == ada
    renamed, impostor = (replace(each, services=("pay",)) for each in (caller(email="new@example.com"), impostor))
    assert [may_read_record(each, ada.audit_name, "mail") for each in (renamed, impostor)] == [True, False]


# ---------------------------------------------------------------- userinfo


@pytest.fixture
async def asking(provider, tmp_path):
    """Accepts ID tokens, and reads userinfo."""
    file = write_sign_on(tmp_path, provider.issuer, before="userinfo = true\n")
    file.write_text(file.read_text().replace("audience =", "# audience ="))
    provider.userinfo = {"sub": "u1", "groups": ["platform"]}
    async with accepting(file) as tokens:
        yield tokens


def thin(provider, access_token="opaque", **claims):
    own = {"aud": "holdfast", "groups": None, "at_hash": at_hash(access_token)}
    return f"{provider.signed(own | claims)}~{access_token}"


async def test_userinfo_is_read_once_and_only_for_an_authentic_pair_of_tokens(provider, asking):
    token = thin(provider)
    assert await asyncio.gather(*(verdict(asking, token) for _ in range(30))) == [ADA] * 30
    assert await verdict(asking, thin(provider, "unneeded", groups=["guests"])) is Refusal.NO_GRANT
    assert await verdict(asking, token + "-of-another-client") is Refusal.NO_GRANT
    assert await verdict(asking, token.partition("~")[0]) is Refusal.NO_GRANT
    assert await verdict(asking, thin(provider, "unasked", aud="other")) is Refusal.WRONG_AUDIENCE
    assert provider.requests.count("/userinfo") == 1
    assert await verdict(asking, thin(provider, sub="u2")) is Refusal.NO_GRANT


async def test_a_file_that_does_not_ask_for_userinfo_gives_what_it_gave(provider, tokens):
    provider.userinfo = {"sub": "u1", "groups": ["platform"]}
    assert await verdict(tokens, provider.signed({"groups": None})) is Refusal.NO_GRANT


async def explained(tokens, token):
    assert isinstance(await verdict(tokens, token), Refusal)
    return tokens.explain(f"Bearer {token}").for_holder


@pytest.mark.parametrize("status", [401, 403, 500])
async def test_a_refusal_and_the_log_say_what_userinfo_has_answered(provider, tmp_path, caplog, status):
    provider.statuses["/userinfo"], token = status, provider.signed({})
    async with accepting(write_sign_on(tmp_path, provider.issuer, before="userinfo = true\n")) as tokens:
        told = await explained(tokens, token)
    logged = [each.getMessage() for each in caplog.records if each.name == userinfo.__name__]
    assert len(logged) == 1
    assert all("userinfo" in each and f"HTTP {status}" in each for each in (told, *logged))
    assert token not in caplog.text


async def test_a_refusal_says_why_userinfo_has_added_nothing(provider, asking):
    assert "another subject" in await explained(asking, thin(provider, sub="u2"))
    assert "userinfo was not asked" in await explained(asking, thin(provider).partition("~")[0])
    del provider.discovery["userinfo_endpoint"]
    await refresh_keys(asking.sign_on)
    assert "no userinfo endpoint" in await explained(asking, thin(provider, "second"))


async def test_userinfo_is_suggested_only_where_it_could_help(provider, tokens):
    assert "userinfo = true" in await explained(tokens, provider.signed({}))
    assert "userinfo" not in await explained(tokens, provider.token("guests"))
    del provider.discovery["userinfo_endpoint"]
    await refresh_keys(tokens.sign_on)
    assert "userinfo" not in await explained(tokens, provider.signed({}))


async def test_userinfo_has_limits_and_its_failure_grants_nothing(provider, asking, monkeypatch):
    provider.is_down, token = True, thin(provider)
    monkeypatch.setattr(userinfo, "RETRY_SECONDS", 3600)
    assert [await verdict(asking, token) for _ in range(3)] == [Refusal.USERINFO_UNAVAILABLE] * 3
    assert provider.requests.count("/userinfo") == 1
    provider.is_down = False
    monkeypatch.setattr(userinfo, "ANSWERS_MAX", 1)
    assert await verdict(asking, thin(provider, "second")) == ADA
    assert await verdict(asking, token) == ADA, "the failure has been pushed out"
    provider.userinfo["groups"] *= 10_000
    assert await verdict(asking, thin(provider, "large")) is Refusal.USERINFO_UNAVAILABLE
    provider.responds.clear()
    monkeypatch.setattr(threads, "REQUEST_SECONDS_MAX", 0.01)
    monkeypatch.setattr(threads, "THREADS_MAX", 1)
    for name in ("slow", "one-too-many"):
        assert await verdict(asking, thin(provider, name)) is Refusal.USERINFO_UNAVAILABLE
    await until(lambda: provider.requests.count("/userinfo") == 5)


@pytest.mark.parametrize(
    ("in_token", "in_userinfo", "email"),
    [
        ({"email": "a"}, {"email": "a", "email_verified": True}, "a"),
        ({"email": "a"}, {"email": "b", "email_verified": True}, None),
        ({"email_verified": True}, {"email": "b"}, None),
        ({"email": "a", "email_verified": False}, {"email": "a", "email_verified": True}, None),
    ],
)
def test_userinfo_verifies_only_its_own_email(in_token, in_userinfo, email):
    assert claim(userinfo.joined(in_token, in_userinfo), "email") == email


# ---------------------------------------------------------------- keys


async def test_a_withdrawn_key_is_noticed_without_a_request(provider, file, monkeypatch):
    monkeypatch.setattr(keys, "REFRESH_SECONDS", 0.01)
    async with accepting(file) as tokens:
        token = provider.token("platform")
        assert await verdict(tokens, token) == ADA
        provider.rotate()
        await until(lambda: tokens.authenticate(f"Bearer {token}") is Refusal.UNKNOWN_KEY)


async def test_known_keys_outlast_an_outage_and_a_restart(provider, tokens, file):
    known = provider.token("platform")
    provider.is_down = True
    provider.rotate()
    async with accepting(file) as restarted:
        for each in (tokens, restarted):
            assert await verdict(each, provider.token("platform")) is Refusal.KEYS_UNAVAILABLE
            assert await verdict(each, known) == ADA
    provider.is_down = False
    assert await verdict(tokens, provider.token("platform")) == ADA


async def test_requests_with_an_unknown_key_share_a_fetch_and_hold_up_no_others(provider, tokens, monkeypatch):
    monkeypatch.setattr(keys, "WAITING_MAX", 20)
    known = provider.token("platform")
    provider.rotate()
    provider.responds.clear()
    provider.requests.clear()
    waiting = asyncio.gather(*(verdict(tokens, provider.token("platform")) for _ in range(21)))
    await until(lambda: provider.requests)
    assert await verdict(tokens, known) == ADA
    provider.responds.set()
    assert await waiting == [ADA] * 20 + [Refusal.KEYS_UNAVAILABLE]
    assert provider.requests.count("/keys") <= 2


@pytest.mark.parametrize(
    ("path", "status", "setting", "advice"),
    [
        ("/.well-known/openid-configuration", 403, "", "set token_file"),
        ("/keys", 401, "", "set token_file"),
        ("/keys", 403, 'token_file = "token"\n', "the token in token_file"),
        ("/keys", 400, "", None),
    ],
)
async def test_a_provider_that_wants_a_token_leads_to_token_file(
    provider, tmp_path, caplog, path, status, setting, advice
):
    provider.statuses[path] = status
    (tmp_path / "token").write_text("outdated")
    async with accepting(write_sign_on(tmp_path, provider.issuer, before=setting)):
        (line,) = [each for each in caplog.messages if f"HTTP {status}" in each]
    assert advice in line if advice else "token_file" not in line


def test_discovery_must_confirm_the_issuer(provider):
    provider.discovery["issuer"] += "/other"
    with pytest.raises(SignOnFailed, match="issuer"):
        ProviderApi(provider.issuer).discover()


# ---------------------------------------------------------------- signing in


async def test_a_response_counts_only_for_the_sign_in_that_asked_for_it(provider, tokens):
    sign_on = tokens.sign_on
    flow = CodeFlow(sign_on.settings.ui_client, "http://127.0.0.1/ui/callback", b"secret")
    asked = dict(parse_qsl(await sign_on.start_sign_in(flow)))

    async def finish(query=f"code=c&state={asked['state']}", more="", **changes):
        id_token = provider.token(**{"aud": "holdfast", "nonce": asked["nonce"]} | changes)
        provider.issued = {"id_token": id_token, "access_token": provider.token("platform")}
        return await sign_on.finish_sign_in(flow, query + more, 2**32)

    assert (await finish()).name == ADA
    for wrong in ({"query": "code=c&state=é"}, {"query": "code=c"}, {"more": "&iss=a"}, {"nonce": "a"}, {"aud": "a"}):
        with pytest.raises(SignOnFailed):
            await finish(**wrong)


async def test_starting_a_sign_in_asks_the_provider_nothing(provider, tokens):
    flow = CodeFlow(tokens.sign_on.settings.ui_client, "http://127.0.0.1/ui/callback", b"secret")
    provider.is_down = True
    assert (await tokens.sign_on.start_sign_in(flow)).startswith(f"{provider.issuer}/authorize?")


def test_commands_renew_a_login_once_and_keep_it_during_an_outage(provider, file, tmp_path):
    stored = LoginFile(tmp_path / "login.json")
    stored.store(Login.of(read_settings(str(file)).cli_client, Issued(provider.token(exp=1), refresh_token="r")))
    provider.issued = {"error": "invalid_grant"}
    for is_down, exit_code in ((True, UNAVAILABLE), (False, FAILED)):
        provider.is_down = is_down
        with pytest.raises(CommandFailed) as failed:
            stored.token()
        assert failed.value.exit_code == exit_code
    provider.issued, provider.requests = {"access_token": provider.token()}, []
    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(LoginFile.token, [stored] * 4)) == {provider.issued["access_token"]}
    assert provider.requests.count("/token") == 1
    assert stored.remove().refresh_token == "r"


# ---------------------------------------------------------------- a node

greeter = Service("greeter")


@greeter.handler
async def greet(ctx: Context) -> str:
    return "hello"


async def test_every_port_accepts_the_first_token_of_a_new_key(provider, file, tmp_path):
    def fresh():
        provider.rotate()
        return provider.token("developers")

    def ask(port, method, path, token, body=None, namespace="staging"):
        return asyncio.to_thread(http, port, method, path, body, token, holdfast_namespace=namespace)

    async with (
        live_node(tmp_path, {"security.sign_on": str(file)}, has_app=False) as live,
        Endpoint([greeter]).running("127.0.0.1:0") as app,
        grpc.aio.insecure_channel(f"127.0.0.1:{live.node.grpc.port}") as channel,
    ):
        ingress, admin = live.node.http.port, live.node.admin.port
        register = admin_pb2_grpc.AdminStub(channel).RegisterDeployment
        request = admin_pb2.RegisterDeploymentRequest(address=f"127.0.0.1:{app}")
        with pytest.raises(grpc.RpcError) as refused:
            await register(
                request, metadata=[("authorization", f"Bearer {fresh()}"), ("holdfast-namespace", "production")]
            )
        assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
        provider.rotate()
        owner = f"Bearer {provider.token('platform')}"
        await register(request, metadata=[("authorization", owner), ("holdfast-namespace", "staging")])
        assert ADA in (await ask(admin, "GET", "/audit", fresh())).text
        assert (await ask(admin, "GET", "/services", fresh(), namespace="production")).json == {"services": []}
        assert (await ask(admin, "GET", "/services", TOKENS["ada"], namespace="default")).status == 200
        assert (await ask(ingress, "POST", "/greeter/greet", fresh(), namespace="production")).status == 403
        invocation = (await ask(ingress, "POST", "/greeter/greet/send", fresh())).json["invocationId"]

        path = (await ask(ingress, "POST", f"/holdfast/invocation/{invocation}/stream-url", fresh())).json["path"]
        assert (await asyncio.to_thread(http, ingress, "GET", path)).status == 200
        file.write_text(file.read_text().replace('"operator"', '"read-only"'))
        assert (await asyncio.to_thread(http, ingress, "GET", path)).status == 401
        await live.poll("/audit", lambda found: "TokenChanged" in str(found) and "developers" in str(found))


@pytest.mark.slow
async def test_only_a_login_that_fails_is_a_denial_also_for_a_role_that_may_read_nothing(provider, file, tmp_path):
    file.write_text(file.read_text().replace('"admin"', '"worker"\nservices = ["*"]'))
    async with live_node(tmp_path, {"security.sign_on": str(file)}, has_app=False) as live:

        def present(token):
            with click.Context(login.login):
                return login._refusal(f"127.0.0.1:{live.node.grpc.port}", token)

        for token, is_sent_to_provider in ((provider.token("platform"), False), (provider.token(exp=1), True)):
            assert (await asyncio.to_thread(present, token) is not None) is is_sent_to_provider
        found = await live.poll("/audit?operation=AccessDenied", lambda found: "expired" in str(found))
        assert [each["caller"] for each in found["records"]] == [ADA]


async def test_a_log_node_without_a_token_file_or_an_audience_requires_id_tokens(provider, file, tmp_path):
    text = file.read_text().replace("audience =", "# audience =")
    file.write_text(text, encoding="utf-8-sig", newline="\r\n")  # as Windows saves it
    settings = {"node.role": "log", "node.data_dir": str(tmp_path / "data"), "listen.port_base": 0}
    server = await LogServer.start(
        load(None, {}, settings | {"log.segment_size": "1MiB", "security.sign_on": str(file)})
    )
    try:
        for token, status in (
            (provider.token("platform", aud="holdfast"), 200),
            (provider.token("platform"), 401),
            (None, 401),
        ):
            assert (await asyncio.to_thread(http, server.admin.port, "GET", "/metrics", None, token)).status == status
    finally:
        await server.stop()
