"""Tokens that are limited to services or see no payloads, and signed URLs, on three nodes that forward requests."""

from __future__ import annotations

import asyncio
import json
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest

from holdfast import Client, Credentials, IngressError, SyncClient
from holdfast_cluster.admin.sql.columns import COLUMNS
from holdfast_cluster.admin.sql.visibility import OWNERS, STATUS_COLUMNS
from holdfast_cluster.core.security.tokens import make_token
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.real_node import run_cli
from tests.cluster.security.tenants import FOREIGN, FOREIGN_KEY, SECONDS, SECRET, Tenants, entry, http, serving_tenants
from tests.shared_nodes import shared
from tests.waiting import eventually

pytestmark = pytest.mark.slow

UNKNOWN = encode_invocation_id(bytes(range(24)))


@pytest.fixture(scope="module")
def site():
    with (
        TemporaryDirectory(prefix="holdfast-", ignore_cleanup_errors=True) as name,
        serving_tenants(Path(name), 3, "node.partitions=3", "log.public_logs=0") as site,
    ):
        site.populate(site.own)
        site.populate(site.other)
        yield shared(site, site.node.address, token=site.tokens["admin"])


def admin(site: Tenants, token: str, method: str, request):
    with site.node.stubs() as (_, stub):
        metadata = [("authorization", f"Bearer {site.tokens[token]}")]
        return getattr(stub, method)(request, metadata=metadata, timeout=SECONDS)


def cli(site: Tenants, token: str, *arguments: str):
    node = site.node
    return type(node)(
        node.directory, node.process, grpc=node.grpc, environment={"HOLDFAST_TOKEN": site.tokens[token]}
    ).cli(*arguments)


def add_token(site: Tenants, name: str, services: list[str] | None = None) -> str:
    """Add an ingress token, or replace its list of services. Nodes notice that within a second."""
    token = site.tokens.setdefault(name, make_token(name))
    remove_token(site, name, entry(token, "ingress", services))
    return token


def remove_token(site: Tenants, name: str, replacement: str = "") -> None:
    kept = [each + "\n\n" for each in site.file.read_text().split("\n\n") if each.strip() and f"[{name}]" not in each]
    new = site.file.with_suffix(".new")
    new.write_text("".join(kept).replace("\n\n\n", "\n\n") + replacement)
    new.replace(site.file)


# ---------------------------------------------------------------- limited to services


@pytest.mark.parametrize("table", COLUMNS)
def test_sql_shows_no_row_of_another_service_and_no_payload(site: Tenants, table: str):
    limited = site.rest("read-only-limited", "POST", "/query", {"query": f"SELECT * FROM {table}"})
    status = site.rest("status-only", "POST", "/query", {"query": f"SELECT * FROM {table}"})
    everything = site.rows("admin", f"SELECT * FROM {table}")  # Rows may disappear meanwhile, but none appear.
    assert (limited.status, status.status) == (200 if table in OWNERS else 403, 200 if table in STATUS_COLUMNS else 403)
    if table == "audit_log":  # It has the refused requests for the token's services, whoever sent them.
        assert {row["service"] for row in limited.json["rows"] if row["caller"] != "read-only-limited"} == {"shop"}
    elif table in OWNERS:
        of_visitors = [row for row in limited.json["rows"] if "visitor" not in str(row)]
        assert FOREIGN not in str(of_visitors)
        assert not any(each in limited.text for each in (FOREIGN_KEY, *site.other.invocations.values()))
        has_own = any(each in str(everything) for each in ("shop", *site.own.invocations.values()))
        assert limited.json["rows"] or not has_own
    if table in STATUS_COLUMNS:
        as_bytes = json.dumps(list(SECRET.encode()))[1:-1]
        assert not any(
            each in status.text for each in (SECRET, SECRET.encode().hex(), as_bytes, as_bytes.replace(" ", ""))
        )
        assert status.json["rows"] or not everything


def test_only_the_inputs_that_a_token_may_read_can_be_searched(site: Tenants):
    def search(token: str, *options: str):
        environment = {"HOLDFAST_ADDRESS": site.node.address, "HOLDFAST_TOKEN": site.tokens[token]}
        return run_cli("invocations", "list", *options, "--json", environment=environment)

    def found(token: str, *options: str) -> set[str]:
        return {each["id"] for each in search(token, *options).json["invocations"]}

    stored = {site.own.invocations["store"], site.other.invocations["store"]}
    assert found("read-only", "--input", SECRET) >= stored
    assert found("read-only-limited", "--input", SECRET) & stored == {site.own.invocations["store"]}
    probe = f"EXISTS (SELECT 1 FROM inputs WHERE text LIKE '%{FOREIGN_KEY}%')"
    assert found("read-only", "--where", probe)
    assert not found("read-only-limited", "--where", probe)
    for options in ("--input", SECRET), ("--where", probe):
        refused = search("status-only", *options)
        assert (refused.code != 0, refused.out) == (True, "")
        assert "the table inputs" in refused.err
    preview = {"action": "kill", "filter": {"where": [probe]}}
    assert site.rest("status-only", "POST", "/jobs/preview", preview).status == 403
    assert site.rest("read-only-limited", "POST", "/jobs/preview", preview).json["count"] == 0


def test_sql_shows_the_waits_that_hold_no_payload(site: Tenants):
    statement = "SELECT id, waiting_for FROM sys_invocation WHERE waiting_for LIKE '%operator%' ORDER BY id"
    expected = site.rows("admin", statement)
    assert expected
    assert site.rows("status-only", statement) == expected


@pytest.mark.parametrize("token", ["read-only-limited", "exact"])
@pytest.mark.parametrize(
    "statement",
    [
        "SELECT count(*) AS n FROM {} WHERE target_handler_name <> 'narrate'",
        "SELECT target_handler_name, count(*) AS n FROM {} GROUP BY 1 ORDER BY 1",
        "SELECT id FROM {} ORDER BY created_at DESC, id LIMIT 3 OFFSET 2",
        "SELECT id FROM {} ORDER BY created_at, id LIMIT 3 OFFSET 1",
        "SELECT id FROM {} WHERE attributes ->> 'kind' = 'stored' ORDER BY id",
        "SELECT id FROM {} WHERE target_service_name IN ('shop', 'vault') ORDER BY id",
        "SELECT count(*) AS n FROM sys_journal WHERE index = 0 AND id IN (SELECT id FROM {})",
    ],
)
def test_a_statement_returns_what_it_would_if_only_the_own_rows_existed(site: Tenants, token: str, statement: str):
    condition = "= 'shop'" if token == "exact" else "LIKE 'shop%'"
    own = f"(SELECT * FROM sys_invocation WHERE target_service_name {condition}) AS own"
    expected = site.rows("admin", statement.format(own))
    assert expected
    assert site.rows(token, statement.format("sys_invocation")) == expected


@pytest.mark.parametrize("page_size", [1, 2, 100])
@pytest.mark.parametrize("fields", [{}, {"attributes": {"kind": "stored"}}, {"statuses": [pb.PAUSED]}])
def test_pages_of_invocations_hold_each_own_invocation_once(site: Tenants, page_size: int, fields: dict):
    def listed(token: str, size: int) -> list[pb.Invocation]:
        request, found = pb.ListInvocationsRequest(page_size=size, **fields), []
        while True:
            page = admin(site, token, "ListInvocations", request)
            found += page.invocations
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token

    expected = [each.id for each in listed("admin", 1_000) if each.service.startswith("shop")]
    assert expected
    assert [each.id for each in listed("operator-limited", page_size)] == expected


def test_a_filter_that_matches_only_other_services_gets_an_empty_last_page(site: Tenants):
    request = pb.ListInvocationsRequest(attributes={"key": FOREIGN_KEY}, page_size=1)
    assert admin(site, "operator-limited", "ListInvocations", request) == pb.ListInvocationsResponse()
    request = pb.ListAuditRecordsRequest(search=site.other.schedule, page_size=1)
    assert admin(site, "read-only-limited", "ListAuditRecords", request) == pb.ListAuditRecordsResponse()


@pytest.mark.parametrize("path", ["/holdfast/attach/{}", "/holdfast/status/{}", "/holdfast/stream/{}"])
def test_an_invocation_of_another_service_looks_like_an_unknown_one(site: Tenants, path: str):
    for node in site.nodes:
        responses = []
        for invocation_id in (site.other.invocations["store"], UNKNOWN):
            ingress = http(node.http, "GET", path.format(invocation_id), None, site.tokens["operator-limited"])
            rest = http(node.admin, "GET", f"/invocations/{invocation_id}/why", None, site.tokens["operator-limited"])
            responses.append([each.text.replace(invocation_id, "ID") for each in (ingress, rest) if each.status != 200])
            assert FOREIGN_KEY not in ingress.text
            assert rest.status == 404
        # On a stalled node, a stream starts with a comment, and then ends without the error.
        assert responses[0][-1] == responses[1][-1]
        assert "stream" in path or responses[0] == responses[1]


def test_a_refusal_suggests_no_name_of_another_service(site: Tenants):
    assert FOREIGN in site.ingress("admin", "POST", "/shopvault/k/store", "x").text
    call = site.ingress("operator-limited", "POST", "/shopvault/k/store", "x")
    schedule = site.rest("operator-limited", "PUT", "/schedules/s", {"target": "shopvault/k/store", "every": "1d"})
    assert [(each.status, "mean" in each.text) for each in (call, schedule)] == [(404, False)] * 2


def test_calls_between_owners_show_neither_side_to_the_other(site: Tenants):
    entered = site.send("vault_gate/enter", "visitor")
    statement = (
        "SELECT id, invoked_by_target, invoked_by_service_name FROM sys_invocation WHERE target = 'shop/visitor/wait'"
    )
    [callee] = eventually(lambda: site.rows("exact", statement), "the call has arrived")
    try:
        assert (callee["invoked_by_target"], callee["invoked_by_service_name"]) == ("(hidden)", "(hidden)")
        assert site.rows("admin", statement)[0]["invoked_by_target"] == "vault_gate/enter"
        assert site.rows("exact", "SELECT id FROM sys_invocation WHERE invoked_by_service_name = 'vault_gate'") == []
        why = f"/invocations/{entered}/why"
        eventually(lambda: len(site.rest("admin", "GET", why).json["invocations"]) == 2, "the callee is explained")
        assert [each["invocation"]["id"] for each in site.rest("gate", "GET", why).json["invocations"]] == [entered]
        explained = cli(site, "gate", "invocations", "why", entered)
        assert (explained.code, "invocations why" in explained.out) == (0, False), "the token can't follow that advice"
        assert "belongs to a service that this token does not cover" in explained.out
    finally:  # The other tests compare listings, which must not change meanwhile.
        assert site.rest("admin", "PATCH", f"/invocations/{entered}/kill").status == 200
        ended = f"SELECT id FROM sys_invocation WHERE id = '{callee['id']}' AND status = 'completed'"
        eventually(lambda: site.rows("admin", ended), "the callee has ended")


@pytest.mark.discards_work
def test_bulk_actions_leave_other_services_alone(site: Tenants):
    own, other = site.send("shop/bulk/narrate"), site.send("vault/bulk/narrate")
    request = pb.SteerInvocationsRequest(method="KillInvocation", ids=[other, own, "nonsense", UNKNOWN])
    statuses = [each.status for each in admin(site, "operator-limited", "SteerInvocations", request).invocations]
    assert statuses == [5, 0, 3, 5]  # NOT_FOUND, OK, INVALID_ARGUMENT
    for selection in (
        {"ids": [other]},
        {"filter": {"handler": "narrate", "key": "bulk"}},
        {"filter": {"search": "bulk"}},
    ):
        job = site.rest("operator-limited", "POST", "/jobs", {"action": "kill", **selection}).json["id"]
        eventually(lambda job=job: site.rest("admin", "GET", f"/jobs/{job}").json["state"] == "completed", "it ends")
    assert site.ingress("admin", "GET", f"/holdfast/status/{other}").json["stage"] != "completed"


def test_names_that_the_cluster_shares_belong_to_the_service_that_they_start_with(site: Tenants):
    for pattern, status in {"shop": 200, "shop%2F*": 200, "*": 403, "sho*": 403, "shop:1": 403, "model": 403}.items():
        assert site.rest("operator-limited", "PUT", f"/limits/rules/{pattern}?dry_run", {"at_once": 9}).status == status
    taken = site.rest(
        "exact", "PUT", f"/schedules/{site.other.schedule}", {"target": "shop/k/store", "input": "", "every": "9d"}
    )
    assert taken.status == 403

    async def ingest(producer: str) -> None:
        credentials = Credentials(token=site.tokens["ingress-limited"])
        async with Client(site.node.address, credentials=credentials) as client, client.ingest(producer) as records:
            await records.send_by_name("shop", "fail", "x", key="ingested", offset=1)

    with pytest.raises(IngressError, match="must start with its service") as refused:
        asyncio.run(ingest("orders.csv"))
    assert refused.value.code == 403


def test_a_deployment_with_other_services_is_shown_without_them_and_cannot_be_removed(site: Tenants):
    [shown] = site.rest("operator-limited", "GET", "/deployments?count=true").json["deployments"]
    assert sorted(each["name"] for each in shown["services"]) == ["shop", "shop_flow"]
    assert "pinned_invocations" not in shown
    assert site.rest("operator-limited", "DELETE", f"/deployments/{shown['id']}?force=true").status == 403
    resume = f"/invocations/{site.own.invocations['crash']}/resume?deployment={site.other.deployment}"
    refused = site.rest("operator-limited", "PATCH", resume)
    assert (refused.status, FOREIGN in refused.text) == (409, False)


def test_bulk_actions_treat_a_deployment_of_another_service_like_an_unknown_one(site: Tenants):
    paused = site.own.invocations["crash"]

    def of_request(deployment: str) -> str:
        request = pb.SteerInvocationsRequest(method="ResumeInvocation", ids=[paused], deployment=deployment)
        return admin(site, "operator-limited", "SteerInvocations", request).invocations[0].message

    def of_job(creator: str, deployment: str) -> str:
        request = {"action": "resume", "filter": {"service": "shop", "handler": "crash"}, "deployment": deployment}
        path = "/jobs/" + site.rest(creator, "POST", "/jobs", request).json["id"]
        eventually(lambda: site.rest("admin", "GET", path).json["state"] == "completed", "the job ends")
        return site.rest("operator-limited", "GET", f"{path}/items").json["items"][0]["message"]

    for deployment in (site.other.deployment, "dp_missing"):
        messages = [of_request(deployment), of_job("operator-limited", deployment), of_job("admin", deployment)]
        assert messages == [f"there is no deployment {deployment!r} of shop"] * 3


def test_the_status_command_shows_the_problems_of_the_own_services(site: Tenants):
    shown = cli(site, "operator-limited", "status")
    assert (shown.code, "shop/crash" in shown.out, FOREIGN in shown.out) == (0, True, False), shown
    troubles = json.loads(cli(site, "operator-limited", "status", "--json").out)["troubles"]
    assert {each["service"] for each in troubles} == {"shop"}


def test_the_status_command_leaves_no_denial_in_the_audit_log(site: Tenants):
    def denied() -> str:
        return str(site.rows("admin", "SELECT * FROM audit_log WHERE caller = 'status-only-limited'"))

    assert cli(site, "status-only-limited", "status").code == 0
    assert cli(site, "status-only-limited", "backup", "status").code == 1
    eventually(lambda: "GetBackupStatus" in denied(), "the later denial is recorded")
    assert "Admin/GetStatus" not in denied()


def test_a_refusal_for_the_role_names_the_roles_that_would_do(site: Tenants):
    assert (
        "it needs one of the roles admin, operator, ingress" in site.ingress("read-only", "POST", "/shop/k/fail").text
    )
    assert "it needs the role admin" in site.rest("operator", "POST", "/cluster/pause", {}).text
    assert "roles admin, operator, read-only, status-only" in cli(site, "ingress-limited", "status").err


def test_narrowing_a_token_applies_to_a_connection_that_repeats_its_call(site: Tenants):
    headers = {"authorization": f"Bearer {add_token(site, 'narrowed')}", "content-type": "application/json"}
    connection = HTTPConnection("127.0.0.1", site.node.http, timeout=SECONDS)

    def status() -> int:
        connection.request("POST", "/vault/narrowed/fail", b'"x"', headers)
        response = connection.getresponse()
        response.read()
        return response.status

    eventually(lambda: status() == 418, "the token is known")
    assert [status(), status()] == [418, 418]  # The second call takes the fast path.
    add_token(site, "narrowed", ["shop"])
    eventually(lambda: status() == 403, "the token is limited")
    connection.close()


# ---------------------------------------------------------------- status without payloads


@pytest.mark.parametrize("handler", ["store", "run", "fail", "crash", "retry", "hold", "wait", "queued"])
def test_status_only_sees_no_payload_of_an_invocation_in_any_state(site: Tenants, handler: str):
    invocation_id = site.own.invocations[handler]

    def everything(token: str) -> str:
        detail = admin(site, token, "GetInvocation", pb.GetInvocationRequest(id=invocation_id, logs=True, whole=True))
        routes = [site.rest(token, "GET", f"/invocations/{invocation_id}/{each}") for each in ("journal", "why")]
        commands = [cli(site, token, "invocations", each, invocation_id) for each in ("describe", "why")]
        assert [each.status for each in routes] == [200, 200]
        assert [each.code for each in commands] == [0, 0], commands
        return " ".join([str(detail), *(each.text for each in routes), *(each.out for each in commands)])

    assert SECRET in everything("read-only")
    hidden = everything("status-only")
    assert (SECRET in hidden, "(hidden)" in hidden) == (False, True)


def test_status_only_sees_what_happened(site: Tenants):
    def read(handler: str, route: str) -> str:
        return site.rest("status-only", "GET", f"/invocations/{site.own.invocations[handler]}/{route}").text

    assert "it waits for its call of shop/own/wait (hidden)" in read("hold", "why")
    assert site.own.awakeable in read("wait", "why")
    assert "failed with 418: (hidden)" in read("fail", "journal")
    assert '"model": "small"' in read("store", "journal")
    statement = f"SELECT target, completion_failure FROM sys_invocation WHERE id = '{site.own.invocations['fail']}'"
    assert site.rows("status-only", statement) == [{"target": "shop/own/fail", "completion_failure": "[418] (hidden)"}]
    for command in (
        ["status"],
        ["cluster", "status"],
        ["schedules", "list"],
        ["invocations", "list"],
        ["services", "list"],
    ):
        result = cli(site, "status-only", *command)
        assert (bool(result.out), SECRET in result.out + result.err) == (True, False), result


@pytest.mark.parametrize(
    "statement",
    [
        f"SELECT id FROM sys_invocation WHERE completion_failure = '[418] {SECRET} of own'",
        f"SELECT id FROM sys_invocation WHERE completion_failure = '[418] {SECRET} of own' "
        "ORDER BY created_at DESC LIMIT 1",
        "SELECT id FROM sys_invocation WHERE completion_failure > '[418] s' AND completion_failure < '[418] t'",
        f"SELECT id FROM sys_invocation WHERE last_failure LIKE '%{SECRET}%'",
        "SELECT id FROM sys_journal WHERE entry_json LIKE '%x-note%'",
        f"SELECT key FROM sys_promise WHERE completion_success_value_utf8 = '\"{SECRET} of own\"'",
    ],
)
def test_conditions_cannot_probe_a_hidden_value(site: Tenants, statement: str):
    assert site.rows("read-only", statement)
    assert site.rows("status-only", statement) == []


def test_searches_cannot_probe_a_hidden_value(site: Tenants):
    for token, finds in (("read-only", True), ("status-only", False)):
        assert bool(site.rest(token, "GET", f"/invocations?search={SECRET}").json["rows"]) == finds
        preview = pb.CreateJobRequest(action=pb.Job.PURGE, filter={"search": SECRET})
        assert bool(admin(site, token, "PreviewJob", preview).count) == finds


# ---------------------------------------------------------------- signed URLs


def signed_path(site: Tenants, token: str, invocation_id: str, query: str = "") -> str:
    response = site.ingress(token, "POST", f"/holdfast/invocation/{invocation_id}/stream-url{query}")
    assert response.status == 200, response
    assert response.json["url"] == f"http://localhost:{site.node.http}{response.json['path']}"
    return response.json["path"]


def test_a_signed_url_reads_its_stream_on_every_node_and_resumes(site: Tenants):
    invocation_id = site.own.invocations["store"]
    path = signed_path(site, "ingress-limited", invocation_id)
    for node in site.nodes:
        assert f'id: 0\ndata: "{SECRET} of own"' in http(node.http, "GET", path).text
        for resumed in (http(node.http, "GET", path, last_event_id="0"), http(node.http, "GET", f"{path}&offset=1")):
            assert ("id: 0" in resumed.text, "event: result" in resumed.text) == (False, True)
    signature = dict(parse_qsl(urlsplit(path).query))["signature"]
    assert not any(signature in node.process.log.read_text() for node in site.nodes)
    assert signature not in str(site.rows("admin", "SELECT * FROM audit_log"))


def test_a_signed_url_is_valid_for_nothing_else(site: Tenants):
    own, other = site.own.invocations["store"], site.own.invocations["run"]
    path, _, query = signed_path(site, "ingress", own).partition("?")
    given = dict(parse_qsl(query))
    changes = {"expires": str(int(given["expires"]) + 1), "by": "admin", "signature": given["signature"][:-1]}
    for method, target in (
        *(("GET", f"{path}?{urlencode(given | {name: value})}") for name, value in changes.items()),
        *(("GET", f"{path}?{urlencode(given | {name: bad})}") for name in given for bad in ("", "é", "9" * 5_000)),
        ("GET", f"{path.replace(own, other)}?{query}"),
        ("GET", f"/holdfast/attach/{own}?{query}"),
        ("POST", f"/holdfast/invocation/{own}/stream-url?{query}"),
        ("POST", f"/shop/k/store?{query}"),
    ):
        response = http(site.node.http, method, target)
        assert (response.status, SECRET in response.text) == (401, False), target


def test_a_signed_url_ends_with_its_lifetime_and_with_its_token(site: Tenants):
    invocation_id = site.own.invocations["store"]
    short = signed_path(site, "ingress", invocation_id, "?expires_in=1s")
    eventually(lambda: "has expired" in http(site.node.http, "GET", short).text, "the URL expires")

    add_token(site, "leaving")
    eventually(lambda: site.ingress("leaving", "GET", "/holdfast/health").status != 401, "the token is known")
    path = signed_path(site, "leaving", invocation_id)
    assert http(site.node.http, "GET", path).status == 200
    remove_token(site, "leaving")
    eventually(lambda: http(site.node.http, "GET", path).status == 401, "the URL is revoked")


@pytest.mark.parametrize(
    ("query", "body", "words"),
    [
        ("?expires_in=2d", None, "from 1s to 1d"),
        ("?expires_in=0s", None, "from 1s to 1d"),
        ("?expires_in=soon", None, "expires_in"),
        ("?expires=5m", None, "the only parameter"),
        ("", {"expires_in": "5m"}, "takes no body"),
    ],
)
def test_a_lifetime_that_cannot_be_honoured_is_refused(site: Tenants, query: str, body: object, words: str):
    path = f"/holdfast/invocation/{site.own.invocations['store']}/stream-url{query}"
    response = site.ingress("ingress", "POST", path, body)
    assert (response.status, words in response.text) == (400, True), response


@pytest.mark.discards_work
def test_no_url_is_signed_for_a_private_handler(site: Tenants):
    schedule = {"target": "vault/k/inner", "cron": "0 0 29 2 *"}
    assert site.rest("admin", "PUT", "/schedules/vault-private", schedule).status == 200
    started = site.rest("admin", "POST", "/schedules/vault-private/run").json["invocation_id"]
    path = f"/holdfast/invocation/{started}/stream-url"
    eventually(lambda: site.ingress("admin", "POST", path).status != 404, "the run has arrived")
    assert "is private" in site.ingress("admin", "POST", path).text


def test_both_clients_get_a_url(site: Tenants):
    credentials, invocation_id = Credentials(token=site.tokens["ingress-limited"]), site.own.invocations["store"]

    async def from_async() -> str:
        async with Client(site.node.address, credentials=credentials) as client:
            return await client.invocation(invocation_id).stream_url(expires_in=600)

    with SyncClient(site.node.address, credentials=credentials) as client:
        public = client.invocation(invocation_id).stream_url(base_url="https://api.example.com/")
        with pytest.raises(IngressError) as refused:
            client.invocation(site.other.invocations["store"]).stream_url()
        with pytest.raises(ValueError, match="base_url"):
            client.invocation(invocation_id).stream_url(base_url="api.example.com")
    assert refused.value.code == 404
    for url, base in (
        (asyncio.run(from_async()), f"http://localhost:{site.node.http}"),
        (public, "https://api.example.com"),
    ):
        assert url.startswith(f"{base}/holdfast/stream/{invocation_id}?")
        assert SECRET in http(site.nodes[0].http, "GET", url.removeprefix(base)).text
