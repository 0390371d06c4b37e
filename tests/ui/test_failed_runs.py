"""The pages count a task's attempts alike, and lead from a failure to its repair and to its new run."""

from __future__ import annotations

import re

import pytest

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_proto import admin_pb2 as pb
from tests.cluster.real_node import start_node
from tests.ui.conftest import open_dialog, open_page, open_trouble, press, send, wait_for_status, wait_for_text

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    directory = tmp_path_factory.mktemp("ui")
    node = start_node(directory)
    app = node.app(directory / "app.sock", "-m tests.ui.repaired_app")
    try:
        node.done("deployments", "register", f"unix:{directory}/app.sock")
        yield node
    finally:
        app.stop()
        node.process.stop()


@pytest.mark.long
def test_a_tasks_attempts_are_those_of_its_retry_policy_on_every_page(own, page):
    expected = {"gives_up": ("completed", 5), "pauses": ("paused", 5), "pauses_late": ("paused", 14)}
    jobs = {name: send(own, f"jobs/{name}") for name in expected}
    for name, (status, attempts) in expected.items():
        assert wait_for_status(own, jobs[name], status)["invocation"]["attempt"] < attempts
        open_page(page, own, f"invocations/{jobs[name]}")
        assert page.locator("dt:text-is('Attempts') + dd").inner_text() == str(attempts)
        if status == "paused":
            wait_for_text(page, f"(attempt {attempts}, counting the retries within attempts)")
            assert re.search(rf"attempts? (\d+ to )?{attempts},", page.locator("details.failure").first.inner_text())
        else:
            wait_for_text(page, f"failed {attempts} times")
            wait_for_text(page, f"attempts 1 to {attempts - 1},")
    open_page(page, own, "invocations")
    for name, (_, attempts) in expected.items():
        page.locator(f"tr[data-key={jobs[name]}] td.c-tries:text-is('{attempts}')").wait_for()


def test_a_failure_names_its_repair_and_then_links_to_its_new_run(own, page):
    failed = send(own, "jobs/approve")
    own.done("invocations", "signal", failed, "decision", '"true"')
    wait_for_status(own, failed, "completed")
    open_page(page, own, f"invocations/{failed}")
    wait_for_text(page, "How to repair it")
    assert not page.locator(".new-run").count()
    command = re.search(r"holdfast (invocations restart \S+ --keep-through \d+)", page.locator("main").inner_text())
    copy = own.done(*command[1].split()).strip()
    page.get_by_role("link", name="open the new run").wait_for()
    assert not page.get_by_text("How to repair it").count(), "a second repair would do the work twice"
    page.get_by_role("link", name="open the new run").click()
    page.wait_for_url(f"**/invocations/{copy}")

    earlier = own.json("invocations", "reset", failed)["earlier_run_id"]
    open_page(page, own, f"invocations/{earlier}")
    page.get_by_role("link", name="open the new run").click()
    page.wait_for_url(f"**/invocations/{failed}")


@pytest.mark.long
def test_the_pages_leave_out_the_runs_that_a_restart_has_taken_over(own, page):
    def remaining():
        open_page(page, own)
        return int(page.get_by_role("link", name=re.compile("remains? failed")).inner_text().split()[0])

    original, bystander = send(own, "jobs/refused"), send(own, "jobs/refused")
    for each in (original, bystander):
        wait_for_status(own, each, "completed")
    before, copies = remaining(), []
    for _ in range(2):
        copies.append(own.done("invocations", "restart", original).strip())
        wait_for_status(own, copies[-1], "completed")
    assert remaining() == before

    open_page(page, own, f"invocations/{copies[0]}")
    wait_for_text(page, "another run has taken over")
    for label in ("Reset…", "Restart…"):
        wait_for_text(dialog := open_dialog(page, label), "may be done twice")
        page.keyboard.press("Escape")
        dialog.wait_for(state="detached")

    fields = {"service": "jobs", "handler": "refused", "invocations": 4, "ended_invocations": 4}
    trouble = document_of(describe(pb.Trouble(kind=pb.Trouble.MOSTLY_FAILING, **fields)))
    page.route("**/api/troubles*", lambda route: route.fulfill(json={"troubles": [trouble]}))
    open_page(page, own)
    press(open_dialog(open_trouble(page, "jobs/refused"), "Reset…"), "Reset 2 invocations")
    wait_for_text(page, "Reset 2 invocations.")
    reset = own.json("sql", "SELECT id FROM sys_invocation WHERE target_handler_name = 'refused' AND resets = 1")
    assert {row["id"] for row in reset["rows"]} == {bystander, copies[1]}


@pytest.mark.long
def test_a_deployment_counts_its_stranded_invocations_although_none_is_pinned_to_it(own, page):
    [deployment] = own.json("deployments", "list")["deployments"]
    trouble = pb.Trouble(kind=pb.Trouble.STRANDED, invocations=3, address="worker://1", deployment_id=deployment["id"])
    page.route("**/api/troubles*", lambda route: route.fulfill(json={"troubles": [document_of(describe(trouble))]}))
    page.route("**/api/query", lambda route: route.fulfill(json={"rows": []}))
    open_page(page, own, "deployments")
    wait_for_text(page, "3 stranded")
    assert not page.get_by_text("No unfinished invocations").count()
