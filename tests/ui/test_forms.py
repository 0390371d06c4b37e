"""The dialog that all actions share: its preview, its errors and its result."""

from __future__ import annotations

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
