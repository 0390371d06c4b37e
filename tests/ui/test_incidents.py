"""Incidents as an operator meets them: Home leads to the cause within three clicks, and the repair works."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import urlopen

import pytest

from benchmarks.harness.cluster import serving
from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode
from tests.cluster.workers.helpers import listed
from tests.shared_nodes import shared
from tests.ui.conftest import (
    open_dialog,
    open_page,
    open_trouble,
    press,
    send,
    wait_for_status,
    wait_for_text,
    wait_until_closed,
)
from tests.ui.hostile import hostile
from tests.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    """Three nodes of this module's own, since a test kills two of them."""
    with (
        TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name,
        serving("tests.ui.incidents", Path(name), settings=("node.partitions=2", "log.public_logs=0")) as (nodes, _),
    ):
        yield shared(nodes, nodes.grpc[0])


@pytest.fixture
def node(cluster):
    port = cluster.ports[0]
    return RealNode(cluster.directory, cluster.nodes[0], port, port + 1, port + 2)


def unfinished(node, service):
    statement = f"SELECT id FROM sys_invocation WHERE target_service_name = '{service}' AND status <> 'completed'"
    return {row["id"] for row in node.json("sql", statement)["rows"]}


def advance(node):
    """Let each chain of the crawler send its successor, as it would while the operator reads."""
    before = unfinished(node, "crawl")
    for each in before:
        urlopen(f"http://127.0.0.1:{node.http}/restate/invocation/{each}/signal/next", b"", SECONDS_MAX).close()
    eventually(lambda: len(unfinished(node, "crawl") - before) == len(before), "all have a successor")


@pytest.mark.parametrize("chains", [3, 101], ids=["directly", "by a job"])
@pytest.mark.long
def test_a_runaway_outlives_a_kill_and_is_then_ended(node, page, chains):
    for _ in range(chains):
        send(node, "crawl/visit")
    open_page(page, node)
    page.get_by_label("Unfinished work").get_by_role("link", name="crawl").click()
    page.get_by_role("checkbox", name="Select all").click()
    dialog = open_dialog(page, "Kill…")
    wait_for_text(dialog, "Equivalent command")
    advance(node)
    wait_for_text(page.locator(".bulk"), "matching selected")
    page.locator(", ".join(f"tr.chosen[data-key='{each}']" for each in unfinished(node, "crawl"))).first.wait_for()
    press(dialog, f"Kill {chains} invocations")
    wait_for_text(dialog, f"{chains} invocations still match")

    press(dialog, "Pause the service…")
    press(page.get_by_role("dialog", name="Pause crawl?"), "Pause")
    page.get_by_role("dialog", name="Pause crawl?").wait_for(state="detached")
    press(dialog, "Kill until none is left…")
    dialog = page.locator("dialog[open]")
    wait_for_text(dialog, "--repeat")
    send(node, "crawl/visit")
    press(dialog, f"Kill {chains} invocations and newer ones")
    wait_for_text(dialog, f"{chains + 1} of {chains + 1} done")
    wait_for_text(dialog, "completed")
    assert not unfinished(node, "crawl")

    open_page(page, node)
    press(open_dialog(open_trouble(page, "service crawl is paused"), "Resume the service…"), "Resume")
    wait_until_closed(page)
    assert node.json("services", "resume", "crawl") == {"changed": False}


@pytest.mark.long
def test_times_in_a_message_fit_their_sentence(node, page):
    open_page(page, node)
    texts = page.evaluate("""async () => {
        const [{ richText }, { h }] = await Promise.all([import("/ui/parts.js"), import("/ui/dom.js")]);
        const messages = ["sleeps until 2999", "starts at 2999", "slept until 2001"];
        return messages.map(text => h("p", richText(`${text}-01-01 00:00:00.000 UTC`)).textContent.split(/ [0-9]/)[0]);
    }""")
    assert texts == ["sleeps for another", "starts in", "slept until"]


def test_a_waiting_approval_is_answered_in_a_form_that_refuses_wrong_answers(node, page):
    question = hostile("Refund 250 EUR?")
    refund = send(node, "refunds/refund", question)
    open_page(page, node, "invocations?service=refunds")
    wait_for_text(page.locator(".rows"), question)
    assert "holdfast.questions" not in page.locator(".rows").inner_text()
    open_page(page, node)
    page.get_by_role("link", name="Question", exact=True).click()
    dialog = open_dialog(page, "Answer…")
    wait_for_text(dialog, question)
    press(dialog, "Answer")
    wait_for_text(dialog, "needs a value")
    dialog.get_by_role("combobox").select_option(label="Yes")
    press(dialog, "Answer")
    press(dialog, "Close")

    wait_for_text(page.get_by_label("Awaited from outside"), "How?")
    dialog = open_dialog(page, "Answer…")
    dialog.get_by_label("method").select_option(label="voucher")
    for cents, reply in (("2.5", "must be a whole number"), ("0", "at least 1"), (str(2**62 + 1), "was answered")):
        dialog.get_by_label("cents").fill(cents)
        press(dialog, "Answer")
        wait_for_text(dialog, reply)
    payout = wait_for_status(node, refund, "completed")["output"]
    assert payout == {"cents": 2**62 + 1, "method": "voucher", "note": "none"}


def test_large_values_are_read_folded_and_downloaded(node, page):
    text = "x" * 100_000 + hostile("end")
    open_page(page, node, f"invocations/{send(node, 'refunds/report', text)}")
    given, result = page.locator("section[data-key=input]"), page.locator("section[data-key=output]")
    press(result, "Show all")
    press(given, "Show all")
    wait_for_text(given, text[-100:])
    result.locator("summary", has_text="rows").click()
    press(result, "Show more (50 items left)")
    wait_for_text(result, f'249: {{"id":{2**62 + 249},')
    assert len(result.text_content()) < len(text)
    with page.expect_download() as saved:
        press(result, "Download")
    assert json.loads(saved.value.path().read_bytes())["text"] == text * 12


@pytest.mark.parametrize("key", ["..", "~2E"])
def test_a_key_of_dots_is_called_and_opened(node, page, key):
    open_page(page, node, "services/folders")
    page.get_by_label("key required").fill(key)
    page.get_by_label("input required").fill(f"label of {key}!")
    press(page, "Call")
    wait_for_text(page, "View invocation")
    page.get_by_role("link", name="State of this key").click()
    page.reload()
    assert json.loads(page.locator("main textarea").input_value()) == {"label": f"label of {key}!"}


@pytest.mark.discards_work
@pytest.mark.long
def test_a_backlog_names_the_full_workers_and_ends_with_another_one(node, page, request):
    def start_worker(seconds):
        environment = {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "v1", "HOLDFAST_CONCURRENCY": "1"}
        command, log = [sys.executable, "-m", "tests.ui.incidents"], node.directory / f"worker-{seconds}.log"
        worker = Process("worker", command, log, environment | {"ENCODE_SECONDS": str(seconds)})
        worker.start()
        request.addfinalizer(worker.kill)

    start_worker(3_600)
    eventually(lambda: listed(node, "v1"), "the worker has connected")
    for _ in range(6):
        send(node, "videos/encode")
    page.clock.set_system_time(time.time() + 60)
    open_page(page, node)
    backlog = page.locator(".todo li", has_text="videos has a backlog")
    wait_for_text(backlog, "Start more workers")
    wait_for_text(page.get_by_label("Workers"), "0 of 1")
    wait_for_text(page.get_by_label("Unfinished work"), "ready")
    start_worker(0)
    backlog.wait_for(state="detached")
    eventually(lambda: len(unfinished(node, "videos")) <= 1, "only the slow worker's call is left")


@pytest.mark.long
def test_a_lost_quorum_names_the_nodes_and_ends_when_one_returns(cluster, node, page):
    def get(route):
        # The limit is below the 30 s for which a request waits for an election.
        return page.request.get(f"http://127.0.0.1:{node.admin}/{route}", timeout=25_000)

    eventually(lambda: all(each["alive"] for each in get("cluster-health").json()["nodes"]), "all have joined")
    for process in cluster.nodes[1:]:
        process.kill()
    try:
        open_page(page, node)
        wait_for_text(page.locator(".todo"), "node-2, node-3 can't be reached, and 2 partitions have no leader")
        open_page(page, node, "cluster")
        wait_for_text(page.locator(".matrix"), "unknown")
        wait_for_text(page.locator("td[data-title='Last index']").first, "unknown")
        assert not page.get_by_role("button", name="Remove…").count()
        for route in (
            "services",
            "deployments",
            "jobs",
            "schedules",
            "sources",
            "audit",
            "subscriptions",
            "kafka-clusters",
        ):
            response = get(route)
            assert (response.status, "node-2, node-3" in response.text()) == (503, True), route
        restarted_ms = 1_000 * time.time()
        cluster.nodes[1].start()
        cluster.wait_until_ready([0, 1])
        open_page(page, node)
        wait_for_text(page.get_by_label("Activity"), "lack the share of node-3,")
        wait_for_text(page.get_by_label("Activity"), "node-2 at")
        eventually(lambda: get("metrics/history").json()["counted_since"].get("node-2", 0) > restarted_ms, "its start")
        wait_for_status(node, send(node, "folders/a/label", "back"), "completed")
    finally:
        for process in cluster.nodes[1:]:
            if not process.is_alive():
                process.start()
        cluster.wait_until_ready(range(3))
