"""An operator manages deployments, workers and the settings of services in the browser, on three nodes."""

from __future__ import annotations

import json

import pytest

from tests.ui.conftest import confirm, open_dialog, open_page, open_trouble, press, send, wait_for_status, wait_for_text
from tests.ui.hostile import HOSTILE
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def deployments_of(node, service):
    """Return the deployments that have a service, by address."""
    listed = node.json("deployments", "list")["deployments"]
    return {each["address"]: each for each in listed if any(one["name"] == service for one in each["services"])}


def test_a_deployment_is_registered_moved_and_removed(node, payments, page):
    first, second = payments.start(fixed=False), payments.start(fixed=True)
    open_page(page, node, "deployments")
    dialog = open_dialog(page, "Register…", address=f"unix:{node.directory}/absent.sock", metadata=f"note={HOSTILE}")
    press(dialog, "Preview")
    dialog.get_by_role("alert").get_by_text("absent.sock").wait_for()
    dialog.get_by_label("Address").fill(first)
    press(dialog, "Preview")
    wait_for_text(dialog, payments.name)
    assert not deployments_of(node, payments.name)
    press(dialog, "Register")
    wait_for_text(dialog, "Registered.")
    press(dialog, "Close")
    card = page.locator(".deployments li", has_text=payments.name)
    wait_for_text(card, f"note {HOSTILE}")

    paused = send(node, f"{payments.name}/pay", "CHF")
    wait_for_status(node, paused, "paused")
    dialog = open_dialog(card, "Move…", address=second)
    press(dialog, "Preview")
    dialog.locator(".preview li", has_text="Unfinished invocations").get_by_text("1", exact=True).wait_for()
    assert list(deployments_of(node, payments.name)) == [first]
    press(dialog, "Move")
    press(dialog, "Close")
    assert list(deployments_of(node, payments.name)) == [second]

    dialog = open_dialog(card, "Remove…")
    wait_for_text(dialog, f"it has 1 unfinished invocation and the latest revision of {payments.name}")
    assert not dialog.get_by_role("button", name="Remove").count()
    dialog.get_by_label("even if it is in use").check()
    press(dialog, "Remove")
    card.wait_for(state="detached")
    assert not deployments_of(node, payments.name)


def test_workers_are_shown_rolled_back_and_their_unused_version_is_removed(node, payments, page):
    old, new = f"{payments.name}-1", f"{payments.name}-2"
    payments.start_worker(old)
    newer = payments.start_worker(new)
    open_page(page, node, "deployments")
    cards = {name: page.locator(".deployments li", has=page.locator("header", has_text=name)) for name in (old, new)}
    wait_for_text(cards[new], "1 worker")
    for share in ("10%", "100"):
        dialog = open_dialog(cards[new], "Set share…", share=share)
        confirm(dialog, "Set share")
        press(dialog, "Close")
        wait_for_text(cards[new], f"It gets {share.rstrip('%')}% of the new invocations")
    asleep = send(node, f"{payments.name}/wait")
    wait_for_status(node, asleep, "suspended")
    newer.kill()
    wait_for_text(cards[new], "No worker of this version is connected")
    open_page(page, node)
    open_trouble(page, new).get_by_role("link", name="Deployments").click()
    node.done("invocations", "kill", asleep)

    dialog = open_dialog(cards[old], "Make latest…")
    press(dialog, "Roll back")
    wait_for_text(dialog, "It is the latest")
    press(dialog, "Close")
    assert deployments_of(node, payments.name)[f"worker://{old}"]["services"][0]["latest"]

    dialog = open_dialog(page, "Remove unused…")
    wait_for_text(dialog, new)
    press(dialog, "Remove")
    press(dialog, "Close")
    assert list(deployments_of(node, payments.name)) == [f"worker://{old}"]

    dialog = open_dialog(page, "Roll back…", version=new)
    confirm(dialog, "Roll back")
    dialog.get_by_label("Result").get_by_text("when its next worker starts").wait_for()


def test_a_setting_is_overridden_and_the_openapi_document_is_saved(node, payments, page):
    payments.register(fixed=True)
    open_page(page, node, f"services/{payments.name}/pay")
    page.get_by_text("Effective settings").click()
    dialog = open_dialog(page, "Override…", settings=f"{HOSTILE}=1")
    press(dialog, "Preview")
    dialog.get_by_role("alert").get_by_text(HOSTILE).wait_for()
    dialog.locator("textarea").fill("retry_max_attempts=7\n")
    press(dialog, "Preview")
    wait_for_text(dialog, "from 1 to 7")
    press(dialog, "Override")
    press(dialog, "Close")
    page.locator("tr", has_text="retry_max_attempts").get_by_text("an operator").wait_for()
    settings = node.json("services", "configure", payments.name)["settings"]
    overridden = {each["handler"]: each["overrides"]["retry_max_attempts"] for each in settings}
    assert overridden == {"pay": 7, "close": None, "close_all": None, "wait": None}

    with page.expect_download() as saved:
        press(page, "OpenAPI")
    assert json.loads(saved.value.path().read_text()) == node.json("services", "openapi", payments.name)


@pytest.mark.long
def test_the_fallback_of_a_failing_release_is_not_called_unused(node, payments, page):
    old, new = f"{payments.name}-1", f"{payments.name}-2"
    payments.start_worker(old)
    payments.start_worker(new, fixed=False)
    open_page(page, node, "deployments")
    card = page.locator(".deployments li", has=page.locator("header", has_text=old))
    wait_for_text(card, "It can be removed")

    def falls_back():  # Each node judges the release by its own attempts.
        send(node, f"{payments.name}/pay", "CHF")
        return deployments_of(node, payments.name)[f"worker://{old}"].get("is_fallback")

    eventually(falls_back, "the old version is a fallback")
    wait_for_text(page, f"except those that fall back to {old}")
    assert "It can be removed" not in card.inner_text()
    wait_for_text(open_dialog(card, "Remove…"), "Without it, they fail")
