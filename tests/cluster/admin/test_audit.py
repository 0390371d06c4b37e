"""The audit log: what is recorded, what is not, and what happens while its table can't be written."""

import asyncio
import json
import logging

import grpc
import pytest

from holdfast_cluster.admin import audit_table
from holdfast_cluster.admin.audit import Audited, AuditLog
from holdfast_cluster.admin.operations import Audit, operation
from holdfast_cluster.admin.rest.dispatch import ROUTES
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_cluster.core.security import denials
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.node.ports.grpc_server import GrpcServer, GrpcService
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import ingress_pb2, ingress_pb2_grpc
from holdfast_proto.names.identifiers import decode_invocation_id, encode_awakeable_id
from tests.cluster.admin.live_node import ENTRIES, TOKENS, live_node
from tests.cluster.backup.site import Site, flush
from tests.cluster.security.tenants import http
from tests.waiting import SECONDS_MAX, until


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Keep a stall of the machine from counting as an outage of the table."""
    monkeypatch.setattr(audit_table, "STORE_SECONDS_MAX", SECONDS_MAX)
    monkeypatch.setattr(audit_table, "RETRY_SECONDS", 0.01)


@pytest.fixture
async def live(tmp_path):
    async with live_node(tmp_path) as running:
        yield running


async def records(live, query="", who="ada"):
    """Return the records, the oldest first."""
    return (await live.ok("GET", f"/audit?{query}", who=who))["records"][::-1]


def summary(found):
    return [(each["caller"], each["operation"], each["outcome"]) for each in found]


async def test_changes_on_every_interface_are_in_the_table_when_they_are_acknowledged(live):
    killed, cancelled = await live.delayed(2)
    assert (await live.cli("log", "append", "a", "b")).code == 0
    await live.ok("PATCH", f"/invocations/{killed}/kill")
    await live.request("PATCH", f"/invocations/{killed}/kill")
    assert (await live.cli("log", "trim", "1", "--yes")).code == 0
    async with grpc.aio.insecure_channel(f"127.0.0.1:{live.node.grpc.port}") as channel:
        cancel, token = ingress_pb2_grpc.IngressStub(channel).Cancel, [("authorization", f"Bearer {TOKENS['ada']}")]
        with pytest.raises(grpc.RpcError):
            await cancel(ingress_pb2.AttachRequest(invocation_id="inv_x"), metadata=token, timeout=SECONDS_MAX)
        await cancel(ingress_pb2.AttachRequest(invocation_id=cancelled), metadata=token, timeout=SECONDS_MAX)
    job = await live.run_job("bob", action="purge", filter={"service": "mail"})
    found = await records(live)
    assert summary(found) == [
        ("ada", "KillInvocation", "done"),
        ("ada", "KillInvocation", "refused"),
        ("ada", "Log/Trim", "done"),
        ("ada", "Ingress/Cancel", "refused"),
        ("ada", "Ingress/Cancel", "done"),
        ("bob", "CreateJob", "done"),
    ]
    assert (found[0]["node"], found[0]["target"]) == ("node-1", f"id={killed!r}")
    assert ("completed already" in found[1]["detail"], "inv_x" in found[3]["detail"]) == (True, True)
    assert (found[5]["target"], found[5]["detail"]) == ("action='purge' filter=(service='mail')", job["id"])

    assert summary(await live.sql("SELECT caller, operation, outcome FROM audit_log ORDER BY number")) == summary(found)
    assert await records(live, f"search={cancelled}") == [found[4]]
    assert await records(live, "outcome=refused&operation=KillInvocation&since=1h") == [found[1]]
    assert await records(live, "until=1h") == []
    assert await records(live, who="bob") == await records(live, "service=mail") == [found[5]]
    assert (await live.request("GET", "/audit?caller="))[0] == 400
    first = await live.ok("GET", "/audit?page_size=4")
    assert await records(live, f"page_token={first['next_page_token']}") == found[:2]
    listed = (await live.cli("audit", "--caller", "ada", "--limit", "2", "--json")).json
    assert listed == {"records": [found[4], found[3]], "more": True}
    assert "Log/Trim" in (await live.cli("audit", "--outcome", "done", "--since", "1h")).out


async def test_records_hold_no_values_and_no_secrets(live):
    await live.cli("state", "set", "signup", "a", "plan", '"s3cret"')
    await live.cli("schedules", "create", "nightly", "orders/fail", '"s3cret"', "--every", "1d")
    await live.ok("POST", "/kafka-clusters", {"name": "main", "properties": {"bootstrap.servers": "s3cret:1"}})
    address = {"uri": "http://user:s3cret@127.0.0.1:1/?key=s3cret", "additional_headers": {"x-key": "s3cret"}}
    await live.request("POST", "/deployments", address)
    found = await records(live)
    expected = ["EditState", "PutSchedule", "ChangeKafkaPlan", "RegisterDeployment"]
    assert [each["operation"] for each in found] == expected
    assert ("s3cret" in json.dumps(found), TOKENS["ada"] in json.dumps(found)) == (False, False)


async def test_refused_requests_cannot_fill_the_table_or_displace_changes(live, monkeypatch):
    monkeypatch.setattr("holdfast_partition_processor.machine.audit.REFUSALS_MAX", 3)
    await live.ok("POST", "/cluster/resume")
    for who in (None, "eve", *["ada"] * 5):
        assert (await live.request("POST", f"/jobs/{'x' * 3_000}/cancel", who=who))[0] in (401, 403, 404)
    found = await records(live)
    assert summary(found) == [
        ("ada", "ResumeCluster", "done"),
        *[(who, "AccessDenied", "refused") for who in ("(unidentified)", "eve")],
        *[("ada", "CancelJob", "refused")] * 2,
        ("", "AuditRecordsPruned", "done"),
        ("ada", "CancelJob", "refused"),
    ]
    assert (found[-1]["number"], max(len(json.dumps(each)) for each in found) < 1_000) == (9, True)


async def test_changes_succeed_while_the_table_is_down_and_their_records_survive_a_restart(tmp_path, monkeypatch):
    async def down(self, batch):
        raise Unavailable("partition 0 has no leader")

    with monkeypatch.context() as outage:
        outage.setattr(audit_table.AuditTable, "_store", down)
        async with live_node(tmp_path) as live:
            for verb in ("pause", "resume"):
                await live.ok("POST", f"/cluster/{verb}")
                assert verb.title().encode() in (tmp_path / "data" / audit_table.PENDING_FILE).read_bytes()
            assert await records(live) == []
    async with live_node(tmp_path, has_app=False) as live:
        await until(lambda: not (tmp_path / "data" / audit_table.PENDING_FILE).exists())
        assert summary(await records(live)) == [("ada", "PauseCluster", "done"), ("ada", "ResumeCluster", "done")]


async def test_a_record_whose_answer_was_lost_is_stored_once_and_dropped_ones_are_counted(live, monkeypatch):
    store, is_down = audit_table.AuditTable._store, True

    async def lossy(self, batch):
        await store(self, batch)
        if is_down:
            raise Unavailable("the leader was lost")

    monkeypatch.setattr(audit_table.AuditTable, "_store", lossy)
    monkeypatch.setattr(audit_table, "PENDING_MAX", 2)
    for _ in range(5):
        await live.ok("POST", "/cluster/resume")
    is_down = False
    await live.poll("/audit", lambda page: len(page["records"]) >= 3)
    assert [(each["operation"], each["target"]) for each in await records(live)] == [
        *[("ResumeCluster", "")] * 2,
        ("AuditRecordsLost", "count=3"),
    ]


async def test_a_start_with_a_short_retention_leaves_records_that_outlast_it(tmp_path):
    async with live_node(tmp_path, has_app=False) as live:
        await live.ok("POST", "/cluster/resume")
    async with live_node(tmp_path, {"audit.retention": "1s"}, has_app=False) as live:
        await live.poll("/audit?operation=AuditRecordsPruned", lambda page: page["records"])
        await live.ok("POST", "/cluster/resume")
        await live.poll("/audit?caller=ada", lambda page: not page["records"])
        changed, *pruned = await records(live)  # There are two if a day has ended.
        assert (changed["operation"], pruned[0]["target"]) == ("AuditSettingsChanged", "retention_ms=1000")
        assert sum(int(each["detail"].removeprefix("count=")) for each in pruned) == 2


async def test_a_caller_displaces_only_its_own_records(tmp_path):
    async with live_node(tmp_path, {"audit.records_max": 100}, has_app=False) as live:
        await live.ok("POST", "/cluster/resume")
        audit = live.node.administration.audit
        for _ in range(350):
            audit.done(Audited(Caller("bob"), "ResumeSchedule", pb.ScheduleRequest()))
        await audit.flush()
        callers = [each["caller"] for each in await records(live, "page_size=1000")]
        assert (callers[0], callers.count("bob"), "" in callers) == ("ada", 100, True)


async def test_records_name_the_service_of_an_id_but_not_to_a_token_of_another_service(live):
    [one], [other] = await live.delayed(1, "mail"), await live.delayed(1)
    assert (await live.request("PATCH", f"/invocations/{other}/kill", who="bob"))[0] == 404
    await live.ok("POST", "/internal/invocations_batch_operations/kill", {"invocation_ids": [one, other]})
    await live.ok("PATCH", f"/invocations/{one}/purge")
    await live.cli("schedules", "create", "nightly", "mail/fail", '"x"', "--every", "1d")
    await live.ok("DELETE", "/schedules/nightly")
    await live.cli("limits", "set", "mail/fail", "--at-once", "0")
    refused, *found = await records(live, who="bob")
    expected = ["KillInvocation", "PurgeInvocation", "PutSchedule", "DeleteSchedule", "SetLimit"]
    assert (refused["service"], [each["operation"] for each in found], other in str(found)) == ("", expected, False)


async def test_calls_and_approvals_of_people_are_recorded_without_values(live):
    napping = await live.send("/mail/nap/send")
    first, second = (encode_awakeable_id(decode_invocation_id(napping), index) for index in (17, 18))
    for _ in range(3):  # Equal requests must not take a shortcut.
        sent = await live.ok("POST", "/ui/call/mail/nap/send", "s3cret")
    await live.request("POST", "/ui/call/mail/fail", "s3cret")
    await live.ok("POST", f"/ui/call/restate/awakeables/{first}/resolve", "s3cret")
    await live.ok("POST", f"/ui/call/holdfast/invocation/{napping}/signal/go", "s3cret")
    await live.cli("awakeables", "reject", second, "s3cret")
    await live.cli("invocations", "signal", napping, "go", '"s3cret"')
    await live.cli("call", "mail/fail", '"s3cret"')
    found = await records(live, "service=mail")
    names = [*["Send"] * 3, "Invoke", "ResolveAwakeable", "Signal", "RejectAwakeable", "Signal", "Invoke"]
    assert summary(found) == [("ada", f"Ingress/{name}", "done") for name in names]
    assert (found[2]["detail"], "s3cret" in str(found)) == (sent["invocationId"], False)


async def test_denials_are_recorded_at_a_bounded_rate_for_each_caller(tmp_path, monkeypatch):
    monkeypatch.setattr(denials, "RECORDS_MAX", 5)
    monkeypatch.setattr(denials, "WINDOW_SECONDS", 3_600)
    async with live_node(tmp_path) as live:
        for number in range(20):
            await live.request("POST", f"/jobs/{number}/cancel?secret=s3cret", who="eve")
        await live.request("POST", "/orders/nap", "x", "bob", live.node.http.port)
        await live.request("GET", "/services/orders", who="bob")
        await live.request("GET", "/metrics", who="bob")
        await live.request("GET", "/services", who="bob", headers={"holdfast-namespace": "other"})
        await live.cli("state", "get", "signup", who="bob")
        assert live.node.base.security.tokens.refused.total() == 25
    async with live_node(tmp_path, has_app=False) as live:
        await live.poll("/audit?search=count=15", lambda page: page["records"])
        found = await records(live, "operation=AccessDenied")
        assert [each["caller"] for each in found] == [*["eve"] * 5, *["bob"] * 5, "eve"]
        assert (found[5]["service"], "s3cret" in str(found)) == ("orders", False)


async def test_a_token_that_the_sign_in_form_refuses_is_recorded(tmp_path, monkeypatch):
    monkeypatch.setitem(ENTRIES, "eve", 'role = "admin"\nexpires = 2020-01-31')
    async with live_node(tmp_path, has_app=False) as live:
        for token, status in ((TOKENS["bob"], 200), (TOKENS["bob"] + "x", 401), (TOKENS["eve"], 401)):
            response = await asyncio.to_thread(http, live.node.admin.port, "POST", "/ui/session", token.encode())
            assert response.status == status
        await live.ok("PUT", "/limits/rules/api", {"at_once": 2})  # Its response waits for all earlier records.
        found = await records(live, "operation=AccessDenied")
        assert [each["caller"] for each in found] == [denials.UNIDENTIFIED.name, "eve"]
        assert TOKENS["bob"] not in str(found)


async def test_changes_of_the_tokens_are_recorded_also_across_a_restart(tmp_path, monkeypatch):
    async with live_node(tmp_path, has_app=False):
        monkeypatch.setitem(ENTRIES, "eve", 'role = "admin"')
    async with live_node(tmp_path, has_app=False) as live:
        (tmp_path / "edited").write_text((tmp_path / "tokens.toml").read_text().replace("[bob]", "[rob]"))
        (tmp_path / "edited").chmod(0o600)
        (tmp_path / "edited").replace(tmp_path / "tokens.toml")
        await live.poll("/audit", lambda page: len(page["records"]) == 3)
        found = await records(live)
        assert [each["operation"] for each in found] == ["TokenChanged", "TokenRemoved", "TokenAdded"]
        assert ("role='admin'" in found[0]["target"], "role='read-only'" in found[0]["detail"]) == (True, True)


async def test_a_namespace_sees_only_its_records_and_cannot_hide_a_change_of_the_cluster(tmp_path, monkeypatch):
    monkeypatch.setitem(ENTRIES, "eve", 'role = "read-only"\nnamespaces = ["default"]')
    staging = {"holdfast-namespace": "staging"}
    async with live_node(tmp_path, has_app=False) as live:
        await live.ok("POST", "/cluster/partitions/0/snapshot", headers=staging)
        await live.request("DELETE", "/schedules/nightly", headers=staging)
        await live.request("POST", "/erasures", {"service": "cart", "key": "k"}, headers=staging)
        await live.ok("PUT", "/limits/rules/api", {"at_once": 2})
        await live.request("DELETE", "/schedules/nightly", who="bob")
        for name in ("default", "staging"):
            await live.ok("PATCH", f"/namespaces/{name}/quotas", {"jobs": 1})
        await live.request("PUT", "/services/cart/exports/default", headers=staging)
        await live.ok("DELETE", "/namespaces/staging")
        quotas, deletion = ("SetNamespaceQuotas", ""), ("DeleteNamespace", "")
        in_default = [("SetLimit", ""), ("DeleteSchedule", ""), quotas]
        in_staging = [("DeleteSchedule", ""), ("EraseKey", "cart"), quotas, ("ExportService", "cart"), deletion]
        for who, headers, expected in (
            ("ada", {"holdfast-namespace": "default"}, [("SnapshotPartition", ""), *in_default, quotas, deletion]),
            ("ada", staging, in_staging),
            ("eve", {}, in_default),
            ("bob", {}, [("DeleteSchedule", "")]),
        ):
            listed = (await live.ok("GET", "/audit", who=who, headers=headers))["records"][::-1]
            query = {"query": "SELECT operation, service FROM audit_log ORDER BY number"}
            rows = (await live.ok("POST", "/query", query, who, headers=headers | {"accept": "application/json"}))[
                "rows"
            ]
            for found in (listed, rows):
                assert [(each["operation"], each.get("service") or "") for each in found] == expected


async def test_records_and_jobs_are_in_the_backup(tmp_path):
    site = Site(tmp_path)
    async with live_node(tmp_path, {"backup.url": site.url, "backup.interval": "50ms"}) as live:
        await live.delayed(3)
        job = await live.run_job(action="kill", filter={"service": "orders"})
        before = await records(live)
        await flush(live.node)
    assert (await site.restore("--set", "log.segment_size=1MiB")).exit_code == 0
    async with live_node(tmp_path, {"node.data_dir": str(tmp_path / "new")}, has_app=False) as live:
        *kept, restore = await records(live)
        assert (kept[:1], restore["operation"]) == (before, "ClusterRestored")
        assert await live.ok("GET", f"/jobs/{job['id']}") == job
        assert len((await live.ok("GET", f"/jobs/{job['id']}/items"))["items"]) == 3


def test_a_new_admin_operation_is_audited_unless_it_only_reads():
    async def SetLimit(self, request): ...

    for permission in Permission:
        assert (operation(permission)(SetLimit).audit is Audit.NONE) == (permission is Permission.READ)
    exempt = {name for name, each in OPERATIONS.items() if each.audit is Audit.NONE}
    reading = {name for name, each in OPERATIONS.items() if each.permission is Permission.READ}
    of_sources = {"GetKafkaPlan", "SyncKafkaBookmarks", "ReportSources"}
    assert exempt - reading == {*of_sources, "PreviewNamespaceDeletion", "FindGoneInvocations", "FindScratchClaims"}


def test_a_route_that_needs_more_than_reading_runs_an_audited_operation():
    for route in ROUTES:
        if route.method != "GET" and route.permission is not Permission.READ:
            assert any(each.audit is not Audit.NONE for each in route.operations), route.path


async def test_a_new_rpc_of_any_service_is_audited_unless_it_is_declared_otherwise(caplog):
    async def echo(request, context):
        return request

    caplog.set_level(logging.INFO, "holdfast_cluster.admin.audit")
    handler = grpc.unary_unary_rpc_method_handler(echo, pb.JobRequest.FromString, pb.JobRequest.SerializeToString)
    handlers = {"Shred": handler, "Peek": handler}
    service = GrpcService(
        "test.Things",
        dict.fromkeys(handlers, Permission.CALL),
        lambda server: server.add_registered_method_handlers("test.Things", handlers),
        unaudited=["Peek"],
    )
    server = GrpcServer(service, audit=AuditLog())
    await server.start("127.0.0.1", 0)
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel, asyncio.timeout(SECONDS_MAX):
            for name in handlers:
                await channel.unary_unary(f"/test.Things/{name}")(pb.JobRequest(id="a").SerializeToString())
    finally:
        await server.close(0)
    lines = [each.getMessage() for each in caplog.records if hasattr(each, "did")]
    assert lines == ["anonymous asked for Things/Shred id='a'"]


def test_the_log_line_of_an_uncertain_failure_says_that_the_outcome_is_unknown(caplog):
    caplog.set_level(logging.INFO, "holdfast_cluster.admin.audit")
    for status in grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.NOT_FOUND:
        AuditLog().failed(Audited(Caller("ada"), "KillInvocation", pb.InvocationRequest(id="inv_1")), status, "no")
    assert [line.partition(": ")[2] for line in caplog.messages] == [
        "refused, no; the outcome is unknown",
        "refused, no",
    ]
