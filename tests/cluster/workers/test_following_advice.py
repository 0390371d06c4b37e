"""An operator who types the commands that `why` and a refused reset name gets a stuck invocation to its end."""

import asyncio
import re
import shlex

import pytest

from holdfast import Client, Context, RetryPolicy, Service, Workflow, WorkflowContext
from holdfast_proto.features.workers import FAILED_MIN
from tests.cluster.workers.helpers import command, soon, worker
from tests.cluster.workers.test_changed_inputs import deployment_of
from tests.cluster.workers.test_moves import AN_HOUR, QUICK, node, reach, rolled  # noqa: F401
from tests.tools import ROOT

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.discards_work]


def release(name, steps, ran, retry=AN_HOUR):
    service = Service(name, retry=retry, **QUICK)

    def act(step: str, reference: str) -> None:
        ran.append(step)

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.step(name="charge")(act, "charge", str(ctx.uuid("charge")))
        ctx.patched("a marker counts as a command")
        for step in steps:
            await ctx.step(name=step)(act, step, "")
        await ctx.signal("go", str)

    return service


async def follow_why(node, client, sent):
    await soon(lambda: "recorded" in node.done("invocations", "why", sent.id), "why shows the mismatch")
    why = node.done("invocations", "why", sent.id)
    commands = re.findall(r"`holdfast (invocations (?:pause|reset) [^`]+)`", why)
    assert commands, why
    for each in commands:
        await command(node, *each.split())
    await command(node, *commands[-1].removesuffix("--dry-run").split())
    await client.signal(sent.id, "go", "on")
    await sent.result()


@pytest.mark.parametrize("fixed", [["pack"], []], ids=["renamed", "removed"])
async def test_a_stranded_invocation_is_reset_from_the_entry_that_differs(node, fixed):
    name, ran = f"stranded{len(fixed)}", []
    old, new = release(name, ["pack 7"], ran), release(name, fixed, ran)
    async with rolled(node, old, new, {"order": "suspended"}) as (client, sent):
        await follow_why(node, client, sent["order"])
    assert ran == ["charge", "pack 7", *fixed]


@pytest.mark.parametrize(("name", "retry"), [("retried", AN_HOUR), ("paused", RetryPolicy(max_attempts=1))])
async def test_a_reset_that_keeps_a_mismatch_after_a_kill_is_no_dead_end(node, name, retry):
    ran = []
    old, new = release(name, ["pack 7"], ran, retry), release(name, ["pack"], ran, retry)
    async with rolled(node, old, new, {"order": "suspended"}) as (client, sent):
        await command(node, "invocations", "kill", sent["order"].id)
        refused = node.cli("invocations", "reset", sent["order"].id, "--from", "1")
        assert refused.code
        assert "journal mismatch" in refused.err
        await command(node, "invocations", "reset", sent["order"].id)
        await reach(node, name, {"order": ("paused" if name == "paused" else "backing-off", f"{name}-2")})
        await follow_why(node, client, sent["order"])
    assert ran == ["charge", "pack 7", "pack"]


async def test_why_asks_for_a_worker_when_none_is_connected(node):
    async with worker(node, "unserved-1", release("unserved", [], [])):
        pass
    async with Client(node.address) as client:
        sent = await client.send_by_name("unserved", "order")
        await soon(lambda: "is backing off" in node.done("invocations", "why", sent.id), "it finds no worker")
        why = node.done("invocations", "why", sent.id)
        assert "start a worker" in why
        assert "--on latest" not in why


async def why_with(node, sent, pattern):
    await soon(lambda: re.search(pattern, node.done("invocations", "why", sent.id)), f"why says {pattern}")
    return node.done("invocations", "why", sent.id)


async def run_advised(node, why, start):
    await command(node, *re.findall(rf"`holdfast ({start} [^`]+)`", why)[0].split())


async def test_a_cancelled_mismatch_ends_without_new_work_and_a_reset_says_whether_it_would_go_on(node):
    ran = []
    old, new = release("cancelled", ["pack 7"], ran), release("cancelled", ["pack"], ran)
    async with rolled(node, old, new, {"order": "suspended"}) as (_, sent):
        order = sent["order"]
        await command(node, "invocations", "cancel", order.id)
        why = await why_with(node, order, "recorded")
        await command(node, "invocations", "pause", order.id)
        await reach(node, "cancelled", {"order": ("paused", "cancelled-1")})
        dry_run, refused = [order.id, "--from", "4", "--force", "--dry-run"], [order.id, "--from", "1"]
        for arguments in (dry_run, refused, ["--service", "cancelled", "--status", "paused"]):
            assert "stays cancelled" in node.cli("invocations", "reset", *arguments).err
        await run_advised(node, why, "invocations kill")
        await reach(node, "cancelled", {})
        assert ran == ["charge", "pack 7"]
        assert "drops the cancellation" in node.cli("invocations", "reset", *dry_run[:-1]).err
        await soon(lambda: "pack" in ran, "its work goes on")


@pytest.mark.parametrize("name", ["left", "moved"])
async def test_a_refused_repair_offers_no_reset_that_keeps_the_mismatch(node, name):
    def paying(step):
        service = Service(name, retry=AN_HOUR, **QUICK)

        @service.handler
        async def order(ctx: Context) -> None:
            await ctx.step(name=step)(lambda _: None, str(ctx.uuid("charge")))
            await ctx.signal("go", str)

        return service

    async with rolled(node, paying("pay 7"), paying("pay"), {"order": "suspended"}) as (client, sent):
        order = sent["order"]
        if name == "moved":
            await command(node, "invocations", "resume", order.id, "--on", "latest")
        why = await why_with(node, order, "failed with 570" if name == "moved" else "recorded")
        await run_advised(node, why, "invocations pause")
        why = node.done("invocations", "why", order.id)
        assert "pay 7" in why
        assert "canary" not in why
        repair = re.findall(r"`holdfast (invocations reset [^`]+) --dry-run", why)[0].split()
        refused = node.cli(*repair)
        assert refused.code
        assert not re.search("invocations reset|cancellation", refused.err)
        assert "--force" in why
        await command(node, *repair, "--force")
        await client.signal(order.id, "go", "on")
        await order.result()


@pytest.mark.parametrize(("name", "retry"), [("finch", AN_HOUR), ("serin", RetryPolicy(max_attempts=1))])
async def test_why_leads_off_a_bad_canary(node, name, retry):
    canary = Service(name, retry=retry, **QUICK)

    @canary.handler
    async def order(ctx: Context) -> None:
        await ctx.run(lambda: {}["API_KEY"], name="check")

    async with Client(node.address) as client, worker(node, f"{name}-1", release(name, [], [])):
        async with worker(node, f"{name}-2", canary, ramp=99):
            why = ""
            while "API_KEY" not in why:  # One call in a hundred misses the canary.
                sent = await client.send_by_name(name, "order")
                why = await why_with(node, sent, "API_KEY|the signal")
            assert f"version {name}-2, a canary" in why
            assert "--on latest" not in why
            await run_advised(node, why, "workers ramp")
            assert "a canary" in node.done("invocations", "why", sent.id)
        await follow_why(node, client, sent)


async def test_the_cleanup_after_a_failing_release_spares_the_version_that_works(node):
    def shop(prices):
        service = Service("spared", retry=AN_HOUR)

        @service.handler
        async def order(ctx: Context) -> int:
            await ctx.run(lambda: None, name="begin")
            return prices["tea"]

        return service

    def deployments(*options):
        return {each["address"]: each["id"] for each in node.json("deployments", "list", *options)["deployments"]}

    async with worker(node, "spared-1", shop({"tea": 3})), worker(node, "spared-2", shop({})):
        old = deployments("--drained")["worker://spared-1"]
        async with Client(node.address) as client:
            for _ in range(FAILED_MIN):
                await why_with(node, await client.send_by_name("spared", "order"), "is backing off")
        await command(node, "deployments", "remove", "--drained")
        assert old in deployments().values()
        assert "(fallback)" in node.done("workers", "list")
        for options in (["--dry-run"], []):
            by_id = node.cli("deployments", "remove", old, *options)
            assert (by_id.code, "warning" in by_id.err) == (0, True)
        assert old not in deployments().values()


def in_why(node, sent):
    return re.findall(r"`holdfast (invocations [^`]+)`", node.done("invocations", "why", sent.id))


def in_the_manual(node, sent, service="in_the_manual"):
    section = (ROOT / "docs/operations/deploying.md").read_text().split("### Roll back\n")[1].split("\n#")[0]
    return re.findall(r"^holdfast (invocations .+)$", section.replace("greeter", service), re.MULTILINE)


@pytest.mark.parametrize("advice", [in_why, in_the_manual])
async def test_a_job_that_a_rollback_has_stranded_runs_on_the_version_that_sent_it(node, advice):
    name, mails = advice.__name__, []
    old, new = Service(name), Service(name)

    @old.task(name="mail")
    def mail_in_english(user: str) -> None:
        mails.append((user, "en"))

    @new.task
    def mail(user: str, language: str = "en") -> None:
        mails.append((user, language))

    async with worker(node, f"{name}-1", old), worker(node, f"{name}-2", new), Client(node.address) as client:
        await command(node, "workers", "rollback", f"{name}-1")
        sent = await client.send(mail, "ada", "de")
        await soon(lambda: "it is stranded" in node.done("invocations", "why", sent.id), "it is stranded")
        commands = await asyncio.to_thread(advice, node, sent)
        [resume] = (shlex.split(each.replace("DEPLOYMENT", deployment_of(node, f"{name}-2"))) for each in commands)
        await command(node, *resume)
        await sent.result()
    assert mails == [("ada", "de")]


async def test_the_manual_moves_a_stranded_workflow_that_has_received_a_signal(node):
    old, new = (Workflow("signalled") for _ in range(2))

    @old.main(name="order")
    async def order_without_note(ctx: WorkflowContext, item: str) -> str:
        return item

    @new.main
    async def order(ctx: WorkflowContext, item: str, note: str = "") -> str:
        return f"{item}, {note}, {await ctx.signal('paid', str)}"

    async with worker(node, "signalled-1", old), worker(node, "signalled-2", new), Client(node.address) as client:
        await command(node, "workers", "rollback", "signalled-1")
        sent = await client.send(order["7"], "tea", "a gift")
        await soon(lambda: "it is stranded" in node.done("invocations", "why", sent.id), "it is stranded")
        await client.signal(order["7"], "paid", "by card")
        deployment = deployment_of(node, "signalled-2")
        [resume] = in_the_manual(node, sent, old.name)
        await command(node, *shlex.split(resume.replace("DEPLOYMENT", deployment)))
        assert await sent.result() == "tea, a gift, by card"
