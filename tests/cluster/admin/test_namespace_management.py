"""Quotas, exports, job slots and the deletion of namespaces, on a whole node."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from holdfast import (
    Client,
    Context,
    Credentials,
    Endpoint,
    Event,
    Limit,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast_cluster.admin.jobs import parts, store
from holdfast_cluster.admin.namespaces import steps
from holdfast_cluster.admin.servicer import AdminServicer
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.tokens import make_token
from holdfast_partition_processor.leader.tracking import waiting_calls
from holdfast_partition_processor.machine.namespaces import contents
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.operations.namespace import Content
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import NAMESPACE_HEADER
from tests.cluster.admin.live_node import ENTRIES, TOKENS, live_node
from tests.waiting import SECONDS_MAX, until

STAGING = {NAMESPACE_HEADER: "staging"}
shop, cart, order, paid = (
    Service("shop", inactivity_timeout=0),
    VirtualObject("cart"),
    Workflow("order"),
    Event("paid", str),
)
RELEASES: dict[str, asyncio.Event] = {}


@cart.handler
async def fill(ctx: ObjectContext) -> None:
    ctx.set("plain", 1)
    ctx.set("brief", 1, ttl="1h")
    ctx.state_list("items", str).append("pen")
    await ctx.step(limit=Limit(name="api", rate="5/h"))(str)


@cart.handler(inactivity_timeout=0)
async def occupy(ctx: ObjectContext) -> None:
    await ctx.state_list("items", str).last(1)
    async with ctx.hold(Limit(1, "printer")):
        await ctx.call(nap)


@shop.handler
async def mourn(ctx: Context) -> None: ...


@shop.handler(on_failure=mourn)
async def nap(ctx: Context) -> None:
    await ctx.sleep("1h")


@shop.handler(batch=10, max_wait="1h")
async def gather(ctx: Context, words: list[str]) -> list[str]:
    return words


@shop.handler(limit=Limit(name="rare", rate="1/h"))
async def rare(ctx: Context) -> None: ...


@shop.handler(inactivity_timeout="1h")
async def block(ctx: Context, name: str) -> None:
    await ctx.run(RELEASES[name].wait)


@shop.handler(inactivity_timeout="1h")
async def descend(ctx: Context, depth: int) -> int:
    return depth and 1 + await ctx.call(descend, depth - 1)


@shop.handler
async def abroad(ctx: Context, namespace: str) -> int:
    try:
        await ctx.call(nap.in_namespace(namespace))
    except TerminalError as error:
        return error.code
    return 0


@order.main(inactivity_timeout=0)
async def run(ctx: WorkflowContext) -> None:
    await ctx.promise("seen", str).resolve(await ctx.wait_for(paid[ctx.key]))
    await ctx.wait_for(paid["never"], timeout="1h")


shop.schedule(mourn, "0 0 29 2 *")


@pytest.fixture(autouse=True)
def _small_pages_and_a_team(monkeypatch):
    monkeypatch.setattr(contents, "ROWS_PER_PAGE", 5)
    monkeypatch.setattr(steps, "KEYS_PER_COMMAND", 2)
    monkeypatch.setitem(ENTRIES, "team", 'role = "admin"\nnamespaces = ["staging"]')
    monkeypatch.setitem(TOKENS, "team", make_token("team"))


@asynccontextmanager
async def serving(directory, *namespaces, settings=None):
    """Yield a node, and a client for each of the namespaces, which all run the app."""
    async with AsyncExitStack() as stack:
        live, clients = await stack.enter_async_context(live_node(directory, settings, has_app=False)), []
        for name in namespaces:
            port = await stack.enter_async_context(Endpoint([shop, cart, order]).running("127.0.0.1:0"))
            await live.node.deployment_admin.register(f"127.0.0.1:{port}", namespace=name)
            client = Client(
                f"127.0.0.1:{live.node.grpc.port}",
                credentials=Credentials(token=TOKENS["ada"]),
                namespace=name or "default",
            )
            clients.append(await stack.enter_async_context(client))
        yield live, *clients


@pytest.fixture(autouse=True)
def reports_only_on_request(monkeypatch):
    """Whoever waits for an empty outbox must ask for the deletion of its rows."""
    monkeypatch.setattr("holdfast_partition_processor.leader.messages.outbox.REPORT_WAIT_SECONDS_MAX", 3_600)


def is_idle(live):
    for processor in live.node.processors.values():
        processor.report_deliveries()
    return not rows(live, t.RUNNING, t.OUTBOX)


def rows(live, *tables):
    """Return the rows of these tables; by default of all but those that record what has happened."""
    records = (t.AUDIT, t.AUDIT_INDEX, t.META, t.RUN_COUNTS, t.LIMIT_RULE_BOOK)
    return {
        (table.name, number, group, sub): row
        for number, processor in live.node.processors.items()
        for table in tables or [each for each in t.ALL_TABLES if each not in records]
        for group in processor.storage.scan_groups(table, b"")
        for sub, row in processor.storage.scan(table, group)
        if not (table is t.DEDUP and len(sub) == 2)
    }


async def use_everything(live, client, namespace):
    headers, suspended = {NAMESPACE_HEADER: namespace or "default"}, live.statuses()["SUSPENDED"]
    await client.call(fill["a"])
    for handler in (occupy["a"], occupy["a"], occupy["b"], rare, rare, run["o"]):
        await client.send(handler)
    await client.send(gather, "word")
    await client.publish(paid["o"], "yes", idempotency_key="once")
    await client.schedule("leap", mourn, "0 0 29 2 *")
    async with client.ingest("file") as producer:
        await producer.send(nap, offset=1)
    await live.ok("PUT", "/limits/rules/tenant:*", {"at_once": 9}, headers=headers)
    await live.ok("PATCH", "/services/cart", {"journal_retention": "2d"}, headers=headers)
    await live.ok(
        "POST", "/kafka-clusters", {"name": "k", "properties": {"bootstrap.servers": "127.0.0.1:9"}}, headers=headers
    )
    for operation, request in (
        (AdminServicer.ReportSources, pb.ReportSourcesRequest(process="p", sources=[{"name": "outbox"}])),
        (AdminServicer.SyncKafkaBookmarks, pb.SyncKafkaBookmarksRequest(subscription="s")),
    ):
        await live.node.administration.servicer.execute(operation, request, Caller(namespace=namespace))
    await live.ok("POST", "/jobs", {"action": "kill", "filter": {"service": "none"}}, headers=headers)
    await until(lambda: all(schedule.next_ms for schedule in rows(live, t.SCHEDULES).values()))
    await until(lambda: all(job.state.has_ended for job in rows(live, t.JOBS).values()))
    await until(lambda: live.statuses()["SUSPENDED"] == suspended + 5 and is_idle(live))


def stop_at(monkeypatch, content):
    """Hold deletions up before they sweep ``content``. Return the events for their arrival, and to let them pass."""
    reached, opened, step = asyncio.Event(), asyncio.Event(), steps.NamespaceSteps.step

    async def gated(self, partition, what, *rest):
        if isinstance(what, steps.Sweep) and what.content is content:
            reached.set()
            await opened.wait()
        return await step(self, partition, what, *rest)

    monkeypatch.setattr(steps.NamespaceSteps, "step", gated)
    return reached, opened


def lasting(found):
    """Leave out what a search for deadlocks changes as time passes."""
    return {
        key: (row.used, row.waiting) if key[0] == t.LIMITS.name else row
        for key, row in found.items()
        if not (key[0] == t.OUTBOX.name or (key[0] == t.TIMERS.name and key[3][8] == t.TimerKind.DEADLOCK))
    }


@pytest.mark.slow
async def test_a_deletion_survives_a_restart_leaves_nothing_and_touches_no_other_namespace(tmp_path, monkeypatch):
    async with serving(tmp_path, "", "staging-2") as (live, default, similar):
        await use_everything(live, default, "")
        await use_everything(live, similar, "staging-2")
        before = lasting(rows(live))
    reached, opened = stop_at(monkeypatch, Content.KEYS_WITH_LISTS)
    async with serving(tmp_path, "staging") as (live, staging):
        await use_everything(live, staging, "staging")
        await live.ok("PATCH", "/namespaces/staging/quotas", {"jobs": 3})
        await live.ok("PUT", "/services/shop/exports/staging")
        preview = await live.ok("GET", "/namespaces/staging/contents")
        assert {each.name.lower() for each in Content} - set(preview["counts"]) == {"retained_permits"}
        assert (preview["counts"]["invocations"], preview["unfinished_invocations"]) == (10, 8)
        job = await live.ok("DELETE", "/namespaces/staging")
        await until(reached.is_set)
    opened.set()
    async with serving(tmp_path) as (live,):
        assert (await live.ended(job))["state"] == "completed"
        assert {key: row for key, row in lasting(rows(live)).items() if key[3] != job["id"].encode()} == before
        await until(lambda: "staging\N{PROPORTION}" not in repr(rows(live, t.LIMIT_RULE_BOOK)))
    async with serving(tmp_path, "staging") as (live, staging):
        await use_everything(live, staging, "staging")


async def test_work_is_refused_during_a_deletion_and_other_namespaces_keep_theirs(tmp_path, monkeypatch):
    reached, opened = stop_at(monkeypatch, Content.DEPLOYMENTS)
    async with serving(tmp_path, "", "staging") as (live, default, staging):
        await live.ok("PUT", "/services/shop/exports/staging")
        await live.ok("PUT", "/services/shop/exports/default", who="team")
        inward = await default.send(abroad, "staging")
        await staging.send(abroad, "default")
        await until(lambda: live.statuses() == {"SUSPENDED": 4})
        RELEASES["deleted"] = asyncio.Event()
        await staging.send(block, "deleted")
        job = await live.ok("DELETE", "/namespaces/staging")
        await until(reached.is_set)
        for path in ("/shop/mourn", "/shop/mourn/send", "/order/o/run", "/holdfast/events/paid/o"):
            assert (await live.request("POST", path, who="team", port=live.node.http.port))[0] == 410, path
        assert await default.call(abroad, "staging") == 410
        for request in (
            ("PUT", "/limits/rules/x", {"at_once": 1}),
            ("PATCH", "/services/cart/state", {"object_key": "a", "set": {"n": "1"}}),
            ("PATCH", "/namespaces/staging/quotas", {"jobs": 1}),
            ("POST", "/jobs", {"action": "kill", "filter": {"service": "shop"}}),
            ("POST", f"/jobs/{job['id']}/cancel"),
        ):
            assert (await live.request(*request, headers=STAGING))[0] == 409, request
        assert (await live.ok("DELETE", "/namespaces/staging"))["id"] == job["id"]
        opened.set()
        await live.ended(job)
        assert await inward.result() == 410
        assert live.statuses() == {"COMPLETED": 2, "SUSPENDED": 1}
        assert not any(invoker.in_flight or invoker.queued for invoker in live.node.core.invokers.values())


async def test_quotas_queue_and_then_refuse_one_namespace_until_they_are_lifted(tmp_path):
    async with serving(tmp_path, "", "staging", settings={"node.partitions": 1}) as (live, default, staging):

        def has_usage(*expected):
            return lambda found: (found["namespaces"][1]["running"], found["namespaces"][1]["backlog"]) == expected

        await live.ok("PATCH", "/namespaces/staging/quotas", {"running_per_partition": 1, "backlog_per_partition": 2})
        assert await staging.call(descend, 2) == 2, "callers make room for their callees"
        RELEASES["quota"] = asyncio.Event()
        for _ in range(3):
            await staging.send(block, "quota")
        await live.poll("/namespaces", has_usage(1, 2))
        assert (await live.request("POST", "/cart/a/fill/send", who="team", port=live.node.http.port))[0] == 429
        await default.call(mourn)
        quotas = await live.ok("PATCH", "/namespaces/staging/quotas", {"running_per_partition": 0})
        assert quotas == {"running_per_partition": 0, "backlog_per_partition": 2, "jobs": 0}
        await live.poll("/namespaces", has_usage(3, 0))
        RELEASES["quota"].set()


@pytest.mark.parametrize(("service", "path"), [("shop", "/shop/mourn/send"), ("cart", "/cart/a/fill/send")])
@pytest.mark.slow
async def test_calls_of_a_paused_service_count_as_backlog_until_they_start_or_end(tmp_path, monkeypatch, service, path):
    monkeypatch.setattr(waiting_calls, "ROWS_PER_PAGE", 1)
    async with serving(tmp_path, "staging", settings={"node.partitions": 1}) as (live, _):

        async def send(query=""):
            return await live.request("POST", path + query, who="team", port=live.node.http.port)

        async def reaches(backlog):
            await live.poll("/namespaces", lambda found: found["namespaces"][1]["backlog"] == backlog)

        await live.ok("POST", f"/services/{service}/pause", who="team")
        await send()
        await send()
        await reaches(2)
        await live.ok("PATCH", "/namespaces/staging/quotas", {"backlog_per_partition": 4})
        await send("?delay=200ms")
        _, last = await send()
        await reaches(4)
        assert (await send())[0] == 429
        await live.request("PATCH", f"/invocations/{last['invocationId']}/kill", who="team")
        await reaches(3)
        await live.ok("POST", f"/services/{service}/resume", who="team")
        await reaches(0)


async def test_an_unknown_name_that_looks_like_a_stored_one_is_quoted_in_full(tmp_path):
    async with serving(tmp_path, "", "staging") as (live, *_):
        for who in ("ada", "team"):
            for path in ("/blue%E2%88%B7shop/mourn", "/shop/blue%E2%88%B7mourn"):
                status, body = await live.request("POST", path, who=who, port=live.node.http.port)
                assert (status, r"'blue\u2237" in body["message"]) == (404, True), body


async def test_the_jobs_of_others_never_keep_an_administrator_from_starting_one(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "ACTIVE_MAX", 3)
    monkeypatch.setattr(store, "NAMESPACE_ACTIVE_MAX", 4)
    monkeypatch.setattr(parts.JobParts, "_select", lambda *_: asyncio.Event().wait())
    async with serving(tmp_path, "staging") as (live, _):

        async def started(who, headers=None):
            request = "POST", "/jobs", {"action": "kill", "filter": {"service": "mail"}}, who
            return [(await live.request(*request, headers=headers))[0] for _ in range(4)].count(200)

        await live.ok("PATCH", "/namespaces/staging/quotas", {"jobs": 1})
        assert [await started("bob"), await started("ada"), await started("team"), await started("ada", STAGING)] == [
            2,
            3,
            1,
            3,
        ]


async def test_the_quota_of_jobs_applies_on_a_node_without_tokens(tmp_path, monkeypatch):
    monkeypatch.setattr(parts.JobParts, "_select", lambda *_: asyncio.Event().wait())
    async with serving(tmp_path, "staging", settings={"security.tokens": ""}) as (live, _):
        await live.ok("PATCH", "/namespaces/staging/quotas", {"jobs": 1}, None)
        request = "POST", "/jobs", {"action": "kill", "filter": {"service": "shop"}}, None
        assert [(await live.request(*request, headers=STAGING))[0] for _ in range(2)] == [200, 429]


@pytest.mark.slow
async def test_an_invocation_names_its_caller_to_the_tokens_that_cover_it(tmp_path, monkeypatch):
    monkeypatch.setitem(ENTRIES, "bob", 'role = "operator"\nservices = ["shop"]\nnamespaces = ["staging"]')
    async with serving(tmp_path, "", "staging") as (live, default, staging):

        async def shown(invocation_id, field):
            path = f"/invocations/{invocation_id}/journal"
            return [(await live.ok("GET", path, who=who, headers=STAGING))[field] for who in ("ada", "team", "bob")]

        async def callee_of(handle):
            async with asyncio.timeout(SECONDS_MAX):
                while True:
                    for row in await live.sql(
                        f"SELECT id FROM sys_invocation WHERE invoked_by_id = '{handle.id}'", "team"
                    ):
                        return row["id"]

        await live.ok("PUT", "/services/shop/exports/default", who="team")
        sent = await staging.send(abroad, "staging")
        assert await shown(sent.id, "calling_token") == ["ada", "ada", "(hidden)"]
        for caller, expected in (
            (sent, ["shop"] * 3),
            (await staging.send(occupy["a"]), ["cart", "cart", "(hidden)"]),
            (await default.send(abroad, "staging"), ["default::shop", "(hidden)", "(hidden)"]),
        ):
            assert await shown(await callee_of(caller), "calling_service") == expected
        assert "token ada" in (await live.cli("invocations", "describe", sent.id, who="team")).out


@pytest.mark.slow
async def test_the_commands_and_who_may_use_them(tmp_path):
    async with serving(tmp_path, "", "staging") as (live, *_):

        async def cli(words, **options):
            return await live.cli("namespaces", *words.split(), **options)

        for words, who, code in (
            ("quota staging --jobs 2 --running-per-partition unlimited", "ada", 0),
            ("quota staging --jobs 0", "ada", 2),
            ("quota staging --jobs 9", "team", 1),
            ("export shop --to default", "team", 0),
            ("export cart --to other --namespace staging", "ada", 0),
            ("unexport cart --to other", "team", 0),
            ("unexport shop --to other", "team", 3),
            ("export none --to other", "team", 3),
            ("delete default --yes", "ada", 2),
            ("delete stagign --yes", "ada", 3),
            ("delete staging --dry-run", "ada", 0),
            ("delete staging", "ada", 1),
        ):
            result = await cli(words, who=who, input="n\n")
            assert result.code == code, (words, result)
        assert (await live.request("DELETE", "/namespaces/staging", who="team"))[0] == 403
        [own] = json.loads((await cli("list --json", who="team")).out)["namespaces"]
        assert (own["name"], own["services"], own["quotas"]["jobs"]) == ("staging", 3, 2)
        assert own["exports"] == [{"service": "shop", "to": "default"}]
        [limited] = (await live.ok("GET", "/namespaces", who="bob"))["namespaces"]
        assert (limited["name"], limited["services"]) == ("default", 0)
        assert (await cli("delete staging --yes --namespace staging")).code == 0
        assert "staging" not in (await cli("list")).out
        for records in (await live.ok("GET", "/audit", who="eve"), await live.sql("SELECT * FROM audit_log", "eve")):
            assert "ExportService" not in str(records), "the records of a deleted namespace stay its own"
