"""An operator gives a step its result on the page of a paused invocation."""

from __future__ import annotations

import shlex

from tests.ui.conftest import open_dialog, open_page, press, send, wait_for_status, wait_for_text
from tests.ui.hostile import HOSTILE


def test_a_step_gets_its_result_after_a_worker_has_checked_it(page, node, payments, tmp_path):
    payments.register(fixed=False)
    invocation = send(node, f"{payments.name}/pay", "gold")
    wait_for_status(node, invocation, "paused")
    open_page(page, node, f"invocations/{invocation}")
    wait_for_text(page, "set-result")
    page.screenshot(path=tmp_path / "paused.png")

    dialog = open_dialog(page, "Set result…", value=HOSTILE)
    assert dialog.locator("option").all_inner_texts() == ["convert (entry 3)"]
    press(dialog, "Preview")
    wait_for_text(dialog, "is not valid JSON")
    dialog.locator("[name=value]").fill('"1.07"')
    press(dialog, "Preview")
    wait_for_text(dialog, "does not fit the step's result type")
    page.screenshot(path=tmp_path / "rejected.png")

    dialog.locator("[name=value]").fill("-1.07")
    press(dialog, "Preview")
    wait_for_text(dialog, "by a worker")
    page.screenshot(path=tmp_path / "preview.png")
    _, group, verb, *arguments = shlex.split(dialog.locator("p", has_text="Equivalent").locator("code").inner_text())
    assert "would give" in node.done(group, verb, "--dry-run", *arguments)
    wait_for_status(node, invocation, "paused")

    press(dialog, "Set result and resume")
    dialog.locator(".state.completed").wait_for()
    with page.expect_response("**/api/deployments?*"):
        pass  # The dialog is drawn again for each response.
    with page.expect_response("**/api/deployments?*"):
        pass
    assert dialog.locator("[role=status] p").first.inner_text() == "The step convert has its result."
    assert node.done("invocations", "attach", invocation) == "-1.07"
    page.screenshot(path=tmp_path / "done.png")
    press(dialog, "Close")
    page.get_by_role("button", name="Set result…").wait_for(state="detached")
