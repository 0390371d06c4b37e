"""Jobs on a node in this process, through REST and the command line."""

import asyncio
import time
from collections import Counter

import pytest

from holdfast_cluster.admin.jobs import parts, runner, store
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.operations.job import JobState
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.admin.live_node import live_node
from tests.waiting import until

KILL_ORDERS = {"action": "kill", "filter": {"service": "orders"}}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    """Make a few invocations take several steps."""
    monkeypatch.setattr(runner, "ITEMS_PER_STEP", 2)
    monkeypatch.setattr(runner, "ROWS_MAX", 3)
    monkeypatch.setattr(parts, "ROWS_MAX", 3)
    monkeypatch.setattr(runner, "REPORT_SECONDS", 0.02)
    monkeypatch.setattr(runner, "RETRY_SECONDS", 0.01)


@pytest.fixture
async def live(tmp_path):
    async with live_node(tmp_path) as running:
        yield running


@pytest.fixture
def gate(monkeypatch):
    """An event that every step of a job waits for, except those of its creation."""
    opened, step = asyncio.Event(), parts.JobParts.step

    async def gated(self, partition, what):
        if not isinstance(what, parts.ReadClock):
            await opened.wait()
        return await step(self, partition, what)

    monkeypatch.setattr(parts.JobParts, "step", gated)
    return opened


def counts(job):
    return job["state"], job["total"], job["done"], job["skipped"], job["failed"]


async def items(live, job, query=""):
    found, token = [], ""
    while True:
        page = await live.ok("GET", f"/jobs/{job['id']}/items?page_size=4{query}{token and f'&page_token={token}'}")
        found += page["items"]
        if not (token := page["next_page_token"]):
            return found


@pytest.mark.parametrize("more", [{}, {"where": ["attempt = 0"]}, {"search": "orders/"}])
async def test_a_job_acts_on_what_its_preview_counts(live, more):
    orders, _ = await live.delayed(11), await live.delayed(2, "mail")
    request = {"action": "kill", "filter": {"service": "orders"} | more}
    preview = await live.ok("POST", "/jobs/preview", request, "eve")
    assert (preview["count"], [each["service"] for each in preview["groups"]]) == (11, ["orders"])
    await asyncio.sleep(0.01)
    await live.delayed(1)
    job = await live.run_job(**request, created_before_ms=preview["created_before_ms"])
    assert counts(job) == ("completed", 11, 11, 0, 0)
    assert sorted(each["id"] for each in await items(live, job)) == sorted(orders)
    assert live.statuses() == {"COMPLETED": 11, "SCHEDULED": 3}
    assert await live.sql("SELECT id, action, state, done, created_by FROM jobs") == [
        {"id": job["id"], "action": "kill", "state": "completed", "done": 11, "created_by": "ada"}
    ]


async def test_invocations_created_after_the_job_are_left_alone_even_under_a_selected_id(live, gate):
    reused = await live.send("/signup/a/run/send?delay=1h")
    by_filter = await live.ok("POST", "/jobs", {"action": "kill", "filter": {"status": ["scheduled"]}})
    by_id = await live.ok("POST", "/jobs", {"action": "kill", "ids": [reused]})
    await live.ok("PATCH", f"/invocations/{reused}/kill")
    await live.ok("PATCH", f"/invocations/{reused}/purge")
    await asyncio.sleep(0.01)
    assert await live.send("/signup/a/run/send?delay=1h") == reused
    await live.delayed(2)
    gate.set()
    assert counts(await live.ended(by_filter)) == ("completed", 0, 0, 0, 0)
    assert counts(await live.ended(by_id)) == ("completed", 1, 0, 1, 0)
    assert live.statuses() == {"SCHEDULED": 3}


async def test_each_invocation_is_restarted_once_although_every_answer_is_lost_once(live, monkeypatch):
    labels = [str(number) for number in range(7)]
    for label in labels:
        await live.send("/orders/fail/send", label)
    workflow = await live.send("/signup/a/run/send")
    await live.until_completed(8)
    step, seen = parts.JobParts.step, set()

    async def lossy(self, partition, what):
        result = await step(self, partition, what)
        if isinstance(what, parts.Run | parts.Select) and (partition, what) not in seen:
            seen.add((partition, what))
            raise Unavailable("the leader was lost")
        return result

    monkeypatch.setattr(parts.JobParts, "step", lossy)
    job = await live.run_job(action="restart", filter={"status": ["failed"]}, deployment="latest")
    assert counts(job) == ("completed", 8, 7, 0, 1)
    [failure] = job["failures"]
    assert (failure["id"], "runs once per key" in failure["message"]) == (workflow, True)
    assert (await live.request("PATCH", f"/invocations/{workflow}/restart-as-new"))[0] == 422
    assert await items(live, job, "&result=failed") == [failure]
    await live.until_completed(15)
    assert live.runs == dict.fromkeys(labels, 2)
    restarts = await live.sql("SELECT restarted_from, id FROM sys_invocation WHERE restarted_from IS NOT NULL")
    done = await items(live, job, "&result=done")
    assert {each["id"]: each["new_id"] for each in done} == {row["restarted_from"]: row["id"] for row in restarts}


async def test_an_unknown_deployment_fails_each_item_with_the_reason(live):
    await live.send("/orders/fail/send")
    await live.until_completed(1)
    job = await live.run_job(action="restart", filter={"service": "orders"}, deployment="dp_missing")
    assert (counts(job), "dp_missing" in job["failures"][0]["message"]) == (("completed", 1, 0, 0, 1), True)


async def test_a_repeated_request_returns_the_first_job(live):
    request = KILL_ORDERS | {"idempotency_key": "k"}
    first, second = await asyncio.gather(live.ok("POST", "/jobs", request), live.ok("POST", "/jobs", request))
    await live.ended(first)
    await live.delayed(1)
    assert first["id"] == second["id"] == (await live.ok("POST", "/jobs", request))["id"]
    assert (await live.request("POST", "/jobs", request | {"action": "cancel"}))[0] == 409
    assert (len((await live.ok("GET", "/jobs"))["jobs"]), live.statuses()) == (1, {"SCHEDULED": 1})


async def test_a_rate_spreads_the_work(live):
    await live.delayed(6)
    started = time.monotonic()
    assert counts(await live.run_job(**KILL_ORDERS, rate="10/s")) == ("completed", 6, 6, 0, 0)
    assert time.monotonic() - started >= 0.49


async def test_a_cancelled_job_stops_with_exact_counts(live):
    await live.delayed(5)
    job_id = (
        await live.cli("invocations", "kill", "--service", "orders", "-y", "--rate", "1/h", "--detach")
    ).out.strip()
    await live.poll(f"/jobs/{job_id}", lambda job: job["done"] == 1)
    assert (await live.cli("jobs", "cancel", job_id, "--dry-run")).out.startswith(f"would cancel {job_id}, 1 of 5")
    job = (await live.cli("jobs", "cancel", job_id, "--json")).json
    assert (counts(job), job["cancelled_by"]) == (("cancelled", 5, 1, 0, 0), "ada")
    assert live.statuses() == {"COMPLETED": 1, "SCHEDULED": 4}
    assert len((await live.cli("jobs", "items", job_id, "--result", "pending", "--json")).json["items"]) == 4
    waited = await live.cli("jobs", "wait", job_id)
    assert (waited.code, "cancelled by ada" in waited.err) == (1, True)
    assert job_id in (await live.cli("jobs", "list")).out


async def test_a_job_continues_after_a_restart_of_its_node(tmp_path, gate):
    async with live_node(tmp_path) as live:
        job = await live.ok("POST", "/jobs", {"action": "cancel", "ids": list(await live.delayed(5))})
    gate.set()
    async with live_node(tmp_path, has_app=False) as live:
        assert counts(await live.ended(job)) == ("completed", 5, 5, 0, 0)


async def test_a_pause_of_the_cluster_holds_up_earlier_jobs_but_not_later_ones(live, gate):
    await live.delayed(3), await live.delayed(2, "mail")
    earlier = await live.ok("POST", "/jobs", KILL_ORDERS)
    await asyncio.sleep(0.01)
    await live.ok("POST", "/cluster/pause")
    gate.set()
    await live.poll(f"/jobs/{earlier['id']}", lambda job: "paused" in job["problem"])
    assert counts(await live.run_job(action="kill", filter={"service": "mail"})) == ("completed", 2, 2, 0, 0)
    assert live.statuses() == {"COMPLETED": 2, "SCHEDULED": 3}
    await live.ok("POST", "/cluster/resume")
    assert counts(await live.ended(earlier)) == ("completed", 3, 3, 0, 0)


async def test_a_selection_that_is_held_up_fails_and_changes_nothing(live, monkeypatch):
    await live.delayed(4)
    step = parts.JobParts.step

    async def without_partition_1(self, partition, what):
        if partition == 1 and isinstance(what, parts.Select):
            monkeypatch.setattr(runner, "SELECTION_DELAY_MS_MAX", -1)
            raise Unavailable("partition 1 has no leader")
        return await step(self, partition, what)

    monkeypatch.setattr(parts.JobParts, "step", without_partition_1)
    result = await live.cli("invocations", "kill", "--service", "orders", "--yes")
    assert (result.code, "partition 1 has no leader; nothing was changed" in result.err) == (4, True), result
    assert live.statuses() == {"SCHEDULED": 4}


async def test_a_job_that_ends_while_its_progress_is_stored_does_not_run_again(live, monkeypatch):
    runs, is_reporting = [], asyncio.Event()
    submit, storing = store.submit_commands, []

    async def work(self):
        runs.append(self)
        self._problems[0] = "something to report"
        await is_reporting.wait()
        return JobState.FAILED, "the reason"

    async def submit_and_end_the_work(processor, commands, **options):
        """End the work during the first report, which is applied even if its sender no longer waits."""
        if runs and not storing:
            is_reporting.set()
            storing.append(asyncio.create_task(submit(processor, commands, **options)))
            return await asyncio.shield(storing[0])
        return await submit(processor, commands, **options)

    monkeypatch.setattr(runner.JobRunner, "_work", work)
    monkeypatch.setattr(store, "submit_commands", submit_and_end_the_work)
    job = await live.run_job(**KILL_ORDERS)
    assert (job["problem"], len(runs)) == ("the reason", 1)


async def test_a_job_and_all_its_rows_are_deleted_after_the_retention(tmp_path, monkeypatch):
    monkeypatch.setattr("holdfast_partition_processor.machine.jobs.DELETED_ITEMS_MAX", 2)
    async with live_node(tmp_path, {"jobs.retention": "1s"}) as live:
        await live.delayed(7)
        job = await live.ok("POST", "/jobs", KILL_ORDERS)
        await live.until_completed(7)
        tables = [(each.storage, table) for each in live.node.processors.values() for table in t.ALL_TABLES]
        stored = [(storage, table) for storage, table in tables if table.name.startswith("job")]
        await until(lambda: not any(list(storage.scan_groups(table, b"")) for storage, table in stored))
        assert (await live.request("GET", f"/jobs/{job['id']}"))[0] == 404


async def test_a_limited_token_acts_on_and_sees_only_its_services(live):
    orders, mail = await live.delayed(2), await live.delayed(3, "mail")
    assert (await live.request("POST", "/jobs", KILL_ORDERS, "bob"))[0] == 403
    assert (await live.request("POST", "/jobs", KILL_ORDERS, "eve"))[0] == 403
    for more in ({}, {"where": ["attempt = 0"]}):
        request = {"action": "kill", "filter": {"status": ["scheduled"]} | more}
        assert (await live.ok("POST", "/jobs/preview", request, "bob"))["count"] == 3
    by_id = await live.run_job("bob", action="kill", ids=[*orders, min(mail)])
    by_filter = await live.run_job("bob", action="kill", filter={"status": ["scheduled"]})
    assert (counts(by_id), counts(by_filter)) == (("completed", 3, 1, 2, 0), ("completed", 2, 2, 0, 0))
    assert live.statuses() == {"COMPLETED": 3, "SCHEDULED": 2}
    other = await live.run_job(**KILL_ORDERS)
    assert {job["id"] for job in (await live.ok("GET", "/jobs", who="bob"))["jobs"]} == {by_id["id"], by_filter["id"]}
    for method, rest in (("GET", ""), ("GET", "/items"), ("POST", "/cancel")):
        assert (await live.request(method, f"/jobs/{other['id']}{rest}", who="bob"))[0] == 404


async def test_a_request_that_is_unclear_creates_no_job(live):
    for request, named in [
        ({"action": "kill"}, "either ids, or a filter"),
        ({"action": "kill", "ids": [], "filter": {}}, "either ids, or a filter"),
        ({"filter": {"service": "orders"}}, "action must be"),
        ({"action": 99, "filter": {"service": "orders"}}, "action must be"),
        ({"action": "kill", "filter": {"service": ""}}, "is empty"),
        ({"action": "kill", "filter": {"servce": "orders"}}, "servce"),
        ({"action": "kill", "filter": {"status": ["asleep"]}}, "asleep"),
        ({"action": "kill", "filter": {"where": ["colour = 1"]}}, "colour"),
        ({"action": "kill", "ids": ["inv_1"]}, "not an invocation id"),
        (KILL_ORDERS | {"rate": "0/s"}, "rate"),
        (KILL_ORDERS | {"deployment": "latest"}, "deployment applies only"),
        (KILL_ORDERS | {"keep_through": 2}, "keep_through applies only"),
        (KILL_ORDERS | {"dry_run": True}, "there is no field 'dry_run'; expected one of action, filter, ids"),
        ({"action": "kill", "filter": {"where": "attempt = 0"}}, "where must be a list"),
    ]:
        status, error = await live.request("POST", "/jobs", request)
        assert (status in (400, 422), named in error["message"]) == (True, True), (request, error)
    assert await live.ok("GET", "/jobs") == {"jobs": []}


async def test_a_bulk_command_reports_its_job_as_it_reports_single_requests(live):
    orders = await live.delayed(3)
    assert (await live.cli("invocations", "kill", "--service", "ordres", "--yes")).code == 3
    assert (await live.cli("invocations", "kill", "--service", "orders", input="y\n")).out == "killed 3 invocations\n"
    again = await live.cli("invocations", "kill", *orders, "--rate", "1000/s", "--json")
    assert (again.code, again.out) == (1, (await live.cli("invocations", "kill", *orders, "--json")).out)
    purged = (await live.cli("invocations", "purge", "--service", "orders", "--yes", "--json")).json
    assert "includes 3 killed" in purged.pop("warnings")[0]
    assert (set(purged.pop("done")), purged) == (orders, {"appended": [], "failed": []})
    assert [job["action"] for job in (await live.ok("GET", "/jobs"))["jobs"]] == ["purge", "kill", "kill", "kill"]


async def test_a_slow_kill_keeps_its_invocations_frozen_until_it_is_cancelled(live, monkeypatch):
    monkeypatch.setattr(runner, "FREEZE_SECONDS", 0.03)
    frozen, unfrozen = Counter(), set()
    for processor in live.node.processors.values():
        monkeypatch.setattr(processor, "freeze", frozen.update)
        monkeypatch.setattr(processor, "unfreeze", unfrozen.update)
    for _ in range(4):
        await live.send("/orders/nap/send")
    await until(lambda: live.statuses() == {"SUSPENDED": 4})
    job = await live.ok("POST", "/jobs", KILL_ORDERS | {"rate": "1/h"})
    await until(lambda: live.statuses()["COMPLETED"] and sum(times > 5 for times in frozen.values()) >= 3)
    assert not unfrozen
    await live.ok("POST", f"/jobs/{job['id']}/cancel")
    assert counts(await live.ended(job)) == ("cancelled", 4, 1, 0, 0)
    assert set(map(encode_invocation_id, unfrozen)) == {
        each["id"] for each in await items(live, job, "&result=pending")
    }


async def test_interrupting_a_bulk_command_cancels_its_job(live, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    await live.delayed(3)
    monkeypatch.setattr("holdfast_cluster.cli.invocations.jobs.follow", interrupted)
    result = await live.cli("invocations", "kill", "--service", "orders", "--yes", "--rate", "1/h")
    [job] = (await live.ok("GET", "/jobs"))["jobs"]
    assert (result.code != 0, f"cancelling {job['id']}" in result.err) == (True, True)
    assert (await live.ended(job))["state"] == "cancelled"


async def test_a_bulk_command_for_one_key_does_not_need_the_other_partitions(live, monkeypatch):
    async def no_leader(self, partition, what):
        raise Unavailable("it has no leader")

    await live.send("/signup/a/run/send?delay=1h")
    monkeypatch.setattr(parts.JobParts, "step", no_leader)
    everything = await live.cli("invocations", "kill", "--service", "signup", "--yes")
    assert (everything.code, "nothing was changed" in everything.err, live.statuses()) == (4, True, {"SCHEDULED": 1})
    assert (await live.cli("invocations", "kill", "--service", "signup", "--key", "a", "--yes")).code == 0
    assert live.statuses() == {"COMPLETED": 1}


async def test_a_bulk_command_warns_if_its_job_may_exist_despite_an_error(live, monkeypatch):
    async def unanswered(self, job, ids, by_administrator):
        raise Unavailable("the leader did not answer")

    monkeypatch.setattr("holdfast_cluster.admin.jobs.store.JobStore.create", unanswered)
    result = await live.cli("invocations", "restart", "--service", "orders", "--yes")
    assert (result.code, "holdfast jobs list" in result.err) == (4, True)


async def test_a_job_shows_the_statuses_that_its_filter_selects_by_default(live):
    await live.delayed(1)
    for given, shown in ({}, ["failed"]), ({"status": ["succeeded"]}, ["succeeded"]):
        job = await live.run_job("ada", action="restart", filter={"service": "mail", **given})
        assert job["filter"]["status"] == shown


@pytest.mark.parametrize(("recent_ms", "count_max"), [(600_000, 2), (-600_000, 2 * runner.IDLE_STEP_FACTOR)])
async def test_a_job_takes_small_steps_only_after_a_recent_call(live, monkeypatch, recent_ms, count_max):
    monkeypatch.setattr("holdfast_partition_processor.leader.processor.CALLS_RECENT_MS", recent_ms)
    step, counts_max = parts.JobParts.step, set()

    async def recorded(self, partition, what):
        if isinstance(what, parts.Run):
            counts_max.add(what.count_max)
        return await step(self, partition, what)

    monkeypatch.setattr(parts.JobParts, "step", recorded)
    await live.delayed(5)
    assert counts(await live.run_job(**KILL_ORDERS)) == ("completed", 5, 5, 0, 0)
    assert counts_max == {count_max}
