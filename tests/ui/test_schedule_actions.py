"""An operator manages a schedule in the browser, on three nodes."""

from __future__ import annotations

import pytest

from tests.ui.conftest import confirm, open_dialog, open_page, press, wait_for_text, wait_until_closed
from tests.ui.hostile import hostile
from tests.waiting import eventually

pytestmark = pytest.mark.slow

NEGATIVE = -(2**62) - 1
"""An input that fails the run, and that JavaScript would round."""


def test_a_schedule_is_created_edited_run_backfilled_paused_and_deleted(node, page):
    name = hostile("report")
    open_page(page, node, "schedules")
    fields = {"name": name, "target": "desk/echo", "input": str(NEGATIVE), "time_zone": "Europe/Berlin"}
    dialog = open_dialog(page, "Create…", **fields, cron="0 7 1 13 *", overlap="queue", jitter="1s", start="2020-01-01")
    press(dialog, "Preview")
    dialog.get_by_role("alert").get_by_text("13").wait_for()
    dialog.locator("[name=cron]").fill("0 7 1 1 *")
    press(dialog, "Preview")
    wait_for_text(dialog, "Next due")
    assert node.cli("schedules", "describe", name).code == 3
    press(dialog, "Create")
    page.get_by_role("heading", name=name, exact=True).wait_for()
    page.reload()

    def definition():
        stored = node.json("schedules", "describe", name)
        return {field: stored[field] for field in ("input", "cron", "time_zone", "overlap", "jitter", "start")}

    created = definition()
    assert created["input"] == NEGATIVE
    confirm(open_dialog(page, "Edit…", cron="0 8 1 1 *"), "Save")
    wait_until_closed(page)
    assert definition() == created | {"cron": "0 8 1 1 *"}

    press(page, "Run now")
    wait_for_text(page.get_by_label("Failed runs"), f"{NEGATIVE} is negative")

    dialog = open_dialog(page, "Backfill…", **{"from": "2021-01-01", "until": "2022-06-30"})
    confirm(dialog, "Backfill")
    wait_for_text(dialog, "Requested runs for 2 due times")
    press(dialog, "Close")
    page.get_by_label("Failed runs").locator("tbody tr").nth(2).wait_for()
    dialog = open_dialog(page, "Backfill…", **{"from": "2021-01-01", "until": "2022-06-30"})
    press(dialog, "Preview")
    wait_for_text(dialog, "has had a run")
    dialog.get_by_label("Also repeat").check()
    confirm(dialog, "Backfill")
    wait_for_text(dialog, "Requested runs for 2 due times")
    press(dialog, "Close")

    for label, paused in ("Pause", True), ("Resume", False):
        press(page, label)
        eventually(lambda: node.json("schedules", "describe", name)["paused"] is paused, label)  # noqa: B023
    press(open_dialog(page, "Delete…"), "Delete")
    page.wait_for_url("**/ui/schedules")
    assert node.cli("schedules", "describe", name).code == 3
