"""Several grants give the union of what each gives, and no more."""

import asyncio
import random
from itertools import product

import pytest

from holdfast_cluster.admin.access.restrictions import confine_trouble
from holdfast_cluster.core.security.caller import HIDDEN, ForbiddenNamespace
from holdfast_cluster.core.security.permissions import ROLES, Permission
from holdfast_cluster.core.security.tokens import Access, Entry, Refusal
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import parse_namespace, qualify
from tests.cluster.admin.live_node import live_node
from tests.cluster.security.fake_provider import fake_provider
from tests.cluster.security.tenants import http
from tests.seeds import seed  # noqa: F401 - a fixture

NAMESPACES = ("default", "staging", "production", "unlisted")
SERVICES = ("pay", "payroll", "mail", "other")


def draw_entry(draw):
    services = draw.choice([None, None, ("*",), ("pay",), ("pay*",), ("mail",), ("mail", "payroll")])
    namespaces = draw.choice([None, None, ("*",), ("default",), ("staging",), ("staging", "production")])
    return Entry(draw.choice(list(ROLES)), sha256="", services=services, namespaces=namespaces)


def rights_of(caller, needed, namespace):
    """Return all that code which is given this caller would allow."""
    found = set()
    for kind, each in (("status", caller), ("payloads", caller.with_payloads())):
        if each is not None:
            subjects = [name for name in SERVICES if each.covers(qualify(parse_namespace(namespace), name))]
            subjects += ["the namespace"] * (each.services is None) + ["the cluster"] * each.reaches_cluster
            subjects += ["all namespaces"] * (each.services is None and each.namespaces is None)
            found |= {(needed, namespace, kind, subject) for subject in subjects}
    if caller.payloads:
        assert caller.with_payloads() is caller
    return found


def all_rights(access):
    found = set()
    for needed, namespace in product(Permission, NAMESPACES):
        if not isinstance(caller := access.select(needed, namespace), Refusal):
            try:
                found |= rights_of(caller.choose(namespace), needed, namespace)
            except ForbiddenNamespace:
                continue
    return found


def check_other_ways(access, allowed):
    """An overview, and a request without a namespace, reach nothing that naming the namespace would not."""
    for needed, is_overview in product(Permission, (True, False)):
        if not isinstance(caller := access.select(needed, None, is_overview=is_overview), Refusal):
            for each in (caller, *(caller.moved_to(parse_namespace(name)) for name in NAMESPACES)):
                assert rights_of(each, needed, each.namespace or "default") <= allowed


def test_grants_that_add_up_give_exactly_the_union_and_others_the_first_of_each_namespace(seed):  # noqa: F811
    draw = random.Random(seed)
    pool = [draw_entry(draw) for _ in range(60)]
    alone = {entry: all_rights(Access.of("ada", "", [entry])) for entry in pool}
    for _ in range(300):
        entries = draw.sample(pool, draw.randint(2, 4))
        first = set()
        for namespace in NAMESPACES:
            of_each = ({right for right in alone[entry] if right[1] == namespace} for entry in entries)
            first |= next(filter(None, of_each), set())
        for add_up, expected in ((True, set().union(*map(alone.get, entries))), (False, first)):
            access = Access.of("ada", "", entries, add_up=add_up)
            assert all_rights(access) == expected, (add_up, entries)
            check_other_ways(access, expected)


def test_an_overview_shows_the_reason_of_a_trouble_only_by_a_grant_for_its_own_service_and_namespace():
    entries = [
        Entry("read-only", sha256=""),
        Entry("status-only", sha256="", namespaces=("staging",)),
        Entry("read-only", sha256="", namespaces=("staging",), services=("pay",)),
    ]
    caller = Access.of("ada", "", entries, add_up=True).select(Permission.READ, None, is_overview=True)
    shown = {}
    for namespace, service in product(("", "staging", "production"), ("pay", "mail")):
        stored = qualify(namespace, service)
        trouble = pb.Trouble(kind=pb.Trouble.PAUSED, namespace=namespace, service=stored, reason="secret")
        if confine_trouble(caller, None, trouble):
            shown[namespace, service] = "secret" in str(trouble)
    assert shown == {("", "pay"): True, ("", "mail"): True, ("staging", "pay"): True, ("staging", "mail"): False}


GRANTS = """grants_add_up = true
grants = [
  { claims = { groups = "staff" }, role = "status-only" },
  { claims = { groups = "orders" }, role = "operator", services = ["orders"] },
  { claims = { groups = "mail" }, role = "ingress", services = ["mail"] },
  { claims = { groups = "staging" }, role = "admin", namespaces = ["staging"] },
  { claims = { groups = "production" }, role = "read-only", namespaces = ["production"], services = ["orders"] },
]
"""


@pytest.mark.slow
async def test_on_a_node_each_role_stays_with_its_own_services_and_namespaces(tmp_path):
    with fake_provider() as provider:
        (file := tmp_path / "sign-on.toml").write_text(f'issuer = "{provider.issuer}"\naudience = "a"\n{GRANTS}')
        file.chmod(0o600)
        async with live_node(tmp_path, {"security.sign_on": str(file)}) as live:

            def ask(method, path, body=None, groups=("staff", "orders", "staging"), port=live.node.admin.port):
                return asyncio.to_thread(http, port, method, path, body, provider.token(*groups, aud="a"))

            async def sql(statement):
                return (await ask("POST", "/query", {"query": statement})).json["rows"]

            ids = {name: await live.send(f"/{name}/nap/send", f"secret-of-{name}") for name in ("orders", "mail")}
            for name in ids:  # Calls without a key go to one partition, so SQL reads both in one page.
                await live.ok("POST", f"/{name}/fail/send", "x", port=live.node.http.port)
            for name in ids:
                schedule = {"name": name, "target": f"{name}/nap", "cron": "@yearly", "input": f"secret-of-{name}"}
                await live.ok("POST", "/schedules", schedule)
            await live.poll("/invocations", lambda found: str(found).count("'failure'") == 2)

            paths = [f"/invocations/{each}/{part}" for each in ids.values() for part in ("journal", "input")]
            answers = [await ask("GET", path) for path in paths]
            assert [each.status for each in answers] == [200, 200, 200, 404]
            journal = str([bytes.fromhex(row["raw"]) for row in await sql("SELECT raw FROM sys_journal")])
            for text in ("".join(each.text for each in answers), (await ask("GET", "/schedules")).text, journal):
                assert ("secret-of-orders" in text, "secret-of-mail" in text) == (True, False), text
            failures = "SELECT target_service_name AS s, completion_failure AS f FROM sys_invocation WHERE "
            found = await sql(failures + "status = 'completed'")
            assert {row["s"]: HIDDEN in row["f"] for row in found} == {"orders": False, "mail": True}
            assert [row["s"] for row in await sql(failures + "completion_failure = '[500] no'")] == ["orders"]
            assert {row["service"] for row in await sql("SELECT service FROM audit_log")} == {"orders"}
            assert {each["service"] for each in (await ask("GET", "/audit")).json["records"]} == {"orders"}
            assert [(await ask("GET", f"/services/{name}/state?key=k")).status == 403 for name in ids] == [False, True]

            ingress = live.node.http.port
            for groups, expected in ((("staff", "orders", "staging"), [202, 403]), (("mail", "orders"), [202, 202])):
                assert [
                    (await ask("POST", f"/{name}/nap/send", "x", groups, ingress)).status for name in ids
                ] == expected
            cancelled = [
                await ask("PATCH", f"/invocations/{each}/cancel", None, ("staff", "orders", "mail"))
                for each in ids.values()
            ]
            assert [each.status < 300 for each in cancelled] == [True, False]
            assert (await ask("PATCH", "/services/orders", {"public": False})).status == 403

            listed = (await ask("GET", "/namespaces", groups=("staging", "production"))).json["namespaces"]
            assert {each["name"]: each.get("quotas") is not None for each in listed} == {
                "staging": True,
                "production": False,
            }
            assert (await ask("GET", "/services", groups=("staging", "production"))).status == 400
            assert (await ask("GET", "/metrics", groups=("staging", "orders"))).status == 403
