"""The audit log: what is recorded, what is not, and what happens while its table can't be written."""

import asyncio
import json
import logging

import grpc
import pytest

from holdfast_cluster.admin import audit_table
from holdfast_cluster.admin.audit import AuditLog
from holdfast_cluster.admin.operations import Audit, operation
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.node.grpc_server import GrpcServer, GrpcService
from holdfast_cluster.rest.dispatch import ROUTES
from holdfast_cluster.routing.admin_error import Unavailable
from holdfast_cluster.security.permissions import Permission
from holdfast_partition_processor.model import tables as t
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import ingress_pb2, ingress_pb2_grpc
from tests.cluster.admin.live_node import TOKENS, live_node
from tests.cluster.backup.site import Site, flush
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
    assert summary(found) == [("ada", "ResumeCluster", "done"), *[("ada", "CancelJob", "refused")] * 3]
    assert (found[-1]["number"], len(json.dumps(found[-1])) < 1_000) == (6, True)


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


async def test_records_expire_without_new_ones(tmp_path):
    async with live_node(tmp_path, {"audit.retention": "1s"}) as live:
        await live.ok("POST", "/cluster/resume")
        storage = live.node.processors[0].storage
        assert storage.get(t.META, b"", b"audit last") == 1
        await until(lambda: not [*storage.scan(t.AUDIT, b""), *storage.scan_groups(t.AUDIT_INDEX, b"")])


async def test_records_and_jobs_are_in_the_backup(tmp_path):
    site = Site(tmp_path)
    async with live_node(tmp_path, {"backup.url": site.url, "backup.interval": "50ms"}) as live:
        await live.delayed(3)
        job = await live.run_job(action="kill", filter={"service": "orders"})
        before = await records(live)
        await flush(live.node)
    assert (await site.restore("--set", "log.segment_size=1MiB")).exit_code == 0
    async with live_node(tmp_path, {"node.data_dir": str(tmp_path / "new")}, has_app=False) as live:
        assert (await records(live))[:1] == before
        assert await live.ok("GET", f"/jobs/{job['id']}") == job
        assert len((await live.ok("GET", f"/jobs/{job['id']}/items"))["items"]) == 3


def test_a_new_admin_operation_is_audited_unless_it_only_reads():
    async def SetLimit(self, request): ...

    for permission in Permission:
        assert (operation(permission)(SetLimit).audit is Audit.NONE) == (permission is Permission.READ)
    exempt = {name for name, each in OPERATIONS.items() if each.audit is Audit.NONE}
    reading = {name for name, each in OPERATIONS.items() if each.permission is Permission.READ}
    assert exempt - reading == {"GetKafkaPlan", "SyncKafkaBookmarks", "ReportSources"}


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
        AuditLog().failed("ada", "KillInvocation", pb.InvocationRequest(id="inv_1"), status, "no")
    assert [line.partition(": ")[2] for line in caplog.messages] == [
        "refused, no; the outcome is unknown",
        "refused, no",
    ]
