"""The pages show events, batches, versions and their queues, a crashing release, and ids of other namespaces."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import pytest

from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode, start_node
from tests.cluster.security.tenants import http
from tests.cluster.workers.helpers import listed
from tests.shared_nodes import shared
from tests.ui.conftest import open_dialog, open_page, press, send, wait_for_status, wait_for_text
from tests.ui.hostile import HOSTILE
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def start_worker(node: RealNode, version: str) -> Process:
    environment = node.environment | {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": version}
    log = node.directory / f"{uuid4().hex}.log"
    worker = Process(version, [sys.executable, "-m", "tests.ui.releases_app"], log, environment)
    worker.start()
    return worker


@pytest.fixture(scope="module")
def desk() -> Iterator[RealNode]:
    with TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name:
        node = start_node(Path(name), "--set", "node.partitions=2", "--set", "workers.grace=1h")
        worker = start_worker(node, "v1")
        try:
            eventually(lambda: listed(node, "v1"), "the worker has connected", process=worker)
            yield shared(node, node.address)
        finally:
            worker.kill()
            node.process.stop()


def test_an_event_leads_to_its_runs_and_cancel_on_is_no_received_event(desk, page):
    orders = [send(desk, f"orders/o-{number}/fulfil") for number in (1, 2)]
    for each in orders:
        wait_for_status(desk, each, "suspended")
    send(desk, "desk/receipt", "not an event")
    assert http(desk.http, "POST", "/holdfast/events/order.paid/o-1", HOSTILE, None).status < 300
    assert http(desk.http, "POST", "/holdfast/events/order.withdrawn/o-2", None, None).status < 300
    open_page(page, desk, "events")
    rows = page.locator("tbody tr")
    wait_for_text(rows.filter(has_text="order.withdrawn"), "cancelled")
    assert rows.filter(has_text="order.paid").locator(".run .quiet").all_inner_texts() in (
        ["started", "woke"],
        ["woke", "started"],
    )
    page.get_by_label("Search the events").fill(orders[0])
    rows.filter(has_text="order.withdrawn").wait_for(state="detached")
    rows.get_by_role("link", name="orders/o-1/fulfil").click()
    wait_for_text(page.locator(".facts div", has_text="Version"), "v1")
    watch = page.locator(".lane", has_text="order.withdrawn")
    assert watch.locator(".word").all_inner_texts() == ["cancels on"]
    assert "Result" not in watch.text_content()
    assert "Result" in page.locator(".lane", has_text="order.paid").text_content()
    open_page(page, desk, "invocations?service=orders")
    wait_for_text(page.locator(".rows .version"), "v1")


def test_an_item_links_to_its_batch(desk, page):
    item, _ = send(desk, "desk/label", "a"), send(desk, "desk/label", "b")
    wait_for_status(desk, item, "completed")
    open_page(page, desk, f"invocations/{item}")
    link = page.locator(".facts div", has_text="Batch").get_by_role("link")
    link.click()
    page.wait_for_url(lambda url: item not in url)
    wait_for_text(page.locator("section.value"), '"b"')


@pytest.mark.long
def test_an_unconsumed_message_is_not_shown_as_a_run(desk, page):
    order = send(desk, "orders/o-3/fulfil")
    wait_for_status(desk, order, "suspended")
    desk.done("invocations", "signal", order, "note", '"leave it at the door"')
    assert http(desk.http, "POST", "/holdfast/events/order.paid/o-3", "cash").status < 300
    open_page(page, desk, "invocations?status=failed")
    cell = page.locator(".c-state", has_text="unconsumed")
    cell.wait_for()
    cell.click()
    wait_for_text(page.locator("section.value"), "leave it at the door")
    assert (page.get_by_role("link", name=order).count(), page.locator(".timeline").count()) == (1, 0)


@pytest.mark.long
def test_a_failure_shows_the_work_that_stands_and_leads_to_its_worker(desk, page):
    open_page(page, desk, f"invocations/{send(desk, 'desk/charge')}")
    wait_for_text(page, "was not undone: a saga has committed")
    page.get_by_role("link", name=listed(desk, "v1")[0]["name"]).click()
    wait_for_text(page, "1 in desk/charge")


@pytest.mark.discards_work
def test_an_id_leads_to_its_namespace_and_an_unknown_namespace_is_reported(desk, page):
    open_page(page, desk, "ns/staging/invocations")
    wait_for_text(page, "There is no namespace 'staging'")
    staging = replace(desk, environment={"HOLDFAST_NAMESPACE": "staging"})
    worker = start_worker(staging, "s1")
    try:
        eventually(lambda: "s1" in staging.cli("workers", "list").out, "the worker has connected", process=worker)
        sent = staging.json("send", "orders/o-9/fulfil")["invocation_id"]
        staging.done("limits", "set", "api", "--at-once", "1")
        open_page(page, desk, "audit")
        wait_for_text(page, "in staging")
        page.keyboard.press("/")
        page.get_by_role("combobox", name="Go to").fill(sent)
        page.get_by_role("option").filter(has_text="in the namespace staging").click()
        page.wait_for_url(f"**/ns/staging/invocations/{sent}")
        wait_for_text(page, "--namespace staging")
    finally:
        worker.kill()


@pytest.mark.long
def test_a_version_shows_its_queue(desk, page):
    for _ in range(9):
        send(desk, "desk/hang")
    try:
        open_page(page, desk, "deployments")
        card = page.locator(".deployments li", has_text="v1")
        wait_for_text(card, "5 queued")
        assert "No unfinished" not in card.inner_text()
    finally:
        desk.done("invocations", "kill", "--service", "desk", "--yes")


@pytest.mark.discards_work
@pytest.mark.long
def test_a_crashing_release_offers_a_rollback(desk, page):
    def is_crashing() -> bool:
        return any(each["kind"] == "release_crashing" for each in http(desk.admin, "GET", "/troubles").json["troubles"])

    workers = []

    def crash_again() -> bool:
        if not workers or not workers[-1].is_alive():
            workers.append(start_worker(desk, "v2"))
        elif listed(desk, "v2"):
            desk.cli("workers", "promote", "v2")
            send(desk, "desk/crash")
        return is_crashing()

    try:
        eventually(crash_again, "the release has crashed three times")
        for path in ("services", "services/desk", "deployments"):
            open_page(page, desk, path)
            wait_for_text(page.locator(".crash"), "keeps crashing")
        press(open_dialog(page, "Roll back to v1…"), "Roll back")
        eventually(lambda: not is_crashing(), "the rollback has ended the trouble")
    finally:
        for worker in workers:
            worker.kill()
