"""An operator repairs, signals and ends invocations in the browser, on three nodes."""

from __future__ import annotations

import pytest

from tests.ui.conftest import open_dialog, open_page, press, send, wait_for_status, wait_for_text
from tests.ui.hostile import hostile

pytestmark = pytest.mark.slow

LARGE = 2**62 + 1
"""A number that JavaScript would round."""


def test_resume_suggests_the_latest_deployment_and_shows_what_happened(node, payments, page):
    payments.register(fixed=False)
    currency = hostile("currency")
    ids = [send(node, f"{payments.name}/pay", currency) for _ in range(6)]
    for each in ids:
        wait_for_status(node, each, "paused")
    fixed = payments.register(fixed=True)

    open_page(page, node, f"invocations/{ids[0]}")
    dialog = open_dialog(page, "Resume…", deployment="keep")
    wait_for_text(dialog, "will run the same code as before")
    press(dialog, "Resume")
    wait_for_text(dialog, f"no rate for {currency}")
    dialog.locator(".state.paused").wait_for()

    open_page(page, node, f"invocations?service={payments.name}")
    page.locator(".rows tr[data-key^=inv_]").nth(5).wait_for()
    for box in page.locator("tbody input[type=checkbox]").all():
        box.check()
    dialog = open_dialog(page, "Resume…")
    assert fixed in dialog.locator("select option:checked").text_content()
    press(dialog, "Resume 6 invocations")
    dialog.locator(".preview li", has=page.locator(".state.completed")).get_by_text("6", exact=True).wait_for()
    assert {wait_for_status(node, each, "completed")["invocation"]["deployment_id"] for each in ids} == {fixed}


@pytest.mark.parametrize("count", [1, pytest.param(101, marks=pytest.mark.long)], ids=["directly", "as a job"])
@pytest.mark.long
def test_a_remedy_says_that_it_has_left_work_whose_code_differs(node, payments, page, count):
    old = payments.register(fixed=False)
    misfit, *others = [send(node, f"{payments.name}/pay", each) for each in ("gold", *["EUR"] * count)]
    for each in (misfit, *others):
        wait_for_status(node, each, "paused")
    payments.register(fixed=True)
    open_page(page, node)
    remedy = {"action": "resume", "filter": {"service": payments.name, "status": ["paused"]}, "deployment": "auto"}
    page.evaluate("async remedy => void (await import('/ui/bulk.js')).applyRemedy(remedy)", remedy)
    dialog = page.get_by_role("dialog")
    press(dialog, f"Resume {count + 1} invocations")
    wait_for_text(dialog, "1 was resumed without a move")
    wait_for_text(dialog, "assay")
    wait_for_status(node, others[0], "completed")
    assert wait_for_status(node, misfit, "paused")["invocation"]["deployment_id"] == old


def test_a_restart_and_a_reset_from_a_step_offer_the_deployment(node, payments, page):
    payments.register(fixed=False)
    customer = hostile("customer")
    failed = send(node, f"{payments.name}/close", customer)
    wait_for_status(node, failed, "completed")
    payments.register(fixed=True)

    open_page(page, node, f"invocations/{failed}")
    dialog = open_dialog(page, "Restart…", deployment="keep")
    press(dialog, "Restart")
    wait_for_text(dialog, f"no receipt for {customer}")
    assert failed not in dialog.get_by_role("link").get_attribute("href")
    press(dialog, "Close")

    lane = page.locator(".lane", has_text="print_receipt")
    lane.locator("summary").click()
    dialog = open_dialog(lane, "Reset from here…")
    wait_for_text(dialog, "book")
    press(dialog, "Reset")
    wait_for_text(page, "printed")
    assert wait_for_status(node, failed, "completed")["output"] == "printed"


@pytest.mark.long
def test_a_reset_repeats_only_the_failed_steps(node, payments, page):
    payments.register(fixed=False)
    failed = send(node, f"{payments.name}/close_all")
    wait_for_status(node, failed, "completed")
    payments.register(fixed=True)
    open_page(page, node, f"invocations/{failed}")
    dialog = open_dialog(page, "Reset…", only_failed=True, force=True)
    wait_for_text(dialog, "print_receipt, report")
    press(dialog, "Reset")
    wait_for_text(page, "printed")
    assert wait_for_status(node, failed, "completed")["output"] == "printed"


def test_an_invocation_is_paused_cancelled_and_purged(node, page):
    waiting = send(node, f"stock/{hostile('shelf')}/recount")
    open_page(page, node, f"invocations/{waiting}")
    wait_for_text(page, "Awaited from outside")
    press(page, "Pause")
    wait_for_status(node, waiting, "paused")
    dialog = open_dialog(page, "Cancel…")
    press(dialog, "Cancel")
    dialog.locator(".state.failed").wait_for()
    press(dialog, "Close")
    press(open_dialog(page, "Purge…", journal_only=True), "Purge")
    wait_for_text(page, "The journal has been removed")
    press(open_dialog(page, "Purge…"), "Purge")
    page.wait_for_url("**/ui/invocations")
    assert node.cli("invocations", "describe", waiting).code == 3


def test_a_refusal_is_shown_instead_of_a_success(node, page):
    waiting = send(node, "desk/listen", "go")
    open_page(page, node, f"invocations/{waiting}")
    dialog = open_dialog(page, "Kill…")
    node.done("invocations", "signal", waiting, "go", "1")
    wait_for_status(node, waiting, "completed")
    press(dialog, "Kill")
    wait_for_text(dialog, "Killed 0 invocations")
    wait_for_text(dialog, "is completed already")


def test_a_signal_carries_a_value_or_an_error(node, page):
    name = hostile("a/b")
    waiting = send(node, "desk/listen", name)
    open_page(page, node, f"invocations/{waiting}")
    dialog = open_dialog(page, "Send…", value="tea")
    press(dialog, "Send")
    wait_for_text(dialog, "not valid JSON")
    dialog.get_by_label("JSON; empty for none").fill(str(LARGE))
    press(dialog, "Send")
    dialog.locator(".state.completed").wait_for()
    assert wait_for_status(node, waiting, "completed")["output"] == LARGE

    open_page(page, node, f"invocations/{send(node, 'desk/listen', 'go')}")
    dialog = open_dialog(page, "Signal…", name="go", outcome="reject", message=name)
    press(dialog, "Send")
    dialog.locator(".bad", has_text=name).wait_for()


def test_an_awakeable_is_resolved_or_rejected_once(node, page):
    def open_awakeable(**fields):
        waiting = send(node, f"stock/{hostile('shelf')}/recount")
        open_page(page, node, f"invocations/{waiting}")
        return waiting, open_dialog(page, "Resolve or reject…", **fields)

    waiting, dialog = open_awakeable(value=str(LARGE))
    press(dialog, "Resolve")
    assert wait_for_status(node, waiting, "completed")["output"] == LARGE

    reason = hostile("reason")
    waiting, dialog = open_awakeable(outcome="reject", message=reason)
    press(dialog, "Reject")
    assert wait_for_status(node, waiting, "completed")["invocation"]["failure"]["message"] == reason

    waiting, dialog = open_awakeable(value="1")
    node.done("awakeables", "resolve", dialog.locator("code").first.text_content(), "2")
    wait_for_status(node, waiting, "completed")
    press(dialog, "Resolve")
    wait_for_text(dialog, "Nothing was sent")


@pytest.mark.discards_work
def test_a_call_is_sent_with_a_delay_and_an_idempotency_key(node, page):
    open_page(page, node, "services/desk/echo")
    page.get_by_text("Options").click()
    page.get_by_label("Idempotency key").fill(key := hostile("key").removesuffix("é"))
    page.get_by_label("Delay").fill("2h 30m")
    press(page, "Call")
    wait_for_text(page, "A delay applies only to Send")
    press(page, "Send")
    page.get_by_role("link", name="View invocation").click()
    page.wait_for_url("**/invocations/inv_*")
    assert wait_for_status(node, page.url.rpartition("/")[2], "scheduled")["invocation"]["idempotency_key"] == key


@pytest.mark.long
def test_a_held_invocation_offers_to_hold_its_open_call_and_home_shows_what_a_kill_leaves(node, page):
    order = send(node, "checkout/place", {"customer": "Ada", "city": "Longyearbyen", "items": ["lamp"]})
    open_page(page, node, f"invocations/{order}")
    wait_for_text(page, "connection refused")
    press(page, "Pause")
    call = page.locator(".unheld a")
    assert call.inner_text() == "courier/book"
    callee = call.get_attribute("href").rpartition("/")[2]
    press(page, "Hold 1 call too")
    wait_for_status(node, callee, "paused")
    call.wait_for(state="detached")
    page.locator(f".note a[href$='audit?search={order}']").wait_for()

    node.done("invocations", "kill", order)
    wait_for_status(node, order, "completed")
    open_page(page, node)
    page.locator(".remaining p", has_text="not undone").get_by_role("link").click()
    page.locator(f".rows tr[data-key={order}]").wait_for()
