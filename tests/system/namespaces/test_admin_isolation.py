"""Tries every admin route, rpc and SQL table from one namespace against another.

Both namespaces run the shop, with the same names and keys. Only the other one has the vault, so `FOREIGN` in a response
is a leak. The routes, rpcs and tables are found in the code.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc
import pytest

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast_cluster.admin.rest.dispatch import ROUTES
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.admin.sql.columns import COLUMNS
from holdfast_cluster.core.security.tokens import make_token
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.names.namespaces import SEPARATOR
from tests.cluster.real_node import RealNode
from tests.cluster.security.endpoints import Endpoint, Outcome, all_endpoints
from tests.cluster.security.tenants import FOREIGN, FOREIGN_KEY, SECONDS, Data, Tenants, entry, http
from tests.waiting import eventually

OF_THE_CLUSTER = re.compile(
    r"Log/.*|\w+ /(metrics|cluster.*|backup.*)"
    r"|Admin/(GetStatus|FindGoneInvocations|SetNodeState|AcceptFreshStart|\w+Cluster\w*|\w+Partition|\w+Backup\w*)"
    r"|\w+ /namespaces/.*|Admin/(PreviewPlacement|SetNamespaceQuotas|PreviewNamespaceDeletion|DeleteNamespace)"
    r"|Admin/FinishUpgrade"
)
CLUSTER_TABLES = {"nodes", "partitions"}
ALWAYS_EMPTY = {"sys_scheduler", "sys_vqueues", "sys_vqueue_meta", "sys_vqueue_entry_status"}
MAY_BE_EMPTY = {*ALWAYS_EMPTY, "queues", "sys_invocation_state"}
PREFIX = re.compile(rf"{SEPARATOR}|\\u2237|\\342\\210\\267")
"""The end of a stored name's prefix, also as JSON and protobuf escape it."""
APP = "-m tests.cluster.security.tenants_app"


@contextmanager
def serving(directory: Path, own: str, other: str) -> Iterator[tuple[Tenants, Tenants]]:
    """Yield a view of the node for each namespace, whose token ``admin`` is limited to it."""
    rights = {own: [own], other: [other], "both": [own, other], "root": ["*"]}
    tokens = {name: make_token(name) for name in (*rights, "flow", "earlier")}
    entries = [entry(tokens[name], "admin", more=f"namespaces = {json.dumps(rights[name])}") for name in rights]
    entries.append(entry(tokens["flow"], "operator", ["shop_flow"], f'namespaces = ["{own}"]'))
    entries.append(entry(tokens["earlier"], "operator"))
    file = directory / "tokens.toml"
    file.write_text("".join(entries))
    cluster = Cluster(directory, (Machine(),), settings=(f"security.tokens={file}", "node.partitions=2"))
    with ExitStack() as stack:
        stack.callback(cluster.close)
        cluster.start()
        port, sites = cluster.ports[-1], []
        for namespace in (own, other):
            environment = {"HOLDFAST_TOKEN": tokens[namespace]}
            node = RealNode(directory, cluster.nodes[-1], port, port + 1, port + 2, environment)
            named = tokens | {"admin": tokens[namespace]}
            site = Tenants(cluster, [node], file, named, Data("shop", "own"), Data(FOREIGN, FOREIGN_KEY))
            stack.callback(start_worker(site, namespace).kill)
            populate(site, site.own)
            sites.append(site)
        socket = directory / "app.sock"
        stack.callback(site.node.app(socket, APP, SERVICES=FOREIGN).kill)
        site.node.done("deployments", "register", f"unix:{socket}")
        populate(site, site.other)
        yield sites[0], sites[1]


def start_worker(site: Tenants, namespace: str) -> Process:
    node = site.node
    environment = node.environment | {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "v1", "SERVICES": "shop"}
    worker = Process(namespace, [sys.executable, *APP.split()], node.directory / f"{namespace}.log", environment)
    worker.start()
    return worker


def populate(site: Tenants, data: Data) -> None:
    """Add a scope's limit, a Kafka subscription and a blocked source to the usual data."""
    name = data.service
    eventually(lambda: site.rest("admin", "GET", f"/services/{name}").status == 200, "it is registered")
    site.populate(data)
    for method, path, body in (
        ("PUT", "/limits/rules", [{"pattern": name, "limits": {"concurrency": 0}}]),
        ("POST", "/kafka-clusters", {"name": data.schedule, "properties": {"bootstrap.servers": "127.0.0.1:1"}}),
        ("POST", "/subscriptions", {"source": f"kafka://{data.schedule}/t", "sink": f"service://{name}/store"}),
    ):
        response = site.rest("admin", method, path, body)
        assert response.status in (200, 201), response
    assert site.ingress("admin", "POST", f"/restate/scope/{name}/send/{name}/{data.key}/store", "x").status == 202
    with grpc.insecure_channel(site.node.address) as channel:
        report = pb.ReportSourcesRequest(process="p", sources=[{"name": data.schedule, "problem": "stuck"}])
        metadata = [("authorization", f"Bearer {site.tokens['admin']}")]
        AdminStub(channel).ReportSources(report, metadata=metadata, timeout=SECONDS)


def marks_of(site: Tenants) -> list[str]:
    """Return the texts that only this namespace has."""
    ids = [each for data in (site.own, site.other) for each in (data.deployment, data.job, *data.invocations.values())]
    return [FOREIGN, FOREIGN_KEY, *ids]


def leaks(text: str, marks: list[str]) -> list[str]:
    text = text.replace("vault_gate", "")  # The shop has a service of this name.
    return [each for each in marks if each in text] + PREFIX.findall(text)


def snapshot(site: Tenants) -> list[object]:
    statements = [
        "SELECT id, status IN ('completed', 'paused'), cancelled_at, resets FROM sys_invocation",
        "SELECT id, cancelled_by FROM jobs",
        "SELECT version, ramp, rolled_back_to FROM versions",
        *(f"SELECT * FROM {each}" for each in ("state", "state_lists", "schedules", "limit_rules", "sys_deployment")),
    ]
    paths = ("/services/shop", f"/services/{FOREIGN}", "/subscriptions", "/kafka-clusters")
    documents = [site.rest("admin", "GET", each).json for each in paths]
    sources = [each["name"] for each in site.rest("admin", "GET", "/sources").json["sources"]]
    return [*(sorted(map(str, site.rows("admin", each))) for each in statements), documents, sources]


def check_tables(own: Tenants, other: Tenants) -> None:
    for table in COLUMNS:
        statement = f"SELECT * FROM {table}"
        if table in CLUSTER_TABLES:
            assert own.rest("admin", "POST", "/query", {"query": statement}).status == 403
            continue
        if table not in MAY_BE_EMPTY:
            eventually(lambda statement=statement: own.rows("admin", statement), f"{table} has rows")
        assert not leaks(str(own.rows("admin", statement)), marks_of(other)), table
    rows = own.rows("admin", "SELECT id FROM sys_invocation ORDER BY created_at DESC LIMIT 100")
    assert own.rows("admin", "SELECT count(*) AS n FROM sys_invocation") == [{"n": len(rows)}]
    run = [{"id": own.own.invocations["run"]}]
    for condition in ("target_service_name = 'shop_flow'", "target = 'shop_flow/own/run'", "target >= 'shop_'"):
        assert own.rows("admin", f"SELECT id FROM sys_invocation WHERE {condition} ORDER BY created_at LIMIT 5") == run
    assert own.rows("flow", "SELECT id FROM sys_invocation ORDER BY created_at DESC LIMIT 5") == run
    assert own.rows("flow", "SELECT DISTINCT id FROM sys_journal") == run
    assert len(own.rows("admin", "SELECT key FROM state WHERE service_name = 'shop' AND service_key = 'own'")) == 1


def check_choice(own: Tenants, other: Tenants, own_name: str, other_name: str) -> None:
    def status(token: str, **headers: str) -> int:
        path = f"/deployments/{own.own.deployment}"
        return http(own.node.admin, "GET", path, None, own.tokens[token], **headers).status

    assert [status(each, holdfast_namespace=other_name) for each in ("admin", "both", "root")] == [403, 404, 404]
    assert [status(each, holdfast_namespace=own_name) for each in ("admin", "both", "root")] == [200, 200, 200]
    assert (status("both"), status("earlier", holdfast_namespace="staging")) == (200, 403)
    assert http(own.node.admin, "GET", "/services", None, own.tokens["both"]).status == 400
    root = replace(own.node, environment={"HOLDFAST_TOKEN": own.tokens["root"], "HOLDFAST_NAMESPACE": other_name})
    assert FOREIGN in root.done("status")
    shown = root.done("status", "--namespace", own_name)
    assert f"--namespace {own_name}" in shown
    assert not leaks(shown, marks_of(other))
    for command in (("cluster", "pause"), ("log", "append", "x")):
        assert "whole cluster" in root.cli(*command, "--namespace", "staging").err
    assert replace(root, environment=root.environment | {"HOLDFAST_NAMESPACE": ""}).cli("status").code == 2


def check_versions(own: Tenants) -> None:
    for verb, body in (("ramp", {"version": " v1", "share": 100}), ("rollback", {"version": "v1"})):
        response = own.rest("admin", "POST", f"/workers/{verb}", body)
        assert response.json.get("deployment", {}).get("id") == own.own.deployment, response
    assert own.rows("admin", "SELECT version, rolled_back_to FROM versions") == [
        {"version": "v1", "rolled_back_to": True}
    ]


def check_jobs(own: Tenants, other: Tenants) -> None:
    def done(**selection: object) -> int:
        path = "/jobs/" + own.rest("admin", "POST", "/jobs", {"action": "kill", **selection}).json["id"]
        eventually(lambda: own.rest("admin", "GET", path).json["state"] == "completed", "the job has ended")
        return own.rest("admin", "GET", path).json["done"]

    assert done(ids=list(other.own.invocations.values())) == 0
    for selection in ({"service": "shop", "handler": "narrate"}, {"search": "narrate"}, {"since": "1h"}):
        own.send("shop/more/narrate")
        assert done(filter=selection) >= 1


def check_endpoints(endpoints: list[Endpoint], own: Tenants, other: Tenants) -> None:
    marks, problems = marks_of(other), []

    def send(endpoint: Endpoint, token: str, data: Data) -> Outcome:
        outcome = endpoint.send(own.tokens[token], data)
        is_refused = token == "admin" and OF_THE_CLUSTER.fullmatch(endpoint.name) is not None
        if outcome.status == 500 or (token == "admin" and (outcome.status == 403) != is_refused):
            problems.append(f"{endpoint.name}: {outcome}"[:400])
        echoes_requests = data is not own.own and re.search("(?i)audit|job|limit", endpoint.name)
        unasked = [each for each in marks if each not in outcome.request and not echoes_requests]
        if found := leaks(outcome.text, unasked):
            problems.append(f"{endpoint.name} shows {found}: {outcome}"[:400])
        return outcome

    reads = [each for each in endpoints if re.match(r"GET |Admin/(Get|List|Read|Explain|Query)", each.name)]
    for endpoint in reads:
        if send(endpoint, "admin", own.own).status != endpoint.send(other.tokens["admin"], other.own).status:
            problems.append(f"{endpoint.name} does not work alike in both namespaces")
        if own.tokens["admin"] == own.tokens["default"] and endpoint.name != "GET /metrics":
            send(endpoint, "earlier", own.own)
    for data in (other.own, other.other):
        for endpoint in endpoints:
            outcome = send(endpoint, "admin", data)
            has_id = any(each in outcome.request for each in marks[2:])
            if has_id and outcome.status == 200 and not re.search("there is no invocation|not_found", outcome.text):
                problems.append(f"{endpoint.name} knows an id of the other namespace: {outcome}"[:400])
    moved = own.rest("admin", "PATCH", f"/deployments/{other.other.deployment}", {"uri": "unix:/nowhere"})
    assert moved.status == 404
    assert not problems, "\n".join(problems[:40])


def check_remains(own: Tenants, other: Tenants) -> None:
    """Data that outlives all deployments and rules of its namespace stays hidden."""
    for data in (other.own, other.other):
        other.node.done("deployments", "remove", data.deployment, "--force", "--yes")
    for rule in other.rows("admin", "SELECT pattern FROM limit_rules"):
        other.node.done("limits", "reset", rule["pattern"])
    assert own.rest("admin", "GET", f"/invocations/{other.own.invocations['store']}/journal").status == 404


@pytest.mark.slow(20)
@pytest.mark.parametrize(("own_name", "other_name"), [("staging", "default"), ("default", "staging")])
@pytest.mark.sampled(2)
def test_no_admin_request_sees_or_changes_another_namespace(own_name, other_name):
    with (
        TemporaryDirectory(prefix="holdfast-", ignore_cleanup_errors=True) as name,
        serving(Path(name), own_name, other_name) as (own, other),
        grpc.insecure_channel(own.node.address) as channel,
    ):
        endpoints = [each for each in all_endpoints(own, channel) if re.match(r"[A-Z]+ /|Admin/|Log/", each.name)]
        expected = {f"{each.method} {each.path}" for each in ROUTES} | {f"Admin/{each}" for each in OPERATIONS}
        assert expected <= {each.name for each in endpoints}
        before = snapshot(other)
        check_tables(own, other)
        check_choice(own, other, own_name, other_name)
        check_versions(own)
        check_endpoints(endpoints, own, other)
        check_jobs(own, other)
        assert snapshot(other) == before
        check_remains(own, other)
