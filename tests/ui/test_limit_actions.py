"""An operator sets and resets limits in the browser, on three nodes."""

from __future__ import annotations

import json
from urllib.request import Request, urlopen

import pytest

from tests.ui.conftest import (
    confirm,
    open_dialog,
    open_page,
    open_trouble,
    press,
    wait_for_status,
    wait_for_text,
    wait_until_closed,
)
from tests.ui.hostile import HOSTILE, hostile
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def rules_of(node):
    return {rule["pattern"]: rule for rule in node.json("limits", "list")["rules"]}


def send_under(node, limit):
    """Send a call that counts against ``limit``, and return its id."""
    headers = {"content-type": "application/json", "x-holdfast-limit": limit}
    with urlopen(Request(f"http://127.0.0.1:{node.http}/desk/echo/send", b"1", headers), timeout=60) as response:
        return json.load(response)["invocationId"]


def test_a_rule_stops_a_limit_shows_its_queue_and_is_reset(node, page):
    prefix = hostile("bank").removesuffix("é")
    pattern = f"{prefix}/*"
    open_page(page, node, "limits")
    dialog = open_dialog(page, "Add a rule…", pattern=pattern, at_once="0", description=HOSTILE)
    press(dialog, "Preview")
    wait_for_text(dialog, "Nothing starts under this limit")
    assert pattern not in rules_of(node)
    press(dialog, "Save")
    rule = page.get_by_label("Rules").locator("tr", has_text=pattern)
    wait_for_text(rule, "stopped")

    waiting = [send_under(node, f"{prefix}/{name}") for name in ("a", "a", "ab")]
    rule.locator("td").nth(4).get_by_text("3", exact=True).wait_for()
    page.get_by_label("In use").locator("tr", has_text=prefix).get_by_role("link", name="2").click()
    rows = page.locator(".rows tr[data-key^=inv_]")
    rows.nth(1).wait_for()
    assert {row.get_attribute("data-key") for row in rows.all()} == set(waiting[:2])

    open_page(page, node)
    problem = open_trouble(page, f"the limit {prefix}/a is 0")
    wait_for_text(problem, "2 calls")
    problem.get_by_role("link", name="Limits").click()
    dialog = open_dialog(rule, "Reset…")
    wait_for_text(dialog, "0 running and 3 waiting")
    press(dialog, "Reset")
    for each in waiting:
        wait_for_status(node, each, "completed")


def test_an_edit_keeps_the_other_fields_and_never_overwrites_a_concurrent_change(node, page):
    name = hostile("model")
    node.done("limits", "set", name, "--at-once", "3", "--rate", "300/m", "--burst", "5", "--description", HOSTILE)
    open_page(page, node, "limits")
    rule = page.get_by_label("Rules").locator("tr", has_text=name)
    dialog = open_dialog(rule, "Edit…", at_once="1e3")
    press(dialog, "Preview")
    wait_for_text(dialog, "must be a whole number")
    dialog.get_by_label("Concurrency").fill("40")
    confirm(dialog, "Save")
    eventually(lambda: rules_of(node)[name]["at_once"] == 40, "the rule is saved")
    assert [rules_of(node)[name][field] for field in ("rate", "burst", "description")] == ["300/m", 5, HOSTILE]

    rule.get_by_text("40", exact=True).wait_for()
    dialog = open_dialog(rule, "Edit…", at_once="unlimited")
    node.done("limits", "set", name, "--at-once", "2")
    confirm(dialog, "Save")
    wait_for_text(dialog, "it was changed meanwhile")
    node.done("limits", "reset", name)


def test_a_rule_is_added_and_reset_by_keyboard_alone(node, page):
    def tab_to(control):
        control.wait_for()
        for _ in range(200):
            if control.evaluate("control => control === document.activeElement"):
                return
            page.keyboard.press("Tab")
        pytest.fail("the Tab key does not reach the control")

    name = hostile("typed")
    open_page(page, node, "limits")
    opener = page.get_by_role("button", name="Add a rule…")
    tab_to(opener)
    page.keyboard.press("Enter")
    page.keyboard.insert_text(name)
    page.keyboard.press("Tab")
    page.keyboard.type("7\n")
    page.get_by_role("button", name="Save").wait_for()
    page.keyboard.press("Enter")
    wait_until_closed(page)
    assert rules_of(node)[name]["at_once"] == 7
    assert opener.evaluate("button => button === document.activeElement")

    tab_to(page.locator("tr", has_text=name).get_by_role("button", name="Reset…"))
    page.keyboard.press("Enter")
    wait_for_text(page.locator("dialog"), "No limit with this name is in use")
    tab_to(page.locator("dialog").get_by_role("button", name="Reset"))
    page.keyboard.press("Enter")
    wait_until_closed(page)
    assert name not in rules_of(node)
