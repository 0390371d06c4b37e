"""The dialog for bulk actions, the pages of jobs and the audit log, in a browser against three nodes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.cluster.real_node import RealNode
from tests.ui.conftest import Payments, open_dialog, open_page, press, send, wait_for_text
from tests.ui.hostile import hostile
from tests.waiting import eventually

pytestmark = pytest.mark.slow

MANY = 105
"""More invocations than the UI changes without a job."""


def count(node: RealNode, service: str, condition: str) -> int:
    statement = f"SELECT count(*) AS n FROM sys_invocation WHERE target_service_name = '{service}' AND {condition}"
    return int(node.json("sql", statement)["rows"][0]["n"])


def test_all_matching_invocations_are_resumed_by_a_job(node: RealNode, page: Any, payments: Payments) -> None:
    payments.register(fixed=False)
    currency = hostile("currency")
    for value in (*[currency] * MANY, "EUR"):
        send(node, f"{payments.name}/pay", value)
    eventually(lambda: count(node, payments.name, "status = 'paused'") == MANY + 1, "all are paused")
    payments.register(fixed=True)

    open_page(page, node, f"invocations?service={payments.name}")
    wait_for_text(page.locator(".head"), str(MANY + 1))
    page.get_by_role("searchbox").fill(currency)
    wait_for_text(page.locator(".head"), str(MANY))
    page.get_by_role("checkbox", name="Select all").click()
    wait_for_text(page, f"All {MANY} matching selected")
    page.locator("tbody").get_by_role("checkbox").first.click()
    assert page.locator(".bulk strong").text_content() == f"All {MANY} matching selected"
    assert page.locator("tbody").get_by_role("checkbox").first.is_checked()
    dialog = open_dialog(page, "Resume…", rate="10/m")
    assert dialog.locator("[name=deployment]").input_value() == "latest"
    wait_for_text(dialog, "continues if you close this page")
    wait_for_text(dialog, currency)
    press(dialog, f"Resume {MANY} invocations")
    wait_for_text(dialog, f"of {MANY} done")
    eventually(lambda: count(node, payments.name, "completion_result = 'success'"), "the first one runs the fix")
    press(dialog, "Cancel the bulk action")
    wait_for_text(dialog, "cancelled")
    dialog.get_by_role("link", name="Open the bulk action").click()
    wait_for_text(page, "Cancelled by")
    wait_for_text(page.locator(".facts"), currency)
    page.get_by_role("button", name="pending").click()
    wait_for_text(page, "These are the first 50")
    assert 0 < count(node, payments.name, "status = 'paused'") < MANY + 1


def test_the_pages_show_a_job_with_failures_and_its_record(node: RealNode, page: Any, payments: Payments) -> None:
    payments.register(fixed=False)
    customer, deployment = hostile("customer"), hostile("dp")
    failed = send(node, f"{payments.name}/close", customer)
    eventually(lambda: count(node, payments.name, "completion_result = 'failure'"), "it has failed")
    condition = "id <> '{}'".format(customer.replace("'", "''"))
    restart = ("invocations", "restart", "--service", payments.name, "--where", condition, "--on", deployment)
    job = node.done(*restart, "--yes", "--detach")

    open_page(page, node, "jobs")
    row = page.locator(f"tr[data-key={job}]")
    wait_for_text(row, "completed with failures")
    wait_for_text(row, condition)
    row.get_by_role("link", name="Restart").click()
    wait_for_text(page.locator(f"tr[data-key={failed}]"), "there is no deployment")
    wait_for_text(page.locator(".facts"), deployment)

    assert node.cli("jobs", "cancel", customer).code == 3
    open_page(page, node, "audit")
    page.get_by_role("searchbox").fill(customer.split()[0])
    page.wait_for_url("**/audit?search=*")
    wait_for_text(page.locator("tbody"), "<img src=x")
    press(page.locator("tr", has_text=customer.split()[0]), "CancelJob")
    eventually(lambda: page.locator("tbody tr").count() == 1, "only the refusal is listed")
    wait_for_text(page.locator("tbody"), "there is no job")
    open_page(page, node, f"audit?service={payments.name}&outcome=done")
    page.get_by_role("link", name=job).click()
    wait_for_text(page, "Bulk restart")
