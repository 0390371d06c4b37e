"""The pages show failures and losses as such, on three nodes."""

from __future__ import annotations

import pytest

from tests.cluster.real_node import start_node
from tests.ui.conftest import open_page, open_trouble, press, send, wait_for_status, wait_for_text
from tests.ui.hostile import hostile

pytestmark = pytest.mark.slow


def test_a_failed_step_and_a_failed_end_look_failed(node, payments, page):
    payments.register(fixed=False)
    failed = send(node, f"{payments.name}/close", hostile("customer"))
    wait_for_status(node, failed, "completed")
    open_page(page, node, f"invocations/{failed}")
    page.locator(".lane").nth(2).wait_for()
    marks = [lane.locator("summary :is(.icon.bad, .bar.failed)").count() for lane in page.locator(".lane").all()]
    assert marks == [0, 2, 2]

    killed = send(node, f"{payments.name}/wait")
    wait_for_status(node, killed, "suspended")
    node.done("invocations", "kill", killed)
    open_page(page, node, f"invocations/{killed}")
    wait_for_text(page.locator(".lane").last, "with a failure")
    wait_for_text(page.locator(".lane").first, "no result")
    assert "so far" not in page.locator(".timeline").inner_text()


@pytest.mark.long
def test_a_paused_invocation_marks_its_step_and_its_service(node, payments, page):
    payments.register(fixed=False)
    paused = send(node, f"{payments.name}/pay", "CHF")
    open_page(page, node, f"invocations/{paused}")
    page.locator(".lane", has_text="convert").locator(".bar.failed").wait_for()
    wait_for_status(node, paused, "paused")
    for path, selector in ("services", f"li[data-key={payments.name}]"), (f"services/{payments.name}", ".head"):
        open_page(page, node, path)
        wait_for_text(page.locator(selector), "1 paused")
        assert not page.locator(f"{selector} .state.completed").count()


@pytest.mark.long
def test_an_expired_stream_is_named_as_such(node, page):
    open_page(page, node, f"invocations/{send(node, 'desk/announce', 'closing')}")
    wait_for_text(page, "The stream has expired")
    silent = send(node, "desk/echo", 1)
    wait_for_status(node, silent, "completed")
    open_page(page, node, f"invocations/{silent}")
    page.get_by_role("heading", name="Result").wait_for()
    assert not page.get_by_label("Stream").count()


@pytest.mark.long
def test_a_failing_backup_appears_on_home(page, tmp_path):
    (tmp_path / "file").touch()
    node = start_node(tmp_path, "--set", f"backup.url=file://{tmp_path}/file/store", "--set", "node.partitions=1")
    try:
        open_page(page, node)
        open_trouble(page, "The backup is failing").get_by_role("link", name="Backup").click()
        page.locator(".note.bad", has_text="The backup is failing").wait_for()
    finally:
        node.process.kill()


def test_times_are_local_or_utc_and_the_choice_is_remembered(node, browser):
    name = hostile("new year")
    node.done("schedules", "create", name, "desk/echo", "1", "--cron", "0 7 1 1 *")
    context = browser.new_context(timezone_id="Asia/Tokyo", locale="en-GB")
    try:
        page = context.new_page()
        open_page(page, node, "schedules")
        page.get_by_role("link", name=name).click()
        wait_for_text(page.get_by_label("Next due"), "16:00:00")
        press(page, "Local time")
        wait_for_text(page.get_by_label("Next due"), "07:00:00 UTC")
        page.reload()
        wait_for_text(page.get_by_label("Next due"), "07:00:00 UTC")
    finally:
        context.close()
        node.done("schedules", "delete", name, "--yes")
