"""Stopping handlers that keep sending themselves."""

import pytest

from holdfast import Context, Endpoint, Service
from holdfast_cluster.admin.jobs import parts, runner
from holdfast_cluster.core.routing.admin_error import Unavailable
from tests.cluster.admin.live_node import live_node
from tests.waiting import until

KILL = {"action": "kill", "filter": {"service": "orders"}, "repeat": True}


@pytest.fixture
async def live(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "ROUND_REST_SECONDS", 0.01)
    monkeypatch.setattr(runner, "RETRY_SECONDS", 0.01)
    async with live_node(tmp_path) as running:
        yield running


def after_acting(monkeypatch, arrive, times):
    """Await ``arrive()`` after each of the first rounds in which a job has acted."""
    act, rounds = runner.JobRunner._act, iter(range(1, times + 1))

    async def acting(self):
        await act(self)
        if next(rounds, None):
            await arrive()

    monkeypatch.setattr(runner.JobRunner, "_act", acting)


async def test_a_job_repeats_within_its_tokens_services_and_across_a_change_of_runner(live, monkeypatch):
    async def arrive():
        await live.delayed(2, "mail")
        await live.delayed(1, "orders")
        if live.statuses()["COMPLETED"] == 2:
            raise Unavailable("the leader was lost")

    after_acting(monkeypatch, arrive, 3)
    job = await live.run_job("bob", **KILL | {"filter": {"handler": "fail"}})
    assert (job["state"], job["repeat"], job["total"], job["done"], job["problem"]) == ("completed", True, 6, 6, "")
    assert live.statuses() == {"COMPLETED": 6, "SCHEDULED": 3}


async def test_the_command_says_what_still_matches_and_can_repeat(live, monkeypatch):
    after_acting(monkeypatch, lambda: live.delayed(2), 3)
    once = await live.cli("invocations", "kill", "--service", "orders", "--yes")
    assert (once.code, "2 invocations still match" in once.err) == (0, True)
    assert (await live.cli("invocations", "kill", "--service", "orders", "--repeat", input="n\n")).code == 1
    repeated = await live.cli("invocations", "kill", "--service", "orders", "--repeat", input="y\n")
    assert (repeated.code, "still match" in repeated.err) == (0, False)
    assert live.statuses() == {"COMPLETED": 6}


async def test_a_job_that_sees_only_the_ends_of_short_calls_does_not_report_success(live, monkeypatch):
    step = parts.JobParts.step

    async def too_late(self, partition, what):
        if isinstance(what, parts.Select) and partition == 0:
            await live.request("POST", "/orders/fail", "x", port=live.node.http.port)
        return await step(self, partition, what)

    monkeypatch.setattr(parts.JobParts, "step", too_late)
    monkeypatch.setattr(runner, "ROUNDS_MAX", 4)
    result = await live.cli("invocations", "kill", "--service", "orders", "--repeat", "--yes")
    assert (result.code, "still arrive" in result.err) == (1, True)


async def test_a_job_that_could_not_repeat_is_refused(live):
    named = {"filter": {}, "ids": list(await live.delayed(1))}
    for change in ({"action": "restart"}, {"created_before_ms": 1}, {"filter": {"search": "x"}}, named):
        assert (await live.request("POST", "/jobs", KILL | change))[0] == 400
    assert await live.ok("GET", "/jobs") == {"jobs": []}


async def test_a_pause_stops_chains_that_are_too_fast_to_catch(live):
    spinner = Service("spinner")

    @spinner.handler
    async def spin(ctx: Context, label: str) -> None:
        ctx.send(spin, label)

    async with Endpoint([spinner]).running("127.0.0.1:0") as port:
        await live.node.deployment_admin.register(f"127.0.0.1:{port}")
        for _ in range(3):
            await live.send("/spinner/spin/send")
        assert (await live.cli("services", "pause", "spinner")).code == 0
        await until(lambda: live.statuses()["LIMITED"] == 3)
        job = await live.run_job(**KILL | {"filter": {"service": "spinner"}})
        assert (job["done"], job["problem"], list(live.statuses())) == (3, "", ["COMPLETED"])


@pytest.mark.parametrize(
    "rule", [None, {"at_once": 2, "rate": "9/s", "description": "the bank"}, {"at_once": 0, "disabled": True}]
)
async def test_a_resumed_service_runs_its_calls_under_the_rule_that_it_had(live, rule):
    rules = "SELECT pattern, at_once, rate, description, disabled FROM limit_rules"
    if rule is not None:
        await live.ok("PUT", "/limits/rules/mail", rule)
    before = await live.sql(rules)
    assert (await live.request("POST", "/services/orders/pause", who="bob"))[0] in (403, 404)
    for changed in (True, False):
        assert await live.ok("POST", "/services/mail/pause", who="bob") == {"changed": changed}
    await live.send("/mail/fail/send")
    await until(lambda: live.statuses() == {"LIMITED": 1})
    assert not live.runs
    for changed in (True, False):
        assert await live.ok("POST", "/services/mail/resume", who="bob") == {"changed": changed}
    await live.until_completed(1)
    assert await live.sql(rules) == before


@pytest.mark.parametrize("asks", [True, False], ids=["selected by the command", "selected by the job"])
async def test_a_filter_pauses_what_waits_for_a_permit_to_continue(live, asks):
    begun = await live.send("/mail/nap/send")
    await until(lambda: live.statuses() == {"SUSPENDED": 1})
    await live.ok("POST", "/services/mail/pause")
    await live.ok("PATCH", f"/invocations/{begun}/resume")
    queued = await live.send("/mail/nap/send")
    await until(lambda: live.statuses() == {"LIMITED": 2})
    if asks:
        previews = [await live.cli("invocations", "pause", each, "--dry-run") for each in (begun, queued)]
        assert [each.code for each in previews] == [0, 1]
    preview = await live.ok("POST", "/jobs/preview", {"action": "pause", "filter": {"service": "mail"}})
    assert preview["count"] == 1
    result = await live.cli("invocations", "pause", "--service", "mail", *([] if asks else ["--yes"]), input="y\n")
    assert (result.code, "still match" in result.err) == (0, False)
    assert await live.sql("SELECT id FROM sys_invocation WHERE status = 'paused'") == [{"id": begun}]
