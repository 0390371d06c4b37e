"""An operator edits state in the browser, on three nodes."""

from __future__ import annotations

import json
from urllib.parse import quote, urlencode
from urllib.request import urlopen

import pytest

from tests.ui.conftest import (
    confirm,
    open_dialog,
    open_page,
    press,
    send,
    wait_for_status,
    wait_for_text,
    wait_until_closed,
)
from tests.ui.hostile import HOSTILE_NAMES, hostile

pytestmark = pytest.mark.slow


def entries_of(node, key):
    address = f"http://127.0.0.1:{node.admin}/services/stock/state?{urlencode({'key': key})}"
    with urlopen(address, timeout=60) as response:
        return {entry.pop("name"): entry for entry in json.load(response)["entries"]}


def test_an_edit_preserves_the_expiry_and_state_is_set_and_cleared(node, page):
    key = hostile("shelf")
    wait_for_status(node, send(node, f"stock/{key}/offer", "SPRING"), "completed")
    expires_at = entries_of(node, key)["code"]["expires_at"]
    open_page(page, node, f"objects/stock/{quote(key, safe='')}")
    page.locator("tr", has_text="code").locator(f"time[datetime='{expires_at}']").wait_for()

    editor = page.get_by_label("State as JSON")
    editor.fill(json.dumps({"code": 2**62 + 1}))
    wait_for_text(page, "would round")
    edited = {"code": "SUMMER", **dict.fromkeys(HOSTILE_NAMES, "x")}
    editor.fill(json.dumps(edited))
    dialog = open_dialog(page, f"Change {len(edited)} values…")
    wait_for_text(dialog, "still expires")
    press(dialog, f"Change {len(edited)} values")
    dialog.wait_for(state="detached")
    stored = entries_of(node, key)
    assert {name: json.loads(entry["text"]) for name, entry in stored.items()} == edited
    assert stored["code"]["expires_at"] == expires_at

    page.reload()
    confirm(open_dialog(page, "Set a value…", name="serial", value=str(2**62 + 1)), "Change")
    confirm(open_dialog(page.locator("tr", has_text="serial"), "Edit…", value=str(2**62 + 3)), "Change")
    wait_for_text(page.locator("tr", has_text="serial"), str(2**62 + 3))

    dialog = open_dialog(page, "Clear all…")
    node.done("state", "set", "stock", key, "left", "1")
    press(dialog, "Clear")
    wait_for_text(dialog, "has changed since it was read")
    page.reload()
    press(open_dialog(page, "Clear all…"), "Clear")
    wait_until_closed(page)
    assert not entries_of(node, key)


def test_a_key_with_only_a_list_is_found_shown_and_cleared(node, page):
    key, name = hostile("crate"), hostile("remarks")
    invocation = send(node, f"stock/{key}/remark", name)
    wait_for_status(node, invocation, "completed")
    open_page(page, node, f"invocations/{invocation}")
    wait_for_text(page, name)
    open_page(page, node, f"objects?{urlencode({'key': key})}")
    wait_for_text(page.locator("tr", has_text=key), "1 list")
    open_page(page, node, f"objects/stock/{quote(key, safe='')}")
    wait_for_text(page.locator("tr", has_text=name), "15")
    dialog = open_dialog(page, "Clear all…")
    wait_for_text(dialog, "0 values and 1 list")
    press(dialog, "Clear")
    page.locator("tr", has_text=name).wait_for(state="detached")


def test_the_items_of_a_list_are_paged_through_and_cleared(node, page):
    key, notes = hostile("shelf"), [f"note {number}" for number in range(45)] + [HOSTILE_NAMES[0]]
    wait_for_status(node, send(node, f"stock/{key}/note", notes), "completed")
    open_page(page, node, f"objects/stock/{quote(key, safe='')}")
    press(page, "Show")
    items = page.get_by_label("Items of notes")
    for button, last in (None, notes[19]), ("Later", notes[39]), ("Newest", notes[-1]), ("Earlier", notes[25]):
        if button:
            press(items, button)
        wait_for_text(items.locator("tbody tr").last, last)
    dialog = open_dialog(page, "Clear…")
    wait_for_text(dialog, "46 items")
    press(dialog, "Clear")
    items.wait_for(state="detached")


def test_the_editor_does_not_rewrite_numbers(node, page):
    key = hostile("prices")
    node.done("state", "set", "stock", key, "price", '{"net":10.0,"units":2}')
    open_page(page, node, f"objects/stock/{quote(key, safe='')}")
    editor = page.get_by_label("State as JSON")
    assert editor.input_value() == "{}"
    wait_for_text(page.locator("tr", has_text="price"), "10.0")
    for typed, rewritten in ("2.0", "2"), ("1e400", "null"), ("0.12345678901234567890", "0.12345678901234568"):
        editor.fill(f'{{"note": "1.0", "rate": [1.5, {typed}]}}')
        wait_for_text(page, f"{typed} to {rewritten}.")
        assert page.get_by_role("button", name="No change").is_disabled()
