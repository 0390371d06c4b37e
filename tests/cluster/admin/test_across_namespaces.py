"""Reads that name no namespace cover all that the token allows, and reads of an unknown one fail."""

from __future__ import annotations

from collections import Counter
from contextlib import asynccontextmanager

import pytest

from holdfast import Credentials, Endpoint
from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.tokens import Access, Entry, make_token
from holdfast_cluster.programs.mcp.node_client import NodeClient
from holdfast_cluster.programs.sources.cluster_client import ClusterClient
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import NAMESPACE_HEADER
from holdfast_proto.notation.text import with_namespace_option
from tests.cluster.admin.live_node import ENTRIES, TOKENS, live_node, services

STAGING, TYPO = {NAMESPACE_HEADER: "staging"}, {NAMESPACE_HEADER: "stagin"}
MORE_ENTRIES = {
    "both": 'role = "operator"\nnamespaces = ["fresh", "staging"]',
    "others": 'role = "admin"\nnamespaces = ["default", "fresh"]',
    "mailer": 'role = "operator"\nnamespaces = ["*"]\nservices = ["mail"]',
}
STRANGERS = ("eve", "others", "mailer")
"""The tokens that may not see the service orders in staging."""


@pytest.fixture
def staged(tmp_path, monkeypatch):
    for name, entry in MORE_ENTRIES.items():
        monkeypatch.setitem(ENTRIES, name, entry)
        monkeypatch.setitem(TOKENS, name, make_token(name))

    @asynccontextmanager
    async def running():
        """Yield a node, and the ids of an invocation, a job and a deployment in staging."""
        async with live_node(tmp_path) as live, Endpoint(services(Counter())).running("127.0.0.1:0") as port:
            deployment = await live.ok("POST", "/deployments", {"uri": f"127.0.0.1:{port}"}, headers=STAGING)
            sent = await live.ok("POST", "/orders/nap/send?delay=1h", "x", port=live.node.http.port, headers=STAGING)
            job = await live.ok("POST", "/jobs", {"action": "purge", "filter": {"service": "orders"}}, headers=STAGING)
            yield live, sent["invocationId"], job["id"], deployment["id"]

    return running


@pytest.mark.slow
async def test_an_id_is_found_in_every_namespace_of_the_token_and_in_no_other(staged):
    async with staged() as (live, invocation, job, deployment):
        own = (f"/invocations/{invocation}/journal", f"/invocations/{invocation}/why", f"/jobs/{job}")
        for path in (*own, f"/deployments/{deployment}"):
            assert [(await live.request("GET", path, who=who))[0] for who in ("ada", "both")] == [200, 200], path
            assert (await live.request("GET", path, headers={NAMESPACE_HEADER: "default"}))[0] == 404
        for who in STRANGERS:
            for path in own:
                status, refusal = await live.request("GET", path, who=who)
                assert (status, "staging" in refusal["message"]) == (404, False), (who, path)
            described = await live.cli("invocations", "describe", invocation, who=who)
            assert (described.code, "staging" in described.err) == (3, False)
        for who in ("eve", "mailer"):
            assert "staging" not in (await live.cli("invocations", "kill", invocation, who=who)).err

        for who in ("ada", "both"):
            described = await live.cli("invocations", "describe", invocation, who=who)
            assert ("orders/nap" in described.out, "namespace staging" in described.err) == (True, True)
        gateway = NodeClient(f"127.0.0.1:{live.node.grpc.port}", Credentials(token=TOKENS["ada"]), None)
        with pytest.raises(IngressError, match="no invocation"):
            await gateway.invocation(pb.GetInvocationRequest(id=invocation))
        own_id = await live.send("/mail/nap/send?delay=1h")
        assert (await gateway.invocation(pb.GetInvocationRequest(id=own_id))).invocation.id == own_id
        await gateway.close()
        for change in (("invocations", "kill", invocation), ("jobs", "cancel", job)):
            refused = await live.cli(*change)
            assert (refused.code != 0, "--namespace staging" in refused.err) == (True, True), refused
        assert live.statuses() == {"SCHEDULED": 2}

        await live.cli("invocations", "kill", invocation, "--namespace", "staging")
        assert "killed" in (await live.cli("invocations", "attach", invocation)).err


async def test_the_audit_log_covers_the_namespaces_of_the_token_unless_one_is_named(staged):
    async with staged() as (live, *_):
        await live.ok("POST", "/jobs", {"action": "purge", "filter": {"service": "orders"}})
        await live.node.administration.servicer.audit.flush()

        async def jobs(who="ada", headers=None, query="operation=CreateJob"):
            records = (await live.ok("GET", f"/audit?{query}", who=who, headers=headers))["records"]
            return [(each["namespace"], each["service"]) for each in records]

        default, staging = ("", "orders"), ("staging", "orders")
        assert await jobs() == await jobs(query="service=orders") == [default, staging]
        assert await jobs(query="service=mail") == []
        assert await jobs("both") == await jobs(headers=STAGING, query="service=orders") == [staging]
        assert await jobs("eve") == await jobs("others") == await jobs(headers={NAMESPACE_HEADER: "default"})
        assert (await jobs("eve"), await jobs("mailer")) == ([default], [])
        assert "staging" in (await live.cli("audit", who="both")).out


@pytest.mark.slow
async def test_reading_an_unknown_namespace_fails_until_it_has_something(staged):
    async with staged() as (live, invocation, *_):
        paths = ("/services", "/deployments", "/invocations", "/workers", "/jobs", "/audit", "/troubles", "/limits")
        for path in (*paths, "/schedules", "/sources", "/services/orders", f"/invocations/{invocation}/journal"):
            status, refusal = await live.request("GET", path, headers=TYPO)
            assert (status, "no namespace 'stagin'" in refusal.get("message", "")) == (404, True), path
        for command in (("status",), ("invocations", "list"), ("sql", "SELECT count(*) FROM state")):
            assert (await live.cli(*command, "--namespace", "stagin")).code == 3, command
        assert (await live.cli("namespaces", "list", "--namespace", "stagin")).code == 0
        assert await live.ok("GET", "/jobs", who="both", headers={NAMESPACE_HEADER: "fresh"}) == {"jobs": []}

        assert (await live.cli("limits", "set", "api", "--at-once", "1", "--namespace", "stagin")).code == 0
        assert (await live.cli("services", "list", "--namespace", "stagin")).code == 0
        early = {NAMESPACE_HEADER: "early"}
        await live.ok("POST", "/holdfast/events/paid/o-1", "x", port=live.node.http.port, headers=early)
        assert await live.ok("GET", "/services", headers=early) == {"services": []}


async def test_suggested_commands_name_the_namespace(staged):
    async with staged() as (live, *_):
        refusal = (await live.request("POST", "/sources/forget", {"name": "x"}, headers=STAGING))[1]
        assert "`holdfast sources list --namespace staging`" in refusal["message"]
        await live.ok("PUT", "/limits/rules/orders%2Fnap", {"at_once": 0}, headers=STAGING)
        sent = await live.ok("POST", "/orders/nap/send", "x", port=live.node.http.port, headers=STAGING)
        why = await live.poll(f"/invocations/{sent['invocationId']}/why", lambda found: "`holdfast" in str(found))
        assert "--namespace staging`" in str(why)
    of_cluster = "`holdfast cluster resume`, `holdfast backup status`"
    assert with_namespace_option(of_cluster, "staging") == of_cluster


def test_a_grant_for_all_namespaces_gives_no_rights_where_an_earlier_grant_decides():
    entries = [Entry(role="status-only", sha256="", namespaces=("staging",)), Entry(role="admin", sha256="")]
    caller = Access.of("ada", "", entries).select(Permission.READ, None)
    assert [caller.moved_to(each).payloads for each in ("", "production", "staging")] == [True, True, False]


@pytest.mark.slow
async def test_forgetting_a_subscription_lets_another_namespace_have_its_kafka_group(staged, monkeypatch):
    name = "kafka://main/orders (group.id billing)"

    async def holder(namespace):
        with monkeypatch.context() as patch:
            patch.setenv("HOLDFAST_TOKEN", TOKENS["ada"])
            patch.setenv("HOLDFAST_NAMESPACE", namespace)
            client = ClusterClient(f"127.0.0.1:{live.node.grpc.port}", Credentials.from_environment())
        try:
            request = pb.SyncKafkaBookmarksRequest(subscription=name, kafka_cluster="A")
            return (await client.sync_bookmarks(request)).group_holder
        finally:
            await client.close()

    async with staged() as (live, *_):
        assert [await holder("staging"), await holder("default")] == ["", name]
        assert (await live.cli("sources", "forget", name)).code != 0
        assert (await live.cli("sources", "forget", name, "--namespace", "staging", "--dry-run")).code == 0
        assert await holder("default") == name
        assert (await live.cli("sources", "forget", name, "--namespace", "staging")).code == 0
        assert [await holder("default"), await holder("staging")] == ["", name]
