"""The dialog that all actions share: its preview, its errors and its result."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.ui.conftest import open_page, press, wait_for_text
from tests.ui.hostile import HOSTILE_NAMES

pytestmark = pytest.mark.slow

OPEN_DIALOG = """async () => {
    const { formDialog, previewList } = await import("./forms.js");
    const { ApiError } = await import("./api.js");
    window.submitted = [];
    window.closedWith = formDialog({
        title: "Rename",
        fields: [{ name: "name", label: "Name" }],
        preview: async ({ name }) => previewList([["New name", name]]),
        confirm: "Rename",
        async submit({ name }) {
            if (name === "lost") throw new ApiError("the node is not responding", 0);
            return window.submitted.push(name);
        },
        result: count => `Renamed ${count}`
    });
}"""


def test_only_previewed_values_are_submitted_and_a_failure_retains_them(node, page):
    open_page(page, node, "cluster")
    page.evaluate(OPEN_DIALOG)
    dialog = page.locator("dialog")
    for name in (*HOSTILE_NAMES, "lost"):
        dialog.get_by_label("Name").fill(name)
        assert not dialog.get_by_role("button", name="Rename").count()
        page.keyboard.press("Enter")
        assert dialog.locator(".preview b").text_content() == name
        assert dialog.evaluate("box => box.scrollWidth <= box.clientWidth")
    press(dialog, "Rename")
    wait_for_text(dialog, "The outcome is unknown")
    assert dialog.get_by_label("Name").input_value() == "lost"
    dialog.get_by_label("Name").fill("Ada")
    press(dialog, "Preview")
    press(dialog, "Rename")
    wait_for_text(dialog, "Renamed 1")
    page.keyboard.press("Enter")
    assert page.evaluate("async () => [await window.closedWith, window.submitted]") == [1, ["Ada"]]


ADD_BUTTON = """async () => {
    const { actionButton } = await import("./forms.js");
    window.runs = [];
    const button = actionButton("operate", "Run it", () => new Promise(finish => window.runs.push(finish)));
    button.style.cssText = "position: fixed; top: 0; right: 0; z-index: 99";
    document.querySelector("nav").after(button);
}"""


def test_a_button_acts_once_for_a_double_click_and_while_its_request_is_pending(node, page):
    open_page(page, node, "cluster")
    page.evaluate(ADD_BUTTON)
    button = page.get_by_role("button", name="Run it")
    button.click()
    button.dispatch_event("click")
    assert page.evaluate("window.runs.length") == 1
    page.evaluate("window.runs[0]()")
    button.dispatch_event("click", {"detail": 2})
    assert page.evaluate("window.runs.length") == 1
    button.click()
    assert page.evaluate("window.runs.length") == 2


def test_a_double_click_or_a_held_key_does_not_confirm_the_preview_that_it_asked_for(node, page):
    open_page(page, node, "cluster")
    page.evaluate(OPEN_DIALOG)
    dialog = page.locator("dialog")
    dialog.get_by_label("Name").fill("Ada")
    page.keyboard.down("Enter")
    submit = dialog.get_by_role("button", name="Rename")
    submit.wait_for()
    page.keyboard.down("Enter")  # A key that is already down repeats.
    page.keyboard.up("Enter")
    assert page.evaluate("window.submitted") == []
    submit.hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert page.evaluate("window.submitted") == []
    submit.click()
    wait_for_text(dialog, "Renamed 1")


@pytest.mark.discards_work
def test_a_conversation_takes_plain_text_from_its_form_and_from_the_command_line(node, page):
    with TemporaryDirectory(prefix="holdfast-ui-") as directory:
        app = node.app(Path(directory) / "app.sock", "-m tests.ui.chat_app")
        try:
            node.done("deployments", "register", f"unix:{directory}/app.sock")
            assert "You said hello there" in str(node.json("call", "chat/ada/say", '"hello there"'))
            open_page(page, node, "services/chat/say")
            page.get_by_role("textbox", name="key").first.fill("ada")
            page.get_by_label("input").fill("Where is it?")
            page.get_by_role("button", name="Call", exact=True).click()
            wait_for_text(page, "You said Where is it?")
        finally:
            app.stop()
