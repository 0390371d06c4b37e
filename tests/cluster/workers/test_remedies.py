"""Each remedy is run as printed, beside work that it must not touch. A ledger shows what was paid, and by which code.

A trouble that needs a broken disk, network or machine is only described here, and its commands are run beside the same
bystanders. tests/system/production/test_troubles.py causes and clears those.

The table's rows are the kinds of trouble, and its `COLUMNS` the circumstances in which each remedy must hold.
"""

import asyncio
import calendar
import re
import shlex
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports, wait_until_healthy
from holdfast import Client, Context, Limit, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject, saga
from holdfast_cluster.core.troubles.kinds import KINDS, Scope, advise_in, describe, kind_name
from holdfast_cluster.core.troubles.outcomes import SLOT_MS
from holdfast_cluster.core.troubles.remedies import remedy_for_lost_deployment
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import decode_invocation_id
from holdfast_proto.notation.remedy import as_command
from holdfast_proto.notation.text import with_namespace_option
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, labelled, listed, soon, worker
from tests.cluster.workers.test_moves import AN_HOUR, QUICK

PAUSES = RetryPolicy(max_attempts=1)
COLUMNS = PLAIN, NAMESPACE, RESTART, MISFIT = "plain", "another namespace", "node restarted", "code does not fit"
MISFIT_VERSION = 9
"""It has renamed the step ``transfer``."""
CHANGES_INVOCATIONS = re.compile(r"invocations (resume|reset|purge|cancel|kill) ")


class Bank:
    """Version 1 is old, 2 is in use, and 3 is a canary. The service ``vault`` is pinned, and ``shop`` is not."""

    def __init__(self, node, client, stack, column=PLAIN):
        self.node, self.client, self._stack = node, client, stack
        self.is_down, self.paid, self.ids = True, [], {}
        self.column, self._is_disturbed, self.released = column, False, []
        self.namespace = node.environment.get("HOLDFAST_NAMESPACE", "")

    async def disturb(self):
        """Cause the column's event, once: where a scenario asks for it, and at the latest before the repair."""
        was_disturbed, self._is_disturbed = self._is_disturbed, True
        if self.column == MISFIT and not was_disturbed:
            await self.release(MISFIT_VERSION)
        elif self.column == RESTART and not was_disturbed:
            self.node.process.kill()
            self.node.process.start()
            await asyncio.to_thread(wait_until_healthy, self.node.process, self.node.http)
            await soon(lambda: all(listed(self.node, each) for each in self.released), "the workers are back")

    def on(self, version, *, after_misfit=MISFIT_VERSION):
        """Return the version that must pay an order. The misfit takes new and reset orders, but no begun transfer."""
        return after_misfit if self.column == MISFIT else version

    def described(self, kind, **fields):
        return described(kind, self.namespace, **fields)

    async def release(self, version, **options):
        def check(order: str) -> None:
            if self.is_down and order.startswith("other cause"):
                raise TerminalError("fraud", code=502) if "final" in order else KeyError("no such customer")

        def transfer(order: str) -> None:
            if self.is_down and order == "declined":
                raise TerminalError("the card is declined", code=402)
            if self.is_down and order.startswith("refused"):
                raise TerminalError("the bank is down", code=502)
            if self.is_down and order != "healthy":
                raise ConnectionError("the bank is down")
            self.paid.append((order, version))

        async def pay(ctx: Context, order: str) -> None:
            await ctx.run(check, order)
            if order.startswith("waiting"):
                await ctx.signal("go", str)
            await ctx.step(name="wire" if version == MISFIT_VERSION else "transfer")(transfer, order)

        services = [Service("shop", **QUICK), Service("vault", pinned=True, **QUICK)]
        for service in services:
            service.handler(retry=PAUSES)(pay)
        services[0].handler(name="retry", retry=AN_HOUR)(pay)
        services[0].handler(name="limited", limit=Limit(5, name="bank"))(pay)

        @services[0].handler
        async def checkout(ctx: Context, order: str) -> None:
            await ctx.call_by_name("shop", "retry", order)

        @services[0].handler
        async def deposit(ctx: Context, order: str) -> None:
            await ctx.call_by_name("vault", "pay", order)

        @services[0].handler
        async def settle(ctx: Context, order: str) -> None:
            await ctx.call_by_name("shop", "deposit", order)

        @services[0].handler
        async def both(ctx: Context, order: str) -> None:
            calls = [ctx.call_by_name("shop", "checkout", each) for each in (f"refused {order}", order)]
            await asyncio.gather(*calls)

        @services[0].handler(deadline="15s")
        async def hurried(ctx: Context, order: str) -> None:
            await ctx.call_by_name("shop", "checkout", order)

        @services[0].handler
        async def wrapped(ctx: Context, order: str) -> None:
            try:
                await ctx.step(name=f"transfer {order}")(transfer, order)
            except TerminalError as error:
                raise TerminalError("the payment has failed") from error

        @services[0].handler(retry=PAUSES)
        async def unnamed(ctx: Context, order: str) -> None:
            await ctx.run(lambda: check(order))
            await ctx.run(lambda: transfer(order))

        @services[0].handler
        async def quote(ctx: Context) -> None:
            await ctx.run(asyncio.sleep, 3_600 * (version == 4))

        self.released.append(f"v{version}")
        options["namespace"] = self.namespace or None
        await self._stack.enter_async_context(worker(self.node, f"v{version}", *services, **options))

    async def send(self, order, status="paused", target="shop/pay"):
        sent = await self.client.options(idempotency_key=order).send_by_name(*target.split("/"), order)
        self.ids[order] = sent.id
        return await self.reach(order, status)

    async def reach(self, order, status):
        async with asyncio.timeout(60):
            while True:
                info = await self.client.status(self.ids[order])
                if status in (info.status, info.detailed_status):
                    return info
                await asyncio.sleep(0.05)

    async def decide(self, verb, order, status):
        await command(self.node, "invocations", verb, self.ids[order])
        await self.reach(order, status)

    async def add_bystanders(self):
        for verb, status in (("cancel", "cancelled"), ("kill", "killed"), ("pause", "held")):
            await self.send(f"waiting, {status}", "suspended")
            await self.decide(verb, f"waiting, {status}", status)
        await self.send("held in its back-off", "backing_off", "shop/retry")
        await self.decide("pause", "held in its back-off", "held")
        await self.send("other cause")
        await self.send("declined", "failed_by_error")
        await self.send("waiting, pinned", "suspended", "vault/pay")

    async def versions(self):
        found = (await asyncio.to_thread(self.node.json, "workers", "list"))["versions"]
        return {each["deployment"]["id"]: int(each["version"][1]) for each in found}

    async def send_to_canary(self, prefix, status):
        """Return the orders with their versions. One call in a hundred misses the canary."""
        await command(self.node, "workers", "ramp", "v3", "99")
        versions, sent = await self.versions(), {}
        while 3 not in sent.values():
            order = f"{prefix} at the canary {len(sent)}"
            sent[order] = versions[(await self.send(order, status)).deployment]
        await command(self.node, "workers", "ramp", "v3", "0")
        return list(sent.items())

    def troubles(self, kind, **fields):
        found = self.node.cli("status", "--json").json["troubles"]
        return [each for each in found if each["kind"] == kind and fields.items() <= each.items()]

    async def trouble(self, kind, **fields):
        return (await soon(lambda: self.troubles(kind, **fields), f"the trouble {kind} with {fields}"))[0]

    async def paste(self, remedy, **placeholders):
        """Run the commands in a shell that names no namespace, and then the resets that they advise in turn."""
        for each in commands_in(remedy):
            words = [placeholders.get(word, word) for word in shlex.split(each)]
            words += ["--yes"] * bool(CHANGES_INVOCATIONS.match(each))
            result = await asyncio.to_thread(replace(self.node, environment={}).cli, *words)
            assert result.code == 0, result
            await self.paste(" ".join(re.findall(r"to include them, run (.*)", result.err)))

    async def statuses(self, orders):
        return {each: repr(await self.client.status(self.ids[each])) for each in orders}

    @asynccontextmanager
    async def paying_only(self, expected, others=()):
        """Repair the bank, and require that the block gets these orders paid, and changes only ``others`` besides."""
        await self.disturb()
        bystanders = self.ids.keys() - {order for order, _ in expected} - set(others)
        before, count = await self.statuses(bystanders), len(self.paid)
        self.is_down = False
        yield
        for order, _ in expected:
            await self.reach(order, "succeeded")
        assert sorted(self.paid[count:]) == sorted(expected)
        assert await self.statuses(bystanders) == before

    async def follow(self, trouble, expected):
        async with self.paying_only(expected):
            await self.paste(trouble["remedy"])
        cause = {name: trouble[name] for name in ("subject", "failure_code", "failed_step")}
        await soon(lambda: not self.troubles(trouble["kind"], **cause), "the trouble has ended")


def commands_in(remedy):
    return re.findall(r"`holdfast ([^`]+)`", remedy)


@pytest.fixture
def column():
    return PLAIN


@pytest.fixture
async def bank(tmp_path, column):
    node = start_node(tmp_path, "--set", "invoker.stuck_after=2s", "--port-base", str(free_ports(PORTS_PER_NODE)))
    try:
        async with Client(node.address) as client, AsyncExitStack() as stack:
            bank = Bank(node, client, stack, column)
            if column == NAMESPACE:
                await stack.enter_async_context(untouched_twin(bank))
                await command(node, "namespaces", "quota", "live", "--backlog-per-partition", "1000")
                in_namespace = await stack.enter_async_context(Client(node.address, namespace="live"))
                bank = Bank(replace(node, environment={"HOLDFAST_NAMESPACE": "live"}), in_namespace, stack, column)
            await bank.release(1)
            await bank.add_bystanders()
            await bank.send("old")
            await bank.send("pinned", target="vault/pay")
            await bank.release(2)
            await bank.release(3, ramp=0)
            await bank.send_to_canary("waiting", "suspended")
            await bank.send("healthy", "succeeded")
            yield bank
    finally:
        node.process.kill()


@asynccontextmanager
async def untouched_twin(bank):
    """Give the default namespace the same services, and work with the same causes."""
    await bank.release(1)
    await bank.send("paused")
    await bank.send("retried", "backing_off", "shop/retry")
    await bank.send("refused", "failed")
    async with bank.paying_only([]):
        yield


async def paused(bank):
    on_canary = await bank.send_to_canary("failing", "paused")
    await bank.send("held after the advice")
    await bank.disturb()
    trouble = await bank.trouble("paused", service="shop", failed_step="transfer")
    assert (trouble["invocations"], trouble["repair"]["action"]) == (2 + len(on_canary), "resume")
    await bank.decide("pause", "held after the advice", "held")
    await bank.follow(trouble, [("old", bank.on(2, after_misfit=1)), *on_canary])
    await bank.follow(await bank.trouble("paused", service="vault"), [("pinned", 1)])
    async with bank.paying_only([("other cause", bank.on(2))]):
        await bank.paste((await bank.trouble("paused", handler="pay", circumstance="by_operator"))["remedy"])
        for order in ("held after the advice", "other cause"):
            why = await asyncio.to_thread(bank.node.json, "invocations", "why", bank.ids[order])
            await bank.paste(" ".join(cause["remedy"] for cause in why["invocations"][0]["causes"]))


async def backing_off(bank):
    await bank.send("retried", "backing_off", "shop/retry")
    await bank.disturb()
    await bank.follow(await bank.trouble("backing_off"), [("retried", 2)])


async def failing(bank):
    expected, versions = [], await bank.versions()
    while not await asyncio.to_thread(bank.troubles, "failing", handler="retry"):
        order = f"retried {len(expected)}"
        began_on = versions[(await bank.send(order, "backing_off", "shop/retry")).deployment]
        expected.append((order, bank.on(2, after_misfit=began_on)))
        await asyncio.sleep(0.5)
    await bank.send("other cause, retried", "backing_off", "shop/retry")
    await bank.trouble("backing_off", failed_step="check")
    await bank.follow(await bank.trouble("failing", handler="retry"), expected)


async def mostly_failing(bank):
    for number in range(3):
        await bank.send(f"other cause, final {number}", "failed")
    early = await bank.send_to_canary("refused", "failed")
    if bank.column == RESTART:
        await asyncio.sleep(SLOT_MS / 1_000)  # The remedy reaches back this far beyond what the node remembers.
        await bank.disturb()
        await bank.client.call_by_name("shop", "pay", "healthy")  # Otherwise the remedy would begin with a rollback.
    late = [(f"refused {number}", 2) for number in range(10)]
    for order, _ in late:
        await bank.send(order, "failed")
    remembered = late if bank.column == RESTART else early + late
    trouble = await bank.trouble("mostly_failing", invocations_with_cause=len(remembered))
    await bank.follow(trouble, [(order, bank.on(version)) for order, version in early + late])


def paused_by(kind, pause):
    async def scenario(bank):
        await bank.paste(with_namespace_option(f"`holdfast {pause}`", bank.namespace))
        bank.ids["queued"] = (await bank.client.send_by_name("shop", "pay", "queued")).id
        await bank.follow(await bank.trouble(kind), [("queued", bank.on(2))])

    return scenario


def described(kind, namespace="", **fields):
    fields = {"service": "shop", "handler": "pay", "address": "worker://v1", "subject": "node-1"} | fields
    trouble = pb.Trouble(kind=kind.upper(), **fields)
    trouble.namespace = namespace if KINDS[trouble.kind].scope is Scope.WORK else ""
    return advise_in(describe(trouble), filter(None, [namespace])).remedy


async def full_disk(bank):
    async with bank.paying_only([("declined", bank.on(2))]):
        for kind in ("disk_filling", "disk_full"):
            await bank.paste(bank.described(kind))
        assert not bank.node.json("invocations", "describe", bank.ids["healthy"])["journal"]
        await bank.send("healthy", "succeeded")
        await bank.client.reset(bank.ids["declined"])


async def waiting_for_steps(bank):
    for kind in ("saga_waiting", "retry_waiting"):
        order = f"waiting for its step, {kind}"
        await bank.send(order, "suspended")
        async with bank.paying_only([], others=[order]):
            await bank.paste(bank.described(kind, invocation_id=bank.ids[order]))
            await bank.reach(order, "cancelled")


async def deadlock(bank):
    account, booked, all_have_begun = VirtualObject("account", **QUICK), [], asyncio.Barrier(2)

    @account.handler
    async def credit(ctx: ObjectContext) -> None:
        await ctx.run(booked.append, 100)

    @account.handler
    async def transfer(ctx: ObjectContext, to: str) -> None:
        async with saga(ctx) as steps:
            steps.undo(booked.append, 100)
            await ctx.run(booked.append, -100)
            await ctx.run(all_have_begun.wait)
            await ctx.call(credit[to])

    async with worker(bank.node, "accounts", account, namespace=bank.namespace or None):
        sent = [await bank.client.send(transfer[key], to) for key, to in (("ada", "bob"), ("bob", "ada"))]
        trouble = await bank.trouble("deadlock")
        assert trouble["repair"] is None
        async with bank.paying_only([]):
            [why] = commands_in(trouble["remedy"])
            *_, cancel = commands_in(await command(bank.node, *why.split()))
            await bank.paste(f"`holdfast {cancel}`")
            await asyncio.gather(*(each.result() for each in sent), return_exceptions=True)
    assert sorted(booked) == [-100, -100, 100, 100]


async def release_crashing(bank):
    async with bank.paying_only([("after the rollback", 1)]):
        await bank.paste(bank.described("release_crashing", address="worker://v2", previous_version="v1"))
        await bank.send("after the rollback", "succeeded")


async def hanging(bank):
    for _ in range(10):
        await bank.client.call_by_name("shop", "quote")
    await command(bank.node, "workers", "ramp", "v3", "100")
    await bank.client.call_by_name("shop", "quote")
    await bank.decide("kill", next(each for each in reversed(bank.ids) if "canary" in each), "killed")
    await bank.release(4)
    hung = [await bank.client.send_by_name("shop", "quote") for _ in range(6)]
    trouble = await bank.trouble("hanging", previous_version="v3")
    await command(bank.node, "deployments", "remove", "--drained")
    bank.released[:] = [f"v{each}" for each in (await bank.versions()).values()]
    async with bank.paying_only([("after the rollback", 3)]):
        await bank.paste(trouble["remedy"])
        await bank.send("after the rollback", "succeeded")
    for each in hung:
        await bank.client.kill(each.id)
    await soon(lambda: not bank.troubles("hanging"), "the trouble has ended")


async def limit_stopped(bank):
    await command(bank.node, "limits", "set", "bank", "--at-once", "0")
    bank.ids["queued"] = (await bank.client.send_by_name("shop", "limited", "queued")).id
    trouble = await bank.trouble("limit_stopped")
    async with bank.paying_only([("queued", bank.on(2))]):
        await bank.paste(trouble["remedy"], PATTERN="bank", N="1")
    await soon(lambda: not bank.troubles("limit_stopped"), "the trouble has ended")


async def backfill(bank):
    bank.is_down, leap_year = False, max(filter(calendar.isleap, range(2000, time.gmtime().tm_year)))
    for kind in ("schedule_missed", "schedule_skipped"):
        await command(bank.node, "schedules", "create", kind, "shop/pay", f'"{kind}"', "--cron", "0 0 29 2 *")
        await bank.disturb()
        before = await bank.statuses(bank.ids)
        await bank.paste(bank.described(kind, schedule=kind), TIME=f"{leap_year}-02-29T00:00:00Z")
        await soon(lambda kind=kind: (kind, bank.on(2)) in bank.paid, "the time has run")
        assert await bank.statuses(bank.ids) == before
    assert {order for order, _ in bank.paid} == {"healthy", "schedule_missed", "schedule_skipped"}


async def dropped_start(bank):
    await bank.disturb()
    bank.is_down = False
    reset, _ = commands_in(bank.described("dropped_start", invocation_id=bank.ids["declined"], invocations=1))
    async with bank.paying_only([("declined", bank.on(2))]):
        await bank.paste(f"`holdfast {reset}`")


async def inspection(bank):
    await command(bank.node, "schedules", "create", "report", "shop/pay", '"report"', "--cron", "0 0 29 2 *")
    async with bank.paying_only([]):
        for kind in (kind for kind, row in ROWS.items() if row is inspection):
            await bank.paste(bank.described(kind, invocation_id=bank.ids["waiting, held"], schedule="report"))


ROWS = {
    "paused": paused,
    "mostly_failing": mostly_failing,
    "backing_off": backing_off,
    "failing": failing,
    "service_paused": paused_by("service_paused", "services pause shop"),
    "cluster_paused": paused_by("cluster_paused", "cluster pause"),
    "hanging": hanging,
    **dict.fromkeys(("saga_waiting", "retry_waiting"), waiting_for_steps),
    "release_crashing": release_crashing,
    **dict.fromkeys(("disk_full", "disk_filling"), full_disk),
    "deadlock": deadlock,
    "dropped_start": dropped_start,
    **dict.fromkeys(("limit_stuck", "queue_stuck", "object_stuck", "set_aside"), inspection),
    **dict.fromkeys(("schedule_blocked", "schedule_failed"), inspection),
    "limit_stopped": limit_stopped,
    **dict.fromkeys(("schedule_skipped", "schedule_missed"), backfill),
    # These commands need an app's file, a source, a backup or several nodes, and change no invocation.
    "stranded": ["invocations check"],
    "source_silent": ["sources forget"],
    "backup_failing": ["backup status"],
    "empty_beside_backup": ["restore ARCHIVE", "backup accept-fresh-start"],
    "node_down": ["cluster remove"],
    "under_replicated": ["cluster configure"],
    **dict.fromkeys((
        "unreachable", "overloaded", "source_blocked", "descriptors_exhausted", "disk_hung", "disk_slow",
        "log_unavailable", "partition_stopped", "certificate_expiring", "clock_skew", "webhook_failing", "no_leader",
        "no_coordinator", "node_disconnected", "node_unresponsive", "cluster_unavailable",
        "reload_failing", "token_expiring", "files_gone",
    ), ()),
}  # fmt: skip
"""For each kind, the scenario that runs its remedy, or else all the commands that its remedy may name."""
SCENARIOS = {row: kind for kind, row in ROWS.items() if callable(row)}


def rows(in_ci):
    return [
        pytest.param(row, id=kind, marks=[] if row in in_ci else [pytest.mark.long]) for row, kind in SCENARIOS.items()
    ]


def test_every_kind_has_a_row_and_no_other_remedy_acts_on_invocations():
    assert set(ROWS) == set(map(kind_name, KINDS))
    for kind, row in ROWS.items():
        if not callable(row):
            assert [" ".join(each.split()[:2]) for each in commands_in(described(kind))] == list(row), kind


@pytest.mark.slow
@pytest.mark.parametrize("scenario", rows(in_ci=(paused, mostly_failing, full_disk)))
async def test_a_remedy_touches_only_the_work_that_has_its_cause(bank, scenario):
    await scenario(bank)


@pytest.mark.slow
@pytest.mark.parametrize("column", COLUMNS[1:])
@pytest.mark.parametrize("scenario", rows(in_ci=(paused, deadlock)))
@pytest.mark.long
async def test_a_remedy_holds_in_other_circumstances(bank, scenario):
    await scenario(bank)


@pytest.mark.slow
async def test_calls_that_have_failed_their_callers_are_repaired_through_those(bank):
    await bank.client.call_by_name("shop", "checkout", "healthy")  # Otherwise the remedy would begin with a rollback.
    orders = [f"refused {number}" for number in range(10)]
    for each in (*orders, "other cause, final"):
        await bank.send(each, "failed", "shop/checkout")
    assert (await bank.trouble("mostly_failing", handler="retry"))["repair"] is None
    await bank.follow(
        await bank.trouble("mostly_failing", failed_step="shop/retry: transfer"), [(each, 2) for each in orders]
    )
    assert not await asyncio.to_thread(bank.troubles, "mostly_failing")


@pytest.mark.slow
@pytest.mark.long
async def test_a_pinned_callee_stays_on_its_version_unless_the_operator_asks_for_the_latest(bank):
    for each in ("refused, auto", "refused, latest"):
        await bank.send(each, "failed", "shop/settle")
    await bank.release(5)
    async with bank.paying_only([("refused, auto", 2), ("refused, latest", 5)]):
        await bank.client.reset(bank.ids["refused, latest"])
        where = "failed_step = 'shop/deposit: vault/pay: transfer'"
        await bank.paste(f'`holdfast invocations reset --status failed_by_error --where "{where}" --on auto`')


@pytest.mark.slow
@pytest.mark.long
async def test_a_cancelled_callee_is_reset_only_if_its_caller_has_cancelled_it(bank):
    await bank.send("withdrawn", "failed_by_error", "shop/both")
    selection = ["--service", "shop", "--handler", "retry", "--status", "backing_off"]
    [callee] = await soon(lambda: bank.node.json("invocations", "list", *selection)["invocations"], "it has failed")
    bank.ids["callee"] = callee["id"]
    await bank.decide("cancel", "callee", "cancelled")
    await bank.send("late", "failed_by_error", "shop/hurried")
    async with bank.paying_only([("late", 2)]):
        await bank.paste("`holdfast invocations reset --service shop --handler hurried --status failed_by_error`")
    await bank.paste("`holdfast invocations reset --service shop --handler both --status failed_by_error`")
    await soon(lambda: ("refused withdrawn", 2) in bank.paid, "the other call is repaired")
    assert (await bank.reach("withdrawn", "failed_by_error")).status == "failed"
    assert ("withdrawn", 2) not in bank.paid


@pytest.mark.slow
@pytest.mark.long
async def test_wrapped_errors_of_steps_with_ids_keep_their_codes(bank):
    await bank.client.call_by_name("shop", "wrapped", "healthy")
    orders = [f"refused {number}" for number in range(10)]
    for each in (*orders, "declined"):
        await bank.send(each, "failed", "shop/wrapped")
    await bank.follow(await bank.trouble("mostly_failing"), [(each, 2) for each in orders])


@pytest.mark.slow
@pytest.mark.long
async def test_lambdas_are_told_apart_by_their_lines(bank):
    await bank.client.call_by_name("shop", "unnamed", "healthy")
    orders = [f"refused {number}" for number in range(10)]
    for each in (*orders, "other cause, final"):
        await bank.send(each, "failed", "shop/unnamed")
    for each in ("first", "second", "other cause, unnamed"):
        await bank.send(each, "paused", "shop/unnamed")
    await bank.follow(await bank.trouble("mostly_failing"), [(each, 2) for each in orders])
    await bank.follow(await bank.trouble("paused", handler="unnamed", invocations=2), [("first", 2), ("second", 2)])


@pytest.mark.slow
async def test_the_remedy_for_a_lost_deployment_spares_the_listed_invocations(bank):
    deployment = (await bank.send("lost")).deployment
    spared = [decode_invocation_id(id) for order, id in bank.ids.items() if order != "lost"]
    spared.append(decode_invocation_id((await bank.send("spared")).id))
    async with bank.paying_only([("lost", 2)]):
        await bank.paste(f"`{as_command(remedy_for_lost_deployment(deployment, spared))}`")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hang", "terminal error"])
async def test_the_working_version_is_kept_before_a_trouble_is_reported(tmp_path, fault):
    node, has_begun, may_end = start_node(tmp_path, "--set", "invoker.stuck_after=1h"), asyncio.Event(), asyncio.Event()
    old, new = Service("rates"), Service("rates")

    @old.handler(name="get")
    async def answer(ctx: Context) -> None: ...

    @new.handler(name="get")
    async def hang(ctx: Context) -> None:
        has_begun.set()
        if fault != "hang" and not may_end.is_set():
            raise TerminalError("the key is wrong")
        await ctx.run(may_end.wait)

    def drained():
        return node.json("deployments", "list", "--drained")["deployments"]

    try:
        async with Client(node.address) as client, worker(node, "v1", old):
            for _ in range(20):
                await client.call_by_name("rates", "get")
            async with worker(node, "v2", new):
                await soon(drained, "an idle release leaves its predecessor unused")
                for _ in range(3):
                    await client.send_by_name("rates", "get")
                await has_begun.wait()
                await soon(lambda: not drained(), "the release is suspect")
                may_end.set()
                await client.call_by_name("rates", "get")
                await soon(drained, "the release works")
    finally:
        node.process.kill()


@pytest.mark.slow
async def test_a_bulk_action_warns_of_decisions_and_spares_one_that_is_made_while_it_runs(bank):
    for arguments, counts in (
        (["resume", "--service", "shop"], ["2 held"]),
        (["reset", "--status", "failed"], ["1 cancelled", "1 killed"]),
        (["reset", "--status", "failed_by_error"], []),
        (["purge", "--service", "shop"], ["1 failed", "1 cancelled", "1 killed"]),
    ):
        said = (await asyncio.to_thread(bank.node.cli, "invocations", *arguments, "--dry-run")).err
        assert re.findall(r"includes (\d+ \w+)", said) == counts
        assert ("idempotency keys" in said) == (arguments[0] == "purge")
    found = [each.id async for each in bank.client.invocations(status=["killed", "cancelled"])]
    assert found == [bank.ids["waiting, killed"], bank.ids["waiting, cancelled"]]

    bank.is_down, selection = False, ["--service", "shop", "--status", "paused_by_error", "--yes", "--detach"]
    job = await command(bank.node, "invocations", "resume", *selection, "--rate", "6/m")
    await soon(lambda: len(bank.paid) == 2, "the job has resumed its first invocation")
    await bank.decide("pause", *{"old", "other cause"} - {bank.paid[1][0]}, "held")
    async with bank.paying_only([]):
        await asyncio.to_thread(bank.node.cli, "jobs", "wait", job.strip())


@pytest.mark.slow
@pytest.mark.long
async def test_cancellations_do_not_count_against_the_version_to_roll_back_to(tmp_path):
    node, broken = start_node(tmp_path), Service("rates")

    @broken.handler
    async def wait(ctx: Context) -> list[str]:
        raise TerminalError("the key is wrong")

    try:
        async with Client(node.address) as client, worker(node, "v1", labelled("rates", "v1", **QUICK)):
            bank = Bank(node, client, None)
            bank.ids["order"] = (await client.send_by_name("rates", "wait")).id
            await bank.reach("order", "suspended")
            await bank.decide("cancel", "order", "cancelled")
            async with worker(node, "v2", broken):
                for _ in range(15):
                    await client.send_by_name("rates", "wait")
                rollback = commands_in((await bank.trouble("mostly_failing"))["remedy"])[0]
                assert rollback.startswith("workers rollback v1")
                await command(node, *rollback.split())
    finally:
        node.process.kill()
