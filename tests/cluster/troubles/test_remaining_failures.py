"""After an outage, `status` and the webhook count the calls that remain failed, and no advice locks workers out."""

from __future__ import annotations

import re
import shlex

import pytest

from holdfast_cluster.admin.troubles import watch
from holdfast_cluster.core.routing.admin_error import ResourceExhausted
from holdfast_cluster.core.troubles import announcer, stored_failures
from holdfast_proto import admin_pb2 as pb
from tests.cluster.admin.live_node import live_node
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import labelled, soon, worker
from tests.waiting import until
from tests.webhook_receiver import receiving

pytestmark = pytest.mark.slow


@pytest.fixture
async def outage(tmp_path, monkeypatch):
    """Two calls of orders/fail remain failed, and one of mail/fail. One more was reset, and another was killed."""
    monkeypatch.setattr(watch, "ROUND_SECONDS", 0.05)
    with receiving() as receiver:
        async with live_node(tmp_path, {"alerts.webhook_url": receiver.url}) as live:
            reset, *_ = [await live.send(f"/{service}/fail/send") for service in ("orders", "orders", "mail")]
            await live.cli("invocations", "kill", *await live.delayed(1))
            await live.until_completed(4)
            assert (await live.cli("invocations", "reset", reset, "--force")).code == 0
            await live.until_completed(5)
            live.messages = receiver.messages
            yield live


async def listed_by(live, text):
    command = re.search(r"holdfast (invocations list [^`\n]+)", text)[1]
    return (await live.cli(*shlex.split(command), "--json")).json["invocations"]


def refuse_queries(live, monkeypatch):
    async def refuse(*_, **__):
        raise ResourceExhausted("too many queries")

    monkeypatch.setattr(live.node.administration.queries, "run", refuse)


async def test_status_counts_the_failed_calls_and_its_exit_code_stays(outage, monkeypatch):
    shown = await outage.cli("status")
    assert (shown.code, "3 calls remain failed" in shown.out) == (0, True)
    assert len(await listed_by(outage, shown.out)) == 3
    assert "1 call remains failed" in (await outage.cli("status", who="bob")).out
    assert (await outage.cli("status", "--json")).json["failed_calls"]["remaining"] == 3
    assert (await outage.cli("status", "--json", who="bob")).json["failed_calls"]["remaining"] == 1

    monkeypatch.setattr(stored_failures, "SCANNED_MAX", 4)
    assert "5 stored runs did not succeed" in (await outage.cli("status")).out
    counts = (await outage.cli("status", "--json")).json["failed_calls"]
    assert (counts["unsuccessful"], counts["remaining"]) == (5, None)
    refuse_queries(outage, monkeypatch)
    assert (await outage.cli("status", "--json")).json["failed_calls"] is None
    uncounted = await outage.cli("status")
    assert (uncounted.code, "can't be counted" in uncounted.out) == (0, True)


@pytest.mark.parametrize("can_count", [True, False])
async def test_the_webhook_counts_the_failed_calls_of_the_handler_that_has_recovered(outage, monkeypatch, can_count):
    monkeypatch.setattr(announcer, "END_AFTER_MS", 0)
    monkeypatch.setattr(announcer, "ending_of", lambda *_, **__: announcer.Ending.WORKS)
    if not can_count:
        refuse_queries(outage, monkeypatch)
    key = (pb.Trouble.FAILING, "", "orders/fail")
    record = announcer.Record(key, at_ms=1, is_open=True, severity=pb.Finding.ERROR, end_line="")
    outage.node.administration.trouble_watch._announcer.merge([record], now_ms=1)
    await until(lambda: "works again" in str(outage.messages))
    (line,) = re.findall(r"orders/fail works again[^'\"]*", str(outage.messages))
    if can_count:
        assert "2 calls remain failed" in line
        assert len(await listed_by(outage, line)) == 2
    else:
        assert "could not be counted" in line


async def test_nothing_advises_a_forced_removal_while_jobs_wait_for_absent_workers(tmp_path, request):
    node = start_node(tmp_path, "--set", "workers.grace=1s")
    request.addfinalizer(node.process.stop)
    service = labelled("jobs", "first")
    async with worker(node, "v1", service):
        [deployment] = node.json("deployments", "list")["deployments"]
    job = node.done("send", "jobs/who").strip()
    await soon(lambda: any(each["invocations"] for each in node.json("status")["troubles"]), "the job waits")
    await soon(lambda: node.json("workers", "list")["versions"][0]["vacant_since_ms"], "the workers count as lost")
    removal = ("deployments", "remove", deployment["id"])
    for command in (
        ["status"],
        ["cluster", "status"],
        ["invocations", "why", job],
        [*removal, "--dry-run"],
        [*removal, "--yes"],
    ):
        result = node.cli(*command)
        assert "worker" in result.out + result.err, command
        assert not re.search("--force|use force", result.out + result.err), command
    async with worker(node, "v1", service):
        await soon(lambda: node.json("invocations", "describe", job)["invocation"]["status"] == "completed", "it runs")
